//! The calls of backends and operators, from any node.

use std::sync::Arc;
use std::time::Instant;

use posthorn_core::auth::throttle::Throttled;
use posthorn_core::cluster::listing::Page;
use posthorn_core::cluster::placement::{self, Located};
use posthorn_core::connection::CloseFrame;
use posthorn_core::connection::outbox::Progress;
use posthorn_core::ids::ConnectionId;
use posthorn_core::message::topic::Topic;

use crate::exchange::listing::Wanted;
use crate::exchange::outcome::{CommandResult, DeliverError, Outcome, Responder, label};
use crate::exchange::post::Post;
use crate::exchange::presence::{MemberWatch, Share};
use crate::exchange::publishers::Publisher;
use crate::exchange::request::{
    AudienceCommand, AudienceRequest, ConnectionChange, ConnectionCommand, ConnectionRequest,
    PermissionCommand, Reached,
};
use crate::exchange::tail::{NoTail, Tail};
use crate::exchange::{Found, Gateway};
use posthorn_core::auth::scope::Scope;

impl Gateway {
    /// Takes a token from the account's rate limit for a call of the management API.
    pub fn charge_call(&self) -> Result<(), Throttled> {
        self.stages().account().map_or(Ok(()), |account| account.take(Instant::now()))
    }

    /// Sends a message to a client, and waits for the outcome.
    pub async fn post(
        &self,
        id: ConnectionId,
        scope: Scope,
        post: Post,
        deadline: Instant,
    ) -> Outcome {
        let request = ConnectionRequest { connection: id, command: ConnectionCommand::Post(post) };
        let answered = self.outbound.ask(request, scope, deadline).await;
        self.metrics.posts.outcomes.at(label(&answered)).increment(1);
        answered.map(|_| ())
    }

    /// Sends a message to a client, and calls `respond` with the outcome. Messages are delivered in the order of the
    /// calls.
    pub fn post_then(
        &self,
        id: ConnectionId,
        scope: Scope,
        post: Post,
        deadline: Instant,
        respond: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let may_wait = post.progress != Progress::Accepted;
        let request = ConnectionRequest { connection: id, command: ConnectionCommand::Post(post) };
        let metrics = self.metrics.clone();
        let responder: Responder = Box::new(move |answered| {
            metrics.posts.outcomes.at(label(&answered)).increment(1);
            respond(answered.map(|_| ()));
        });
        if may_wait {
            // The owner answers after the client has, which may never happen.
            let asked = self.outbound.ask(request, scope, deadline);
            tokio::spawn(async move { responder(asked.await) });
        } else {
            self.outbound.send(request, scope, deadline, responder);
        }
    }

    pub async fn get(
        &self,
        id: ConnectionId,
        scope: Scope,
        deadline: Instant,
    ) -> Result<Found, DeliverError> {
        let answered = self
            .outbound
            .ask(
                ConnectionRequest { connection: id, command: ConnectionCommand::Get },
                scope,
                deadline,
            )
            .await?;
        let located = self.consensus.replica().read(|directory| placement::locate(directory, id));
        match (answered, located) {
            (CommandResult::Found { info, details }, Located::At(owner)) => {
                Ok(Found { info, details, owner })
            }
            (CommandResult::Found { info, details }, _) => {
                // The connection belongs to this node. Its entry has not reached the local replica yet.
                let handle = self.registry.get(id).ok_or(DeliverError::Gone)?;
                Ok(Found { info, details, owner: handle.owner })
            }
            (CommandResult::Done | CommandResult::LacksPermission, _) => Err(DeliverError::Unknown),
        }
    }

    pub async fn close(
        &self,
        id: ConnectionId,
        scope: Scope,
        frame: CloseFrame,
        deadline: Instant,
    ) -> Outcome {
        let request = ConnectionRequest {
            connection: id,
            command: ConnectionCommand::Change(ConnectionChange::Close(frame)),
        };
        self.outbound.ask(request, scope, deadline).await.map(|_| ())
    }

    /// Checks or changes what a client may do with a group. Returns whether it has the permission afterwards.
    pub async fn permission(
        &self,
        id: ConnectionId,
        scope: Scope,
        command: PermissionCommand,
        deadline: Instant,
    ) -> Result<bool, DeliverError> {
        let command = ConnectionCommand::Permission(command);
        let request = ConnectionRequest { connection: id, command };
        let answered = self.outbound.ask(request, scope, deadline).await?;
        Ok(!matches!(answered, CommandResult::LacksPermission))
    }

    /// Sends a command to one connection, and calls `respond` with whether it reached it.
    pub fn send_to_connection(
        &self,
        id: ConnectionId,
        scope: Scope,
        command: AudienceCommand,
        deadline: Instant,
        respond: impl FnOnce(Result<Reached, DeliverError>) + Send + 'static,
    ) {
        let request = ConnectionRequest { connection: id, command: command.into() };
        let responder: Responder = Box::new(|outcome| {
            respond(match outcome {
                Err(
                    error @ (DeliverError::Unavailable(_)
                    | DeliverError::Unknown
                    | DeliverError::TooManyGroups),
                ) => Err(error),
                outcome => {
                    let mut reached = Reached::default();
                    reached.count(outcome.map(drop));
                    Ok(reached)
                }
            });
        });
        self.outbound.send(request, scope, deadline, responder);
    }

    /// Sends a request to all connections of a topic, and calls `respond` with how many it reached. Publishes for one
    /// topic take effect in the order of the calls.
    pub fn send_to_audience(
        &self,
        request: AudienceRequest,
        publisher: Publisher,
        respond: impl FnOnce(Result<Reached, DeliverError>) + Send + 'static,
    ) {
        self.publishers.send(request, publisher, Box::new(respond));
    }

    /// Shows the connections of a topic, and then every change.
    pub async fn watch_members(&self, topic: Topic) -> Result<MemberWatch, DeliverError> {
        let api = Some(topic.api.clone()).filter(|api| self.stages().has_api(api));
        let place = self.presence.reserve(Share::Backends(api))?;
        self.presence.watch(topic, place).await
    }

    /// Lists connections, including those whose `$connect` call is in progress.
    pub async fn list(&self, wanted: Wanted, deadline: Instant) -> Result<Page, DeliverError> {
        self.listings.page(wanted, deadline).await
    }

    /// `None` before this node belongs to a cluster.
    pub fn cluster_id(&self) -> Option<[u8; 16]> {
        self.consensus.cluster_id()
    }

    /// Starts to observe a connection of this node.
    pub fn tail(&self, id: ConnectionId, with_payloads: bool) -> Result<Arc<Tail>, NoTail> {
        let place = self.tail_places.clone().try_acquire_owned();
        let place = place.map_err(|_| NoTail::TooMany)?;
        let handle = self.registry.get(id).ok_or(NoTail::Gone)?;
        handle.tails.attach(with_payloads, place)
    }
}
