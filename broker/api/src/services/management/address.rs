//! Finds the stage that a backend's call is for. A *stage* is an instance of an API.
//!
//! The call's *address* is its host and the path before `/@connections`. With two APIs, `chat` and
//! `game`, that both have a stage `prod`:
//!
//! * `/chat/prod` is a *full* address. It means one stage.
//! * `/prod` is *short*, because it omits the API. It is also *shared*, because it has several
//!   *candidates*: `chat/prod` and `game/prod`. A call for one connection chooses by that
//!   connection. A call for a group or a user chooses with `stage_for_topics`.
//!
//! An address must mean the same at every node, although nodes get new stages at different times.
//! So the candidates include stages that this node does not *serve* (has not loaded). A call for
//! such a stage gets a temporary error, so that the backend tries again.

use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::address::Target;
use posthorn_auth::scope::Scope;
use posthorn_authorization::callers::Caller;
use posthorn_engine::entry_points::{Engine, StageAddress};
use posthorn_stages::Stage;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::DeliverError;

use crate::checks::stages::known_stages::{KnownStages, StageDoubt};
use crate::checks::stages::misdirected::has_any_permission;

/// The address of one request, with the stages that it may mean.
pub(super) struct BackendAddress<'a> {
    engine: &'a Engine,
    known: KnownStages<'a>,
    host: &'a str,
    path: &'a str,
    /// All stages that the address may mean, including those that this node does not serve.
    candidates: Vec<Target>,
}

impl<'a> BackendAddress<'a> {
    pub(super) fn resolve(engine: &'a Engine, host: &'a str, path: &'a str) -> BackendAddress<'a> {
        let known = KnownStages::snapshot(engine);
        let candidates = known.stages.addresses.for_backend(host, path);
        BackendAddress { engine, known, host, path, candidates }
    }

    /// Lets `/@connections/{id}`, with no stage before it, mean each stage at the host for which
    /// the caller has a permission. Use this only if a connection ID then selects the stage.
    ///
    /// Lambda functions written for API Gateway may add the stage only at Amazon's own hosts.
    pub(super) fn widen_if_empty(&mut self, caller: &Caller) {
        if !self.is_empty() {
            return;
        }
        let mut permitted = self.known.stages.addresses.stages_at(self.host);
        permitted.retain(|target| has_any_permission(caller, &target.api, &target.stage));
        if !permitted.is_empty() {
            self.candidates = permitted;
        }
    }

    /// Whether a connection within `permitted` is open, but its API is not among the candidates.
    pub(super) fn misses(&self, id: ConnectionId, permitted: &Scope) -> bool {
        self.engine.calls.stage_of(id).is_some_and(|Target { api, stage }| {
            permitted.covers_stage(&api, &stage)
                && self.candidates.iter().all(|candidate| candidate.api != api)
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.path == "/"
    }

    /// Returns the candidates that this node serves.
    pub(super) fn served(&self) -> impl Iterator<Item = &Arc<Stage>> {
        self.candidates
            .iter()
            .filter_map(|target| self.known.stages.named(&target.api, &target.stage))
    }

    pub(super) fn is_shared(&self) -> bool {
        self.candidates.len() > 1
    }

    /// Returns the stage if the address means just one, whoever calls, and this node serves it.
    pub(super) fn unique_stage(&self) -> Option<&Arc<Stage>> {
        if self.is_shared() { None } else { self.served().next() }
    }

    /// Returns the stage whose groups and users the caller means. Returns `None` if that is
    /// ambiguous, or if this node serves no such stage.
    pub(super) fn stage_for_topics(
        &self,
        caller: &Caller,
    ) -> Result<Option<&Arc<Stage>>, StageDoubt> {
        // If this node may not know all APIs, it cannot say whether a short address is shared.
        if self.is_short() {
            self.known.check_complete()?;
        }
        // If the default API is `chat` and lacks `prod`, a message to `/prod` may still be meant
        // for `chat`. It must not reach `game/prod`.
        let stages = &self.known.stages;
        if let Some(Target { api, stage }) =
            stages.addresses.absent_default_stage(self.host, self.path)
            && has_any_permission(caller, &api, &stage)
        {
            let is_temporary = stages.why_unserved(self.host, self.path, None).is_some();
            return if is_temporary { Err(DeliverError::BUSY.into()) } else { Ok(None) };
        }
        Ok(self.unique_stage().or_else(|| self.best_permitted_stage(caller)))
    }

    /// Chooses among the stages for which the caller has a permission, by rank:
    ///
    /// 1. The stage of the default API, which clients reach without naming the API.
    /// 2. A stage from a configuration file, so that an API that is deployed later does not take
    ///    over the address.
    /// 3. A stage of an API that was deployed to the running cluster.
    ///
    /// But if a deployed API had the stage's name first, a file must not take its messages either.
    /// Ranks 2 and 3 are then equal. Returns `None` for a tie, or if this node lacks the stage.
    fn best_permitted_stage(&self, caller: &Caller) -> Option<&Arc<Stage>> {
        let stages = &self.known.stages;
        let was_deployed_first = self.permitted_candidates(caller).any(|Target { api, stage }| {
            stages.deployed.slot(api, stage).is_some_and(|slot| slot.stored.is_first)
        });
        let rank = |Target { api, .. }: &Target| {
            let is_earlier_file = !was_deployed_first && !stages.addresses.is_deployed(api);
            (stages.addresses.is_default_api(api), is_earlier_file)
        };
        let best_rank = self.permitted_candidates(caller).map(rank).max();
        let best: Vec<_> = self
            .permitted_candidates(caller)
            .filter(|target| Some(rank(target)) == best_rank)
            .collect();
        let [only] = best[..] else { return None };
        stages.named(&only.api, &only.stage)
    }

    /// Fails if another node may have a stage at this address for the caller. Call this before a
    /// request for which no stage was found is rejected for good.
    pub(super) async fn fail_if_served_elsewhere(
        &self,
        caller: &Caller,
        connection: Option<ConnectionId>,
        deadline: Instant,
    ) -> Result<(), StageDoubt> {
        let is_served = self.served().next().is_some();
        // A full address names just one stage, so no other node can have a second.
        if is_served && !self.is_short() {
            return Ok(());
        }

        let lacks_permitted_stage =
            self.permitted_candidates(caller).any(|target| self.known.stages.lacks(target));
        if lacks_permitted_stage
            || (!is_served
                && self.engine.handshakes.may_lack_stage(StageAddress::plain(self.host, self.path)))
        {
            return Err(DeliverError::BUSY.into());
        }

        let api_and_stage = self.path.trim_matches('/').split_once('/');
        self.known.fail_if_served_elsewhere(caller, api_and_stage, connection, deadline).await
    }

    /// Fails if a connection only seems gone, because this node does not serve its stage.
    ///
    /// `permitted` covers all connections that the caller may access.
    pub(super) async fn fail_if_stage_unserved(
        &self,
        caller: &Caller,
        permitted: Scope,
        id: ConnectionId,
        deadline: Instant,
    ) -> Result<(), StageDoubt> {
        // Only a short address can mean a stage that this node lacks, in addition to one that it
        // serves.
        if !self.is_short() {
            return Ok(());
        }
        let Some(actual) = self.find_connection_stage(id, permitted, deadline).await? else {
            return Ok(());
        };
        // The address of one stage reaches the connections of all stages of its API. So check the
        // addressed stage of that API if there is one, and otherwise the connection's own.
        let candidate = self.candidates.iter().find(|candidate| candidate.api == actual.api);
        self.known.check_served(caller, candidate.unwrap_or(&actual))
    }

    /// Returns the stage of a connection within `permitted`, or `None` if there is no such
    /// connection.
    ///
    /// This follows a call that has not found the connection. That call has already brought this
    /// node's view of the cluster's connections up to date.
    async fn find_connection_stage(
        &self,
        id: ConnectionId,
        permitted: Scope,
        deadline: Instant,
    ) -> Result<Option<Target>, DeliverError> {
        let calls = &self.engine.calls;
        // A connection of this cluster can be looked up locally. For one of a linked cluster, that
        // cluster must be asked.
        if self.engine.cells.remote(id).is_none() {
            return Ok(calls
                .stage_of(id)
                .filter(|target| permitted.covers_stage(&target.api, &target.stage)));
        }
        match calls.get(id, permitted, deadline).await {
            Ok(found) => {
                let endpoint = &found.info.endpoint;
                Ok(Some(Target { api: endpoint.api_id.clone(), stage: endpoint.stage.clone() }))
            }
            Err(DeliverError::Gone) => Ok(None),
            // Only this lookup is in doubt. The caller's own call has certainly had no effect.
            Err(DeliverError::Unknown) => Err(DeliverError::BUSY),
            Err(error) => Err(error),
        }
    }

    /// Returns the candidates for which the caller has any permission.
    fn permitted_candidates(&self, caller: &Caller) -> impl Iterator<Item = &Target> {
        self.candidates
            .iter()
            .filter(|target| has_any_permission(caller, &target.api, &target.stage))
    }

    fn is_short(&self) -> bool {
        self.known.stages.addresses.is_short_path(self.host, self.path)
    }
}
