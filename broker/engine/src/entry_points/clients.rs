//! The calls that the edge makes during the life of a connection, from its opening until it ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::end::ConnectionEnd;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_base::count_limit::{CountLimit, CountPermit};
use posthorn_connection::Undispatched;
use posthorn_consensus::Consensus;
use posthorn_session::Session;
use posthorn_telemetry::{Closed, HandshakeOutcome, Label as _, Metrics};
use posthorn_types::close::CloseCause;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::websocket::Message;
use tokio::sync::{Mutex, mpsc};
use tracing::{debug, info, warn};

use crate::backends::disconnects::DisconnectRetrier;
use crate::backends::in_flight::InFlight;
use crate::backends::inbound::Inbound;
use crate::delivery::online::OnlineLists;
use crate::delivery::recent_traffic::EndedTraffic;
use crate::delivery::{ConnectionHandle, Delivery, for_each_connection};
use crate::services::CurrentStages;
use crate::web_pubsub::WebPubSub;

/// Time between two checks whether all connections have ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The open connections of this node.
pub struct Clients {
    pub(super) consensus: Consensus,
    pub(super) stages: CurrentStages,
    pub(super) metrics: Arc<Metrics>,
    pub(super) delivery: Arc<Delivery>,
    pub(super) inbound: Arc<Inbound>,
    pub(super) hubs: Arc<WebPubSub>,
    pub(super) online: Arc<OnlineLists>,
    pub(super) disconnects: Arc<DisconnectRetrier>,
    /// Connections that have ended, and whose last messages are in flight.
    pub(super) finishing: CountLimit,
    /// The number of accepted messages that the ends of connections have discarded.
    pub(super) discarded: AtomicU64,
    /// The recent traffic of connections that have ended.
    pub(crate) ended: EndedTraffic,
    /// Connections that this node has taken over.
    pub(super) taken_over: Mutex<mpsc::UnboundedReceiver<Arc<ConnectionHandle>>>,
    /// The limits for the size of clients' messages and frames, as a text for operators.
    pub(super) size_limits: String,
    /// The cause with which a drain closes connections.
    pub drain_cause: CloseCause,
}

/// The numbers of messages that this node has lost since it started.
#[derive(Debug, Clone, Copy, Default)]
pub struct LostMessages {
    /// Accepted messages that were not sent to their clients.
    pub discarded: u64,
    /// Messages of clients that have reached no backend.
    pub dropped: u64,
}

impl Clients {
    /// Completes a connection whose handshake was accepted: makes it visible as a member of its
    /// groups, sends it their lists of online members, calls `$connected`, applies its user's limit
    /// of connections, and counts it.
    pub fn on_opened(&self, handle: &Arc<ConnectionHandle>) {
        self.delivery.members().show(handle);
        self.online.on_shown(handle);
        self.keep_standby_if_configured(handle);
        let stages = self.stages.load_full();
        self.inbound.notify(&stages, handle, RouteKey::CONNECTED, None);
        if let Some(max) = stages.of(&handle.info).and_then(|stage| stage.connections_per_user_max)
        {
            self.delivery.user_limits().on_opened(handle, max);
        }

        self.metrics.edge.opened.increment(1);
        handle.attachment.metrics.on_handshake((&handle.info).into(), HandshakeOutcome::Accepted);
        self.metrics.edge.connections.increment(1);
        handle.attachment.metrics.connections.increment(1);
        handle.attachment.metrics.outcomes.on_opened(&handle.info);
    }

    /// Passes a client's message to its protocol, or to its route.
    pub fn dispatch(&self, handle: &Arc<ConnectionHandle>, message: Message) {
        self.metrics.edge.messages_received.increment(1);
        let stages = self.stages.load();
        let in_flight = InFlight::new(handle, message);

        if WebPubSub::handles_messages_of(handle) {
            self.hubs.on_message(&stages, in_flight);
        } else if in_flight.is_after_close {
            self.inbound.reject_after_close(&stages, &in_flight);
        } else {
            self.inbound.dispatch(&stages, in_flight);
        }
    }

    /// Reports messages that a closed connection does not pass on.
    pub fn discard(&self, handle: &ConnectionHandle, discarded: &Undispatched) {
        let stages = self.stages.load();
        for message in &discarded.messages {
            if !WebPubSub::is_upkeep(handle, message) {
                self.inbound.dropped.report_closed(&stages, &handle.info);
            }
        }
    }

    /// Rejects all messages whose calls have not begun, because the node is about to exit.
    pub fn stop_calls(&self) {
        self.inbound.dropped.stop_calls();
    }

    /// Number of connections that have ended, and whose last messages are in flight.
    pub fn finishing(&self) -> usize {
        self.finishing.count() as usize
    }

    pub fn lost_messages(&self) -> LostMessages {
        let discarded = self.discarded.load(Ordering::Relaxed);
        LostMessages { discarded, dropped: self.inbound.dropped.total() }
    }

    /// Counts the accepted messages that would be lost if the process ended now. This visits all
    /// connections at once, so call it only when few are left.
    pub fn unsent_messages(&self) -> u64 {
        let count = |session: &Session<_>| session.count_discarded(Some(&CloseCause::Fenced), 0);
        self.handles().map(|handle| handle.read(count) as u64).sum()
    }

    /// Finishes a connection of this node that has ended. Calls `$disconnect` if a cause is given,
    /// and then removes the connection from the directory.
    pub fn retire(&self, handle: &Arc<ConnectionHandle>, disconnect: Option<CloseCause>) {
        let finishing = self.finishing.add();
        self.let_go(handle);
        handle.attachment.tails.end(disconnect.as_ref());
        match disconnect {
            Some(cause) => self.disconnects.on_ended(handle, cause),
            None => {
                self.consensus.registrar().close(handle.owner, handle.info.connection);
            }
        }
        hold_until_quiet(handle, finishing);
    }

    /// Counts the accepted messages that the end of a connection discards. Also logs and lists
    /// them, unless the client has left or was never accepted.
    pub fn on_discarded(
        &self,
        handle: &ConnectionHandle,
        count: usize,
        cause: Option<&CloseCause>,
    ) {
        self.metrics.edge.messages_discarded.increment(count as u64);
        self.discarded.fetch_add(count as u64, Ordering::Relaxed);
        let cause = match cause {
            None | Some(CloseCause::ByClient(_) | CloseCause::Lost) => return,
            Some(cause) => cause,
        };

        let code = cause.code();
        if let Some(stage) = self.stages.load().of(&handle.info) {
            let error =
                format!("accepted messages that were not sent: {count} (close code {code})");
            let no_route = "";
            stage.on_rejected(&handle.info, no_route, FailureReason::Discarded, &error);
        }

        let api = &handle.info.endpoint.api_id;
        let connection = handle.info.connection;
        // After a drain, the node's metrics and its list of failures are lost. Only the log
        // remains, so use a warning.
        if matches!(cause, CloseCause::Drained(_)) {
            warn!(%api, %connection, count, code, "discarded accepted messages");
        } else {
            info!(%api, %connection, count, code, "discarded accepted messages");
        }
    }

    /// Counts the end of an open connection in the metrics, and lists it if it is a failure.
    /// `has_discarded` says that [`Clients::on_discarded`] was called for the connection.
    pub fn on_closed(&self, handle: &ConnectionHandle, cause: &CloseCause, has_discarded: bool) {
        // The cause's own text may come from the client or a backend, so only its label is logged.
        let reason = Closed::from(cause);
        let connection = handle.info.connection;
        debug!(%connection, reason = reason.name(), code = cause.code(), "closed a connection");

        let end = if has_discarded {
            ConnectionEnd::with_discarded_messages(cause)
        } else {
            ConnectionEnd::from_cause(cause)
        };
        handle.attachment.metrics.connections.decrement(1);
        self.metrics.edge.connections.decrement(1);
        self.metrics.edge.closed.at(reason).increment(1);
        handle.attachment.metrics.outcomes.on_end(&handle.info, cause, end);

        if let ConnectionEnd::Failed(explanation) = end
            && let Some(stage) = self.stages.load().of(&handle.info)
        {
            // The reason of an invalid frame may quote the client, so only its code is listed.
            let error = match cause {
                CloseCause::InvalidFrame(frame) => format!("{}: {explanation}", frame.code),
                CloseCause::MessageTooBig => {
                    let limits = &self.size_limits;
                    format!("{} {}: {explanation} ({limits})", cause.code(), cause.reason())
                }
                _ => format!("{} {}: {explanation}", cause.code(), cause.reason()),
            };
            let no_route = "";
            stage.on_rejected(&handle.info, no_route, FailureReason::Closed, &error);
        }

        // This is listed although it does not count against the stage's health.
        if cause.is_for_too_many_connections()
            && let Some(stage) = self.stages.load().of(&handle.info)
        {
            let user = handle.user_id().unwrap_or_default();
            let error = format!("`connections_per_user_max` is exceeded by the user {user:?}");
            let no_route = "";
            stage.on_rejected(&handle.info, no_route, FailureReason::UserLimit, &error);
        }
    }

    /// Ends this node's part of a connection that has ended or moved, so that it accepts no more
    /// messages from backends. This may be called more than once.
    pub fn let_go(&self, handle: &Arc<ConnectionHandle>) {
        self.ended.on_ended(handle);
        self.delivery.local().end(handle);
        self.hubs.on_ended(handle);
    }

    /// Starts to close all connections of this node.
    pub async fn close_all(&self, cause: &CloseCause) {
        let cause = cause.clone();
        for_each_connection(&self.delivery, move |handle| _ = handle.close(cause.clone())).await;
    }

    /// Closes a connection because this node is drained. Returns false if it has ended or is
    /// already closing.
    pub fn drain(&self, id: ConnectionId, cause: CloseCause) -> bool {
        self.delivery
            .registry()
            .get(id)
            .is_some_and(|handle| self.delivery.standbys().drain(handle, cause))
    }

    /// Closes all connections of this node, and waits until they have ended or `time_max` has
    /// passed. Returns how many are left.
    pub async fn close_all_within(&self, time_max: Duration, cause: &CloseCause) -> usize {
        self.close_all(cause).await;
        let ended = async {
            while self.delivery.connections() > 0 {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        // The remaining connections are counted in either case.
        let _ = tokio::time::timeout(time_max, ended).await;
        self.delivery.connections()
    }

    /// The connections of this node, in no particular order. They are read as the iterator
    /// advances.
    pub fn connection_ids(&self) -> impl Iterator<Item = ConnectionId> + use<> {
        self.handles().map(|handle| handle.info.connection)
    }

    pub(crate) fn handles(&self) -> impl Iterator<Item = Arc<ConnectionHandle>> + use<> {
        self.delivery.registry().iter()
    }
}

/// Keeps a permit until none of the connection's messages is in flight.
pub(super) fn hold_until_quiet(handle: &Arc<ConnectionHandle>, permit: CountPermit) {
    handle.with(|session, out| session.calls.when_quiet(Box::new(|_| drop(permit)), out));
}
