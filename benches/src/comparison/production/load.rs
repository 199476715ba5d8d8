//! The calls and sizes of the production rows.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use crate::size::{self, Size};

/// A multiple of the messages in flight.
pub const CLIENTS: Size<usize> = Size { full: 1024, smoke: 32 };
const KB: usize = 1024;
/// The gRPC streams of the backend in the rows with streamed posts.
const STREAMS: usize = 4;
pub static LOADS: [Load; 11] = [
    Load { name: "unary-1k", call: Call::Unary, bytes: KB, depth: 1 },
    Load { name: "jwt-1k", call: Call::Jwt, bytes: KB, depth: 1 },
    Load { name: "unary-32k", call: Call::Unary, bytes: 32 * KB, depth: 1 },
    Load { name: "sigv4-1k", call: Call::Http, bytes: KB, depth: 1 },
    Load { name: "sigv4-32k", call: Call::Http, bytes: 32 * KB, depth: 1 },
    Load { name: "stream-64", call: Call::Stream, bytes: 64, depth: 1 },
    Load { name: "stream-64-deep", call: Call::Stream, bytes: 64, depth: 32 },
    Load { name: "stream-1k", call: Call::Stream, bytes: KB, depth: 1 },
    Load { name: "stream-32k", call: Call::Stream, bytes: 32 * KB, depth: 1 },
    Load { name: "lambda-8k", call: Call::Request, bytes: 8 * KB, depth: 1 },
    Load { name: "lambda-32k", call: Call::Request, bytes: 32 * KB, depth: 1 },
];

pub struct Load {
    pub name: &'static str,
    pub call: Call,
    bytes: usize,
    /// The most messages that are in flight to one client.
    pub depth: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Call {
    /// A gRPC post with a plain token, or Centrifugo's gRPC publish.
    Unary,
    /// The same with a JSON Web Token. Centrifugo has only its plain key.
    Jwt,
    /// `@connections` with SigV4, or Centrifugo's HTTP publish.
    Http,
    /// A post in a gRPC stream, a publish in a batch of Centrifugo, or a message of NATS.
    Stream,
    /// A client's request to Lambda or through Centrifugo's RPC proxy, with a reply of the same size.
    Request,
}

impl Load {
    /// The job for the traffic, which is the same for all servers.
    pub fn job(&self, duration: Duration) -> Value {
        let many = size::pick(64, 4);
        let mut clients = CLIENTS.get();
        let mut workers = many;
        let mut burst = 1;
        if self.call == Call::Stream {
            workers = STREAMS;
            burst = many;
        }
        if self.depth > 1 {
            // Each burst has `depth` messages for each of its worker's clients.
            clients = many;
            burst = clients / workers * self.depth;
        }
        json!({
            "call": self.call,
            "bytes": self.bytes,
            "clients": clients,
            "workers": workers,
            "burst": burst,
            "milliseconds": duration.as_millis() as u64,
        })
    }
}
