//! Creates, counts and exports the series of all metrics.

pub(super) mod exporter;
pub(super) mod exposition;
pub(super) mod metric_registry;
pub(super) mod scrapers;
pub(super) mod series_owner;
pub(super) mod striped_counter;
