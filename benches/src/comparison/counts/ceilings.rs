//! Absolute limits for the counts. They protect improvements that the last release does not have.
//!
//! Instructions have no ceiling, because they depend on the processor's instruction set.

use super::Metric;
use super::operation::Operation;

/// The highest median that the current binary may have. One more copy of 32 KiB exceeds it.
pub fn ceiling(operation: Operation, metric: Metric) -> Option<u32> {
    let (allocations, copied_bytes) = match operation {
        Operation::GrpcPost => (80, 55_000),
        Operation::GrpcPost32k => (125, 595_000),
        Operation::JwtPost => (82, 55_000),
        Operation::StreamPost => (17, 4_700),
        Operation::StreamPost32k => (70, 480_000),
        Operation::HttpPost => (75, 24_000),
        Operation::HttpPost32k => (105, 415_000),
        Operation::Sigv4Post => (116, 29_000),
        Operation::HttpRequest => (71, 41_000),
        Operation::HttpRequest32k => (86, 290_000),
        Operation::LambdaRequest8k => (102, 120_000),
        _ => return None,
    };
    match metric {
        Metric::Instructions => None,
        Metric::Allocations => Some(allocations),
        Metric::CopiedBytes => Some(copied_bytes),
    }
}
