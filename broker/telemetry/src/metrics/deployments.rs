//! Metrics of *deployed* APIs, which are sent to the running cluster instead of being read from
//! files. This module also lists their current *stages* (instances of an API, such as `chat/prod`).
//!
//! When a stage or an API is removed, its series should disappear. But a call in progress can keep
//! the series of a removed stage alive, and nothing ever frees the series of a whole API. So the
//! exporter uses the list to leave out the series of removed stages and APIs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use posthorn_config::deployed::ProblemKind;

use crate::registry::exposition::StagesByApi;
use crate::registry::metric_registry::{Registry, Values};

const PROBLEMS: &str = "posthorn_deployment_problems";
const BYTES: &str = "posthorn_deployments_bytes";
const LIMIT_BYTES: &str = "posthorn_deployments_limit_bytes";

/// The current stages of each API that this process has served from a deployment at some time.
static STAGES: Mutex<StagesByApi> = Mutex::new(BTreeMap::new());

/// Describes the series, and sets them to zero.
pub(crate) fn describe(registry: &mut Registry) {
    registry.describe_gauges(
        PROBLEMS,
        vec![("kind", Values::Closed(ProblemKind::ALL.map(ProblemKind::name).into()))],
        "Granted APIs and stages that this node does not serve as they were deployed. \
         `conflict`: it rejects a file with the ID of a deployed API. \
         `outdated`: it serves a stage without settings of an earlier release. `posthorn cluster status` names them.",
    );
    registry.describe_gauges(
        BYTES,
        Vec::new(),
        "Memory that the deployed stages can need at this node, by its estimate.",
    );
    registry.describe_gauges(
        LIMIT_BYTES,
        Vec::new(),
        "The value of node.deployments_bytes_max: this node rejects a deployment that would \
         exceed it.",
    );
    show_deployment_problems(&[]);
    show_deployment_memory(0, 0);
}

/// Shows the memory that the deployed stages can need, and its limit.
pub fn show_deployment_memory(bytes: u64, bytes_max: u64) {
    metrics::gauge!(BYTES).set(bytes as f64);
    metrics::gauge!(LIMIT_BYTES).set(bytes_max as f64);
}

/// Shows how many problems of each kind the deployments have.
pub fn show_deployment_problems(problems: &[ProblemKind]) {
    for kind in ProblemKind::ALL {
        let count = problems.iter().filter(|problem| **problem == kind).count();
        metrics::gauge!(PROBLEMS, "kind" => kind.name()).set(count as f64);
    }
}

/// Updates the list of current stages. It covers the `deployed` APIs, and all APIs that were
/// deployed before. From now on, each of them has series only for the stages that `stages_of`
/// returns.
pub fn show_deployed_stages(
    deployed: impl Iterator<Item = Arc<str>>,
    stages_of: impl Fn(&str) -> BTreeSet<Arc<str>>,
) {
    let mut stages_by_api = STAGES.lock();
    stages_by_api.extend(deployed.map(|api| (api, BTreeSet::new())));
    for (api, stages) in &mut *stages_by_api {
        *stages = stages_of(api);
    }
}

/// Returns the current stages of each API that is or was deployed.
pub(crate) fn current_stages() -> StagesByApi {
    STAGES.lock().clone()
}
