//! Services for all parts of a node: logs, metrics, traces, TLS and the measurement of load.

pub mod load;
pub mod telemetry;
pub mod tls;
