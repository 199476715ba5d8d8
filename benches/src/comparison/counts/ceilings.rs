//! Absolute limits for the counts. They protect improvements that the last release does not have.
//!
//! Instructions have no ceiling, because they depend on the processor's instruction set.

use super::Metric;
use super::operation::Operation;

/// The highest median that the current binary may have.
pub fn ceiling(operation: Operation, metric: Metric) -> Option<u32> {
    let (allocations, copied_bytes) = match operation {
        Operation::GrpcPost => (None, None),
        Operation::GrpcPost32k => (None, None),
        Operation::JwtPost => (None, None),
        Operation::StreamPost => (None, None),
        Operation::StreamPost32k => (None, None),
        Operation::HttpPost => (None, None),
        Operation::HttpPost32k => (None, None),
        Operation::Sigv4Post => (None, None),
        Operation::HttpRequest => (None, None),
        Operation::HttpRequest32k => (None, None),
        Operation::LambdaRequest8k => (None, None),
        _ => return None,
    };
    match metric {
        Metric::Instructions => None,
        Metric::Allocations => allocations,
        Metric::CopiedBytes => copied_bytes,
    }
}
