//! Records spans, and sends them to a collector.

pub(super) mod span_export;
pub(super) mod spans;
