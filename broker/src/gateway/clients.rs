//! The life of a connection, for the edge: from its handshake until it ends or moves.

use std::sync::Arc;
use std::time::Instant;

use posthorn_core::cluster::drain::Phase;
use posthorn_core::cluster::update_batcher::Change;
use posthorn_core::connection::message::Message;
use posthorn_core::connection::{CloseCause, Verdict};
use posthorn_core::delivery::joining::NewConnection;
use posthorn_core::gateway::event::connection_info::{ConnectionInfo, TAGS};
use posthorn_core::gateway::event::handshake::HandshakeParts;
use posthorn_core::gateway::route::table::RouteKey;
use posthorn_core::ids::NodeRun;
use posthorn_core::session::profile::Wishes;
use tracing::info;

use crate::auth::clients::Accepted;
use crate::auth::hubs::{HubClient, HubRequest};
use crate::auth::refusal::Rejection;
use crate::backends::connect_answer::{ConnectAnswer, add_tags};
use crate::backends::in_flight::InFlight;
use crate::delivery::{ConnectionHandle, Joining, later};
use crate::gateway::Gateway;
use crate::sessions::Attachment;
use crate::sessions::tail::TailEventKind;
use crate::stages::count_limit::CountPermit;
use crate::stages::{Stage, request_record};

/// Whether a handshake may continue.
pub enum Admission {
    Admitted(Admitted),
    UnknownStage,
    /// This node cannot register connections at the moment.
    NotReady,
    /// This node is draining and accepts no new connections.
    Draining,
}

/// The stage and the node run for a handshake that may continue.
pub struct Admitted {
    pub stage: Arc<Stage>,
    pub owner: NodeRun,
}

impl Gateway {
    /// Whether this node is drained, and its connections must move or end.
    pub fn is_leaving(&self) -> bool {
        self.draining().phase() >= Some(Phase::Closing)
    }

    /// Whether load balancers should send new clients to this node.
    pub fn is_ready(&self) -> bool {
        self.draining().phase().is_none() && self.consensus.not_ready().is_none()
    }

    /// Finds the stage of a handshake. `hub` is the name in the path of a hub's client.
    pub fn admit(&self, host: &str, path: &str, hub: Option<&str>, is_sse: bool) -> Admission {
        let stages = self.stages();
        let stage = match hub {
            Some(hub) => stages.for_hub_client(hub).filter(|_| !is_sse),
            None => stages.for_plain_client(host, path, is_sse),
        };
        let Some(stage) = stage else { return Admission::UnknownStage };
        if self.is_leaving() {
            return Admission::Draining;
        }
        match self.lease().held() {
            Some(owner) => Admission::Admitted(Admitted { stage: stage.clone(), owner }),
            None => Admission::NotReady,
        }
    }

    /// Authorizes a client's handshake. Credentials for the broker itself are removed from `parts`.
    pub fn authorize<'a>(
        &self,
        stage: &'a Stage,
        info: &'a ConnectionInfo,
        parts: &'a mut HandshakeParts,
        hub: Option<&'a str>,
    ) -> impl Future<Output = Result<Accepted, Rejection>> + Send + use<'a> {
        let (stages, cluster_id) = (self.stages(), hub.and_then(|_| self.cluster_id()));
        async move {
            let hub = hub.map(|name| HubRequest { name, keys: &stages.hub_keys, cluster_id });
            let authorized = stage.clients.authorize(info, parts, hub).await;
            authorized.inspect_err(|rejection| request_record::rejection(stage, info, rejection))
        }
    }

    /// Creates the handle of a new connection. From now on, this node accepts messages for it. `groups` are those of
    /// its token.
    pub fn begin(
        &self,
        (info, owner): (ConnectionInfo, NodeRun),
        stage: &Stage,
        (client, wishes): (Option<HubClient>, Wishes),
        groups: &[Arc<str>],
    ) -> Joining {
        // The client must get nothing of groups that the answer to `$connect` may replace.
        let groups = if replaces_groups(stage) { &[] } else { groups }.iter().cloned();
        let is_reliable = client.as_ref().is_some_and(HubClient::is_reliable);
        let attachment = Attachment::new(stage.metrics.clone(), is_reliable);
        let client = client.and_then(|client| self.protocols.open(&client, &attachment));
        let connection = NewConnection { info, owner, client, wishes, attachment };
        let joining = self.delivery.commands.open(connection, groups);
        add_tags(&joining.handle, joining.handle.info.context(TAGS));
        joining
    }

    /// Adds a connection to the directory. Returns true once that and its groups are committed and publishers know of them, and
    /// false if they never will be.
    pub fn register(
        &self,
        handle: &Arc<ConnectionHandle>,
    ) -> impl Future<Output = bool> + Send + 'static {
        let (registrar, delivery, run) =
            (self.consensus.registrar(), self.delivery.clone(), handle.owner);
        let change = registrar
            .change(run, Change::Opened(handle.info.connection, handle.info.encode().into()));
        let committed = registrar.committed(run, change);
        async move {
            committed.await
                && later(|then| delivery.interest.leases.announce(run, change.unwrap_or(0), then))
                    .await
                    .is_some()
        }
    }

    /// Calls `$connect`, and adds the connection to the user and the groups that the backend answers.
    pub fn call_connect(
        &self,
        stage: Arc<Stage>,
        joining: Joining,
        parts: HandshakeParts,
    ) -> impl Future<Output = ConnectAnswer> + Send + 'static {
        let handle = joining.handle.clone();
        let of_token = if replaces_groups(&stage) { parts.groups.clone() } else { Vec::new() };
        let connected = self.inbound.connect(stage, handle.clone(), parts);
        // Boxed, because the handshake keeps the future.
        let connected = Box::pin(connected);
        async move {
            let mut answer = connected.await;
            if answer.verdict == Verdict::Accepted {
                if answer.groups.is_empty() {
                    answer.groups = of_token;
                }
                answer.apply(joining).await;
            }
            handle.read(|session| {
                if let Some(client) = session.profile.client().filter(|own| own.protocol.is_some())
                {
                    answer.subprotocol = Some(client.subprotocol.to_string());
                }
            });
            answer
        }
    }

    /// The handshake is answered with status 101. Returns the first message for the client, if its protocol has one.
    pub fn on_opened(&self, handle: &Arc<ConnectionHandle>) -> Option<Message> {
        self.delivery.members.show(handle);
        self.online.on_shown(handle);
        self.protect_if_wanted(handle);
        self.inbound.notify(&self.stages(), handle, RouteKey::CONNECTED, None);
        self.metrics().edge.opened.increment(1);
        self.metrics().edge.connections.increment(1);
        self.protocols.of(handle)?.greeting(handle)
    }

    /// The client has returned to its connection with another socket. Queues what it has missed.
    pub fn on_recovered(&self, handle: &Arc<ConnectionHandle>, now: Instant) {
        handle.attachment.tails.show(|_| TailEventKind::Recovered);
        handle.with(|session, _| session.resume(now));
        self.protocols.of(handle).into_iter().for_each(|own| own.on_recovered(handle));
        self.metrics().edge.recovered.increment(1);
    }

    /// Passes a client's message to its protocol, or to its route.
    pub fn dispatch(&self, handle: &Arc<ConnectionHandle>, message: Message) {
        self.metrics().edge.messages_received.increment(1);
        let stages = self.delivery.host.stages.load();
        let in_flight = InFlight::new(handle, message);
        match self.protocols.of(handle) {
            Some(protocol) => protocol.on_message(&stages, in_flight),
            None => self.inbound.dispatch(&stages, in_flight),
        }
    }

    /// A connection of this node has ended. Calls `$disconnect` if a cause is given, then removes the connection from
    /// the directory.
    pub fn retire(&self, handle: &Arc<ConnectionHandle>, disconnect: Option<CloseCause>) {
        self.let_go(handle);
        handle.attachment.tails.end(disconnect.as_ref());
        match disconnect {
            Some(cause) => self.disconnects.on_ended(handle, cause),
            None => self.consensus.registrar().close(handle.owner, handle.info.connection),
        }
    }

    /// An open connection has ended.
    pub fn on_closed(&self, cause: &CloseCause) {
        self.metrics().edge.connections.decrement(1);
        self.metrics().edge.closed.at(cause.into()).increment(1);
    }

    /// The connection has ended or moved. It may be called again.
    pub fn let_go(&self, handle: &Arc<ConnectionHandle>) {
        self.delivery.local.end(handle);
        self.protocols.of(handle).into_iter().for_each(|own| own.on_ended(handle));
        // A client that waits for the connection looks for it again.
        drop(handle.attachment.take_recovery_request());
    }

    /// Gives a connection whose client has no socket to another node. Returns false if no other node can take it.
    pub async fn hand_over(&self, handle: &Arc<ConnectionHandle>) -> bool {
        let has_moved = later(|then| self.delivery.standbys.hand_over(handle, then)).await;
        if has_moved != Some(true) {
            let (api, connection) = (&handle.info.endpoint.api_id, handle.info.connection);
            info!(%api, %connection, "no other node could continue a connection");
        }
        has_moved == Some(true)
    }

    /// The next connection that this node has taken over, and its place in the stage. Only one task may call this.
    pub async fn taken_over(&self) -> Option<(Arc<ConnectionHandle>, Option<CountPermit>)> {
        let handle = self.taken_over.lock().await.recv().await?;
        self.metrics().edge.taken_over.increment(1);
        self.metrics().edge.connections.increment(1);
        self.protocols.on_taken_over(&handle);
        self.online.on_shown(&handle);
        self.protect_if_wanted(&handle);
        // It is not a new client, so the limit does not apply.
        let place = self.stages().of(&handle.info).and_then(|stage| stage.connections.enter(None));
        Some((handle, place))
    }

    /// Begins to give the connection a standby if its stage says so.
    fn protect_if_wanted(&self, handle: &Arc<ConnectionHandle>) {
        if self.stages().of(&handle.info).is_some_and(|stage| stage.connection_copies > 1) {
            self.delivery.standbys.keep_standby(handle);
        }
    }
}

/// Whether the groups in the answer to `$connect` replace those of the token. Otherwise they are added.
fn replaces_groups(stage: &Stage) -> bool {
    stage.routes.connect().is_some_and(|route| route.integration.is_webhook())
}
