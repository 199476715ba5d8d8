//! Runs the templates and parameter mappings of an integration, within the limits of its stage (one
//! instance of an API).

use posthorn_api_gateway::event::proxy::Event;
use posthorn_api_gateway::mapping::custom::CustomMappingError;
use posthorn_api_gateway::mapping::event_data::EventData;
use posthorn_api_gateway::mapping::parameters::{MappedParameters, RequestParameters};
use posthorn_base::workload::Workload;
use posthorn_types::limits::budget::{Allowance, LIMIT_ADVICE};

use crate::CallError;

/// The limits of a stage, and the queue for an integration's expensive work.
pub(super) struct Mapper {
    pub allowance: Allowance,
    pub workload: Workload,
}

impl Mapper {
    /// Runs `work` at once, with a small *allowance* (a limit for its steps of computation). If
    /// that is not enough, `work` is expensive: it waits for its turn in the queue, and runs again
    /// with the stage's full allowance.
    pub(super) async fn run<T>(
        &self,
        work: impl Fn(Allowance) -> Result<T, CustomMappingError>,
    ) -> Result<T, CustomMappingError> {
        match work(Allowance::Quick) {
            Err(error) if error.is_over_budget() => (),
            result => return result,
        }
        // Boxed, so that the futures of cheap calls stay small.
        Box::pin(self.workload.run(|| work(self.allowance))).await
    }

    /// Evaluates the parameters of an integration without templates.
    pub(super) async fn parameters(
        &self,
        parameters: &RequestParameters,
        event: &Event<'_>,
    ) -> Result<MappedParameters, CallError> {
        if parameters.is_empty() {
            return Ok(MappedParameters::default());
        }
        let event_data = EventData::from_event(event);
        let source = event_data.source();
        let map = |allowance: Allowance| {
            let mut budget = allowance.for_mapping(source.body.len());
            Ok(parameters.map_within(&source, &mut budget)?)
        };
        self.run(map).await.map_err(|error| CallError::NotMapped(describe(&error)))
    }
}

/// The text of an error for operators, with the setting that raises an exceeded limit.
pub(super) fn describe(error: &CustomMappingError) -> String {
    if error.is_over_budget() { format!("{error}. {LIMIT_ADVICE}") } else { error.to_string() }
}
