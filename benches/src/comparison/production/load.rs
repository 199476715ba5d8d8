//! The calls and sizes of the production rows.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use crate::size::{self, Size};

/// A multiple of the messages in flight.
pub const CLIENTS: Size<usize> = Size { full: 1024, smoke: 32 };
const KB: usize = 1024;
pub static LOADS: [Load; 10] = [
    Load { name: "unary-1k", call: Call::Unary, bytes: KB },
    Load { name: "jwt-1k", call: Call::Jwt, bytes: KB },
    Load { name: "unary-32k", call: Call::Unary, bytes: 32 * KB },
    Load { name: "sigv4-1k", call: Call::Http, bytes: KB },
    Load { name: "sigv4-32k", call: Call::Http, bytes: 32 * KB },
    Load { name: "stream-64", call: Call::Stream, bytes: 64 },
    Load { name: "stream-1k", call: Call::Stream, bytes: KB },
    Load { name: "stream-32k", call: Call::Stream, bytes: 32 * KB },
    Load { name: "lambda-8k", call: Call::Request, bytes: 8 * KB },
    Load { name: "lambda-32k", call: Call::Request, bytes: 32 * KB },
];

pub struct Load {
    pub name: &'static str,
    pub call: Call,
    bytes: usize,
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
        let is_stream = self.call == Call::Stream;
        json!({
            "call": self.call,
            "bytes": self.bytes,
            "workers": if is_stream { 4 } else { many },
            "burst": if is_stream { many } else { 1 },
            "milliseconds": duration.as_millis() as u64,
        })
    }
}
