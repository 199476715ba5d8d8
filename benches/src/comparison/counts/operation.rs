//! The operations that are counted, and their sizes.

use clap::ValueEnum;

use crate::comparison::readers::payload;
use crate::groups::PAYLOAD_BYTES;

/// A payload has 64 bytes, unless the name has a size. A reply is as large as its request.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    GrpcPost,
    #[value(name = "grpc-post-32k")]
    GrpcPost32k,
    /// A unary gRPC post with a backend's JSON Web Token.
    JwtPost,
    /// One post of a batch of 64 on a gRPC stream. Each goes to another client.
    StreamPost,
    /// One post of a batch of 4.
    #[value(name = "stream-post-32k")]
    StreamPost32k,
    /// A post by `@connections`.
    HttpPost,
    #[value(name = "http-post-32k")]
    HttpPost32k,
    /// A post by `@connections` with an AWS signature.
    Sigv4Post,
    /// A client's request to an HTTP backend, with its reply.
    HttpRequest,
    #[value(name = "http-request-32k")]
    HttpRequest32k,
    #[value(name = "lambda-request-8k")]
    LambdaRequest8k,
    GrpcPublish,
    JsonPublish,
    HttpPublish,
    HubPublish,
    GrpcRequest,
    /// The node itself replies.
    MockRequest,
    /// To one member of a large group.
    Delivery,
    /// The backend gives the client a new user and a new group.
    Connect,
}

/// How clients and callers reach the nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Tls,
    Plain,
}

impl Operation {
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// The main calls use TLS, as in production. In a connect or a delivery, TLS would hide a
    /// regression of the node's own work.
    pub fn transport(self) -> Transport {
        match self {
            Operation::GrpcPublish
            | Operation::JsonPublish
            | Operation::HttpPublish
            | Operation::HubPublish
            | Operation::GrpcRequest
            | Operation::MockRequest
            | Operation::Delivery
            | Operation::Connect => Transport::Plain,
            _ => Transport::Tls,
        }
    }

    pub fn payload(self) -> String {
        payload(0) + &"x".repeat(self.payload_bytes() - PAYLOAD_BYTES)
    }

    /// A batch on a stream is one call.
    pub fn calls_per_round(self) -> usize {
        match self {
            Operation::Delivery | Operation::StreamPost | Operation::StreamPost32k => 20,
            Operation::Connect | Operation::JwtPost => 80,
            Operation::MockRequest => 3000,
            _ if self.payload_bytes() > PAYLOAD_BYTES => 80,
            _ => 200,
        }
    }

    /// The clients that get a message through one call, besides the caller.
    pub fn recipients(self) -> usize {
        match self {
            Operation::StreamPost => 64,
            // A batch fits into the window of an HTTP/2 stream.
            Operation::StreamPost32k => 4,
            // So many that a publish reaches them in slices.
            Operation::Delivery => 300,
            Operation::HttpRequest
            | Operation::HttpRequest32k
            | Operation::LambdaRequest8k
            | Operation::GrpcRequest
            | Operation::MockRequest
            | Operation::Connect => 0,
            _ => 1,
        }
    }

    /// The counts of a round are divided by this number.
    pub fn per_round(self) -> f64 {
        (self.calls_per_round() * self.recipients().max(1)) as f64
    }

    fn payload_bytes(self) -> usize {
        match self {
            Operation::GrpcPost32k
            | Operation::StreamPost32k
            | Operation::HttpPost32k
            | Operation::HttpRequest32k => 32 * 1024,
            Operation::LambdaRequest8k => 8 * 1024,
            _ => PAYLOAD_BYTES,
        }
    }
}
