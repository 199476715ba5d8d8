//! The parts of a call that are the same for gRPC and HTTP: its target, its attempts and its span.

pub(crate) mod attempt;
pub(crate) mod bursts;
pub(crate) mod call_span;
mod fence_key;
pub(crate) mod history;
pub(crate) mod publish;
pub(crate) mod request_streams;
pub(crate) mod responses;
pub(crate) mod target;
pub(crate) mod values;
