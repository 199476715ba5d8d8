//! The parts of a node that the engine's components are built from.

use std::sync::Arc;

use arc_swap::ArcSwap;
use posthorn_base::draining::Draining;
use posthorn_consensus::Consensus;
use posthorn_fabric::Fabric;
use posthorn_stages::Stages;
use posthorn_telemetry::Metrics;
use posthorn_telemetry::load::Load;

/// The stages that the node serves now. A reload of the configuration or a deployment replaces
/// them.
pub type CurrentStages = Arc<ArcSwap<Stages>>;

/// The parts of the node that constructors choose from. A component keeps only the parts that it
/// uses, so that its fields show what it depends on.
#[derive(Clone)]
pub struct Services {
    pub consensus: Consensus,
    pub fabric: Fabric,
    pub stages: CurrentStages,
    pub draining: Arc<Draining>,
    pub load: Arc<Load>,
    pub metrics: Arc<Metrics>,
}

impl Services {
    pub fn new(
        consensus: Consensus,
        fabric: Fabric,
        stages: Stages,
        load: Arc<Load>,
        metrics: Arc<Metrics>,
    ) -> Services {
        let stages = Arc::new(ArcSwap::from_pointee(stages));
        Services { consensus, fabric, stages, draining: Arc::default(), load, metrics }
    }
}
