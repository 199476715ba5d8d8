//! Records *misdirected* calls: HTTP calls of authenticated backends whose path selects no *stage*
//! (an instance of an API, such as `chat/prod`). They are counted in the metrics, and listed among
//! the recent failures with advice on the right path.

use std::sync::Arc;

use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::Caller;
use posthorn_config::api::HUB_STAGE;
use posthorn_engine::entry_points::Engine;
use posthorn_stages::wrong_address::WrongAddress;
use posthorn_stages::{Stage, Stages};
use posthorn_telemetry::RejectionCause;
use posthorn_types::ids::ConnectionId;

use crate::checks::callers::rejections;

/// One misdirected call. Its advice names only stages for which the caller has a permission.
pub(crate) struct MisdirectedCall<'a> {
    wrong: WrongAddress<'a>,
    /// The stages that the caller probably means.
    likely: Vec<&'a Arc<Stage>>,
}

impl<'a> MisdirectedCall<'a> {
    pub(crate) fn new(stages: &'a Stages, wrong: WrongAddress<'a>, caller: &Caller) -> Self {
        let is_permitted = |stage: &Stage| {
            has_any_permission(caller, &stage.identity.api_id, &stage.identity.name)
        };
        let mut likely = wrong.likely(is_permitted);
        // If no stage resembles the address, consider all that the caller may use. Two are enough
        // to show that the intended one is not clear.
        if likely.is_empty() {
            likely.extend(stages.all().filter(|stage| is_permitted(stage)).take(2));
        }
        MisdirectedCall { wrong, likely }
    }

    /// Records a call to the REST API of Azure Web PubSub whose `hub` selects no stage. The name of
    /// a hub is `API.STAGE`, or only `API` for the stage [`HUB_STAGE`].
    pub(crate) fn record_hub(engine: &Engine, hub: &str, caller: &Caller) {
        let stages = engine.stages();
        let path = format!("/api/hubs/{hub}");
        let call =
            MisdirectedCall::new(&stages, WrongAddress::new(&stages, "", &path, Some(hub)), caller);
        let api_or_placeholder = if stages.has_api(hub) { hub } else { "{api}" };
        let [api, stage] = call.names().unwrap_or([api_or_placeholder, "{stage}"]);
        let advice = format!("{}. Use /api/hubs/{api}.{stage}", call.cause());
        call.record(engine, hub.split_once('.').unwrap_or((hub, HUB_STAGE)).into(), &advice);
    }

    /// Describes what is wrong with the call's address.
    pub(crate) fn cause(&self) -> &'static str {
        self.wrong.cause()
    }

    /// Returns the path that the caller should put before `/@connections`. It has placeholders if
    /// the intended stage is not clear.
    pub(crate) fn endpoint(&self) -> String {
        let endpoint = self.intended_stage().and_then(|stage| self.wrong.endpoint(stage));
        endpoint.as_deref().unwrap_or("/{api}/{stage}").trim_end_matches('/').to_owned()
    }

    /// Returns the API ID and the name of the stage that the caller means, if that is clear.
    pub(crate) fn names(&self) -> Option<[&'a str; 2]> {
        self.intended_stage().map(|stage| [&*stage.identity.api_id, &*stage.identity.name])
    }

    /// Counts the call, and lists it among the failures under `names`: an API ID and a stage.
    pub(crate) fn record(&self, engine: &Engine, names: [&str; 2], advice: &str) {
        rejections::count(engine, self.intended_stage(), RejectionCause::Address);
        self.wrong.record_call(names, advice);
    }

    /// Counts a call that may name a `connection`, and lists it under the stage that the caller
    /// means. If that is not clear, it is the connection's stage, for which a post counts as
    /// failed.
    pub(crate) fn record_with_connection(
        &self,
        engine: &Engine,
        caller: &Caller,
        connection: Option<ConnectionId>,
        advice: &str,
    ) {
        let stage = connection.and_then(|id| engine.calls.served_stage_of(id));
        let of_connection = stage
            .as_ref()
            .map(|stage| [&*stage.identity.api_id, &*stage.identity.name])
            .filter(|[api, stage]| has_any_permission(caller, api, stage));
        self.record(engine, self.names().or(of_connection).unwrap_or_default(), advice);
    }

    /// Returns the stage that the caller means, if only one is likely.
    fn intended_stage(&self) -> Option<&'a Arc<Stage>> {
        if let [only] = self.likely[..] { Some(only) } else { None }
    }
}

/// Whether the caller has any of a backend's permissions for the stage.
///
/// It looks at all these verbs, not only that of the current call. The result decides which API an
/// ambiguous path means, and that must be the same for a caller's publishes and its reads.
pub(crate) fn has_any_permission(caller: &Caller, api: &str, stage: &str) -> bool {
    let verbs = [Verb::Post, Verb::Get, Verb::Delete, Verb::List, Verb::Group, Verb::Connect];
    verbs.into_iter().any(|verb| caller.may(verb, api, stage))
}
