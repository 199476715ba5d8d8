//! Published messages, encoded for clients with and without a subprotocol of their own.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_core::connection::message::{Message, MessageKind};
use posthorn_core::gateway::event::proxy::HubFacts;
use posthorn_core::message::content::{Content, DataType};
use posthorn_core::message::group_state::GroupStates;
use posthorn_core::message::permissions::Permissions;
use posthorn_core::message::publication::PublicationId;
use posthorn_core::protocol::web_pubsub::downstream::{SharedFrame, Source};
use posthorn_core::protocol::web_pubsub::streams::Streams;
use posthorn_core::protocol::web_pubsub::subprotocol::{Encoding, Subprotocol};
use posthorn_core::session::acks::{AckIds, PendingAcks};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::auth::hubs::HubClient;
use crate::exchange::outboxes::Outboxes;
use crate::exchange::recovery::RecoveryRequest;
use crate::telemetry::GaugeGuard;

/// The state of a client whose subprotocol has groups and acknowledgements.
pub struct HubState {
    pub protocol: Subprotocol,
    /// The subprotocol's name, as the client wrote it.
    pub subprotocol: Box<str>,
    pub permissions: Mutex<Permissions>,
    pub acks: Mutex<AckIds>,
    pub pending_acks: Mutex<PendingAcks>,
    /// Only clients with a reliable subprotocol have one.
    pub reconnection_token: Option<Box<str>>,
    /// The principal whose key signed the client's token. Absent if the copy came from release 0.2.
    pub(super) principal: Option<Arc<str>>,
    pub(super) streams: Mutex<Streams>,
    pub(super) stream_timer: Mutex<Option<AbortOnDropHandle<()>>>,
    /// A text that a backend has attached to the connection.
    pub(super) connection_state: Mutex<Option<Arc<str>>>,
    pub(super) group_states: Mutex<GroupStates>,
    /// Groups to whose states the client subscribes.
    pub(super) subscriptions: Mutex<BTreeSet<Arc<str>>>,
    /// A node where the client has returned asks for its connection.
    pub(super) recovery: Mutex<Option<RecoveryRequest>>,
    /// Whether the connection always has a standby.
    pub(super) wants_standby: AtomicBool,
    /// Set while the connection would continue at another node if this one failed.
    pub(super) protected: Mutex<Option<GaugeGuard>>,
    /// Whether another node may have a copy of the connection.
    pub(super) had_standby: AtomicBool,
    /// Whether another node has taken the connection over.
    pub(super) has_moved: AtomicBool,
    /// Notified when the connection gets or loses a standby.
    pub(super) standby_changed: Notify,
    /// Locked while the state is sent to the standby, so that changes arrive in order.
    pub(super) copying: Mutex<()>,
    /// Number of changes of the state so far.
    pub(super) changes: AtomicU64,
    /// Number of changes that the standby has confirmed. Locked while a state is on its way.
    pub(super) replicated: tokio::sync::Mutex<u64>,
    /// The place of the connection among those that this node has taken over. 0 if it began here.
    pub(super) takeover: AtomicU64,
}

/// The facts for a `$disconnect` call that the directory does not have.
pub(super) struct HubSnapshot {
    pub(super) user_id: Option<Box<str>>,
    pub(super) subprotocol: Option<&'static str>,
    pub(super) state: Option<Arc<str>>,
}

/// Every message of a client without a subprotocol is sent to a group.
pub struct RawSender {
    pub group: Arc<str>,
    pub no_echo: bool,
    pub permissions: Mutex<Permissions>,
}

impl RawSender {
    pub(super) fn new(client: &HubClient) -> Option<RawSender> {
        let (group, no_echo) = client.sends_to_group.as_ref()?;
        let permissions = Mutex::new(client.permissions.clone());
        Some(RawSender { group: group.as_str().into(), no_echo: *no_echo, permissions })
    }
}

impl HubSnapshot {
    pub(super) fn facts(&self) -> HubFacts<'_> {
        HubFacts {
            user_id: self.user_id.as_deref(),
            subprotocol: self.subprotocol,
            state: self.state.as_deref(),
            event: None,
        }
    }
}

/// A message for one client.
pub(super) enum Outgoing {
    Plain(Message),
    /// It gets the next number of a client with a reliable subprotocol.
    Numbered(SharedFrame),
}

impl HubState {
    /// None for clients without such a subprotocol.
    pub(super) fn new(client: HubClient) -> Option<HubState> {
        let (protocol, subprotocol) = client.protocol?;
        let permissions = Mutex::new(client.permissions);
        let restored = HubState::restored(protocol, subprotocol, client.reconnection_token);
        Some(HubState { permissions, principal: Some(client.principal), ..restored })
    }
}

impl HubState {
    /// The state of a connection of another node, without what changes.
    pub(super) fn restored(
        protocol: Subprotocol,
        subprotocol: Box<str>,
        reconnection_token: Option<Box<str>>,
    ) -> HubState {
        HubState {
            protocol,
            subprotocol,
            permissions: Mutex::default(),
            acks: Mutex::default(),
            pending_acks: Mutex::default(),
            reconnection_token,
            principal: None,
            streams: Mutex::default(),
            stream_timer: Mutex::default(),
            connection_state: Mutex::default(),
            group_states: Mutex::default(),
            subscriptions: Mutex::default(),
            recovery: Mutex::default(),
            wants_standby: AtomicBool::new(false),
            protected: Mutex::default(),
            had_standby: AtomicBool::new(false),
            has_moved: AtomicBool::new(false),
            standby_changed: Notify::new(),
            copying: Mutex::default(),
            changes: AtomicU64::new(0),
            replicated: tokio::sync::Mutex::default(),
            takeover: AtomicU64::new(0),
        }
    }
}

/// A published message. It is encoded at most once for each kind of client.
pub(super) struct Frames<'p> {
    source: Source<'p>,
    content: &'p Content,
    /// Absent if the message is for one connection.
    pub(super) publication: Option<PublicationId>,
    plain: Message,
    json: Encoded,
    protobuf: Encoded,
}

#[derive(Default)]
struct Encoded {
    frame: OnceCell<SharedFrame>,
    /// For the clients that keep it until they have acknowledged it.
    charged: OnceCell<SharedFrame>,
}

impl<'p> Frames<'p> {
    pub(super) fn new(source: Source<'p>, content: &'p Content) -> Frames<'p> {
        let (plain, json, protobuf) =
            (content.plain().for_many(), Encoded::default(), Encoded::default());
        Frames { source, content, publication: None, plain, json, protobuf }
    }

    pub(super) fn published(self, publication: Option<PublicationId>) -> Frames<'p> {
        Frames { publication, ..self }
    }

    /// The message for one client.
    pub(super) fn outgoing(
        &self,
        protocol: Option<Subprotocol>,
        outboxes: &Arc<Outboxes>,
    ) -> Outgoing {
        let Some(protocol) = protocol else { return Outgoing::Plain(self.plain.clone()) };
        let Encoded { frame, charged } = match protocol.encoding() {
            Encoding::Json => &self.json,
            Encoding::Protobuf => &self.protobuf,
        };
        let new = || SharedFrame::new(protocol.encoding(), self.source, self.content);
        let frame = frame.get_or_init(new);
        match protocol.is_reliable() {
            true => Outgoing::Numbered(charged.get_or_init(|| outboxes.charge(frame)).clone()),
            false => Outgoing::Plain(frame.message().clone()),
        }
    }

    /// When clients no longer get the message.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.content.time_to_live.map(|time_to_live| Instant::now() + time_to_live)
    }
}

/// The type is guessed if the sender has not given it, or if the payload does not have its form.
pub(super) fn content_with(message: &Message, data_type: Option<DataType>) -> Content {
    let typed =
        data_type.and_then(|data_type| Content::parse(data_type, message.payload.clone()).ok());
    typed.unwrap_or_else(|| content_of(message))
}

/// The content of a message whose sender knows only text and binary messages.
pub(super) fn content_of(message: &Message) -> Content {
    let payload = message.payload.clone();
    match message.kind {
        MessageKind::Binary => Content::new(DataType::Binary, payload),
        MessageKind::Text => Content::parse(DataType::Json, payload.clone())
            .unwrap_or_else(|_| Content::new(DataType::Text, payload)),
    }
}
