//! The methods of [`Calls`] that describe, list and observe connections.

use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::address::Target;
use posthorn_auth::scope::Scope;
use posthorn_cluster::directory::placement::{self, Located};
use posthorn_cluster::listing::ConnectionPage;
use posthorn_delivery::Location;
use posthorn_stages::Stage;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::command::{Command, ConnectionRequest};
use posthorn_types::message::outcome::{CommandResult, ConnectionDetails, DeliverError};

use crate::cells::RemoteConnection;
use crate::delivery::await_callback;
use crate::delivery::listing::ListingRequest;
use crate::entry_points::calls::Calls;
use crate::sessions::tail::{Tail, TailRejection};

/// The description of a connection that [`Calls::get`] has found.
#[derive(Debug, Clone)]
pub struct FoundConnection {
    pub info: Arc<ConnectionInfo>,
    pub details: Box<ConnectionDetails>,
    pub owner: NodeRun,
}

impl Calls {
    /// Returns the description of a connection, from its owner.
    pub async fn get(
        &self,
        id: ConnectionId,
        scope: Scope,
        deadline: Instant,
    ) -> Result<FoundConnection, DeliverError> {
        if let Some(remote) = self.router.cells.remote(id) {
            return get_remote(remote, scope, deadline).await;
        }
        let outcome = self
            .call(ConnectionRequest { connection: id, command: Command::Get }, scope, deadline)
            .await??;
        let located = self.consensus.replica().read(|directory| placement::locate(directory, id));
        match (outcome, located) {
            (CommandResult::Found { info, details }, Located::At(owner)) => {
                Ok(FoundConnection { info, details, owner })
            }
            (CommandResult::Found { info, details }, _) => {
                // The connection belongs to this node. Its entry has not reached the local replica
                // yet.
                let handle = self.router.delivery.registry().get(id).ok_or(DeliverError::Gone)?;
                Ok(FoundConnection { info, details, owner: handle.owner })
            }
            (CommandResult::Done | CommandResult::Repeated | CommandResult::LacksPermission, _) => {
                Err(DeliverError::Unknown)
            }
        }
    }

    /// Whether this node knows the connection, and the scope does not cover it.
    pub fn is_outside(&self, id: ConnectionId, scope: &Scope) -> bool {
        matches!(self.router.delivery.posts().find(id, scope), Location::Foreign)
    }

    /// Whether a connection of this cell is open, as far as this node knows. A connection of
    /// another node seems open until its `$disconnect` has been handled.
    pub fn is_open(&self, id: ConnectionId) -> bool {
        match self.router.delivery.posts().find(id, &Scope::everyone()) {
            Location::Here(handle) => !handle.is_over(),
            Location::At { .. } | Location::Moving { .. } => true,
            Location::Foreign | Location::Nowhere => false,
        }
    }

    /// Returns the stage of a connection, if this node knows the connection and serves its stage.
    /// It runs for each post, so it allocates nothing.
    pub fn served_stage_of(&self, id: ConnectionId) -> Option<Arc<Stage>> {
        let stages = self.stages.load();
        if let Some(handle) = self.router.delivery.registry().get(id) {
            return stages.of(&handle.info).cloned();
        }
        self.consensus.replica().read(|directory| {
            let (api, stage) = ConnectionInfo::peek_stage(directory.entry(id)?.common)?;
            stages.named(api, stage).cloned()
        })
    }

    /// Returns what is known about a connection, if this node's replica of the cluster's directory
    /// has it already.
    pub fn info_of(&self, id: ConnectionId) -> Option<ConnectionInfo> {
        let context =
            self.consensus.replica().read(|directory| Some(directory.entry(id)?.context()))?;
        ConnectionInfo::decode(id, &context).ok()
    }

    /// Returns the API and stage of a connection, if this node's replica of the cluster's directory
    /// has it already.
    pub fn stage_of(&self, id: ConnectionId) -> Option<Target> {
        let context =
            self.consensus.replica().read(|directory| Some(directory.entry(id)?.context()))?;
        let (api, stage) = ConnectionInfo::peek_stage(&context)?;
        Some(Target { api: api.into(), stage: stage.into() })
    }

    /// Lists connections, including those whose `$connect` call is in progress.
    pub async fn list(
        &self,
        wanted: ListingRequest,
        deadline: Instant,
    ) -> Result<ConnectionPage, DeliverError> {
        self.listings.page(wanted, deadline).await
    }

    /// Starts to observe a connection of this node.
    pub fn tail(&self, id: ConnectionId, with_payloads: bool) -> Result<Arc<Tail>, TailRejection> {
        let permit = self.tail_permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| TailRejection::TooMany)?;
        let handle = self.router.delivery.registry().get(id).ok_or(TailRejection::Gone)?;
        handle.attachment.tails.attach(with_payloads, permit)
    }
}

/// Returns the description of a connection of another cell.
async fn get_remote(
    remote: RemoteConnection<'_>,
    scope: Scope,
    deadline: Instant,
) -> Result<FoundConnection, DeliverError> {
    let found = await_callback(|then| {
        remote.send(Command::Get, scope, deadline, |outcome, owner| {
            then(outcome.and_then(|result| match (result, owner) {
                (CommandResult::Found { info, details }, Some(owner)) => {
                    Ok(FoundConnection { info, details, owner })
                }
                _ => Err(DeliverError::Unknown),
            }));
        });
    });
    found.await.unwrap_or(Err(DeliverError::Unknown))
}
