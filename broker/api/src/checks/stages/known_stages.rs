//! Checks that this node knows enough to report to a backend that a connection or a *stage* (an
//! instance of an API) does not exist.
//!
//! Nodes get a new stage at different times, from a deployment or a configuration file. A client
//! may connect to the first node that has the stage, and a backend may then call a node that still
//! lacks it. So a node catches up with the cluster before it rejects an address. It also looks for
//! connections of stages that it does not serve. If in doubt, the backend gets a temporary error.

use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::address::Target;
use posthorn_authorization::callers::Caller;
use posthorn_engine::entry_points::Engine;
use posthorn_stages::Stages;
use posthorn_stages::wrong_address::WrongAddress;
use posthorn_telemetry::RejectionCause;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::outcome::{DeliverError, Outcome};

use crate::checks::stages::misdirected::has_any_permission;

/// A snapshot of the stages that this node serves, taken at the start of a call.
pub(crate) struct KnownStages<'g> {
    engine: &'g Engine,
    pub(crate) stages: Arc<Stages>,
    /// Whether the node had a *lease*, which shows recent contact with the cluster's leader. With a
    /// lease, it has every deployment whose command has succeeded.
    has_lease: bool,
}

/// Why this node cannot say that a stage or a connection does not exist. The caller should retry.
pub(crate) enum StageDoubt {
    /// The stage has connections, but this node does not serve it. The call has been added to the
    /// node's list of failures.
    Unserved,
    Other(DeliverError),
}

impl From<DeliverError> for StageDoubt {
    fn from(error: DeliverError) -> StageDoubt {
        StageDoubt::Other(error)
    }
}

impl KnownStages<'_> {
    pub(crate) fn snapshot(engine: &Engine) -> KnownStages<'_> {
        // Read the lease first. In the other order, the stages could date from before the node has
        // joined.
        let has_lease = engine.lease().held().is_some();
        KnownStages { engine, stages: engine.stages(), has_lease }
    }

    /// Fails if the node may not know the names of all APIs.
    pub(crate) fn check_complete(&self) -> Outcome {
        if self.stages.may_lack_names(self.has_lease) {
            return Err(DeliverError::NO_QUORUM);
        }
        Ok(())
    }

    /// Fails if another node may accept a call that these stages reject.
    ///
    /// `named` is the call's API and stage, if it names both. `connection` is the connection that
    /// it names.
    pub(crate) async fn fail_if_served_elsewhere(
        &self,
        caller: &Caller,
        named: Option<(&str, &str)>,
        connection: Option<ConnectionId>,
        deadline: Instant,
    ) -> Result<(), StageDoubt> {
        let engine = self.engine;
        self.check_complete()?;
        if self.has_lease {
            engine.topics.catch_up(deadline).await?;
        }
        // The stages have changed since the snapshot, so a retry may succeed.
        if !Arc::ptr_eq(&self.stages, &engine.stages()) {
            return Err(DeliverError::BUSY.into());
        }

        // The stage that the call uses is the named one, or else that of its connection.
        let used = match named {
            Some((api, stage)) if engine.topics.has_stage(api, stage) => {
                Some(Target { api: api.into(), stage: stage.into() })
            }
            _ => connection.and_then(|id| engine.calls.stage_of(id)),
        };
        match used {
            Some(used) => self.check_served(caller, &used),
            None => Ok(()),
        }
    }

    /// Checks a stage that has connections. Fails with a temporary error if the caller has a
    /// permission for the stage, but this node does not serve it.
    pub(crate) fn check_served(
        &self,
        caller: &Caller,
        Target { api, stage }: &Target,
    ) -> Result<(), StageDoubt> {
        if self.stages.named(api, stage).is_some() || !has_any_permission(caller, api, stage) {
            return Ok(());
        }

        // It is normal that a node lacks stages until it has joined.
        self.check_complete()?;

        self.engine.metrics().callers.rejected.at(RejectionCause::Address).increment(1);
        let advice = "the stage has connections, but this node does not serve it";
        let name = format!("{api}/{stage}");
        WrongAddress::new(&self.stages, "", &name, None).record_call([api, stage], advice);
        Err(StageDoubt::Unserved)
    }
}
