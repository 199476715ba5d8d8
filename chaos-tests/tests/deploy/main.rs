//! The files in `deploy`, checked by Helm, Prometheus and systemd.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod alerts;
mod cells;
mod chart;
mod drills;
mod installation;
mod manifests;
mod metrics;
mod stateful_set;
mod workflows;
