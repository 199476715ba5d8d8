//! A *link* is our connection to one other node (a *peer*) for one *purpose*: control calls, posts
//! or relayed clients. One task owns the connection, dials it on demand and publishes its state.
//! The *fabric* is this crate's network between the nodes.
//!
//! ```text
//!   Down --wanted--> dialing --> Up --lost or unused--> Down
//!     ^                 |
//!     |              Failed: callers get the error at once
//!     +---- pause ------+
//! ```
//!
//! The link dials the address where the peer was last seen, and also the address that the caller
//! passes. After the TLS handshake, both nodes *introduce* themselves by exchanging their
//! identities.
//!
//! A peer that restarts connects to us, perhaps from another address. The link then closes its
//! connection to the peer's earlier process, restarts a dial in progress, or ends its pause.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, select_ok};
use posthorn_telemetry::{GaugeGuard, Label as _, Purpose, RefusalCause};
use posthorn_types::backoff::Backoff;
use posthorn_types::ids::{DiskId, NodeId};
use quinn::{ConnectError, Connection, ConnectionError, Endpoint};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::hello::Rejection;
use super::idle_links::{
    LinkInUse, LinkUsers, LinkUsersHandle, OpenLink, QUIET_FACTOR, certificates_expire_soon,
    wait_until_unresponsive,
};
use super::peering::{CloseWatcher, Established, IntroductionError, introduce_as_dialer};
use super::traffic::TrafficCounter;
use super::wire::{CloseCode, alpn};
use crate::Peer;
use crate::common::FabricCommon;
use crate::datagrams::endpoint::{self, DialOptions, Endpoints};
use crate::datagrams::planes::Plane;
use crate::discovery::contacts::Contact;
use crate::tls::{RejectionSlot, TlsSetupError};

/// The pauses after failed dials, and after connections that were shorter than the longest pause.
const BACKOFF: Backoff = Backoff::from_millis(25, 1000);

/// Addresses tried per name. Further ones are ignored.
const ADDRESSES_MAX: usize = 4;

/// How long the address where the peer was last seen is tried alone.
const HEAD_START: Duration = Duration::from_millis(100);

/// Why there is no connection. Nothing was sent.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DialError {
    /// The peer's address is invalid, or its name cannot be resolved at the moment.
    #[error("cannot resolve the address: {0}")]
    Unresolved(String),
    /// The peer did not respond in time.
    #[error("the peer did not answer")]
    TimedOut,
    /// A process of the same node responded, but it holds another data directory.
    #[error("the node was replaced: a process with another data directory answered")]
    Replaced,
    /// We rejected the peer.
    #[error("rejected the peer: {0}")]
    Refused(Rejection),
    /// The peer rejected us. The cause is `None` if the close code does not say it.
    #[error("the peer rejected this node: {1}")]
    RefusedByPeer(Option<RefusalCause>, String),
    #[error("connection lost while connecting: {0}")]
    Lost(String),
    /// The caller's deadline passed first.
    #[error("not connected before the deadline")]
    Deadline,
    /// The limit `peers_max` is reached.
    #[error("the limit of peers is reached")]
    TooManyPeers,
    /// This fabric is closed.
    #[error("the fabric is closed")]
    Closed,
}

/// A handle to a link, to request its connection.
#[derive(Clone)]
pub(crate) struct Link {
    /// Requests to connect, each with the peer's address. Holds one request, which serves all
    /// callers.
    dial_requests: mpsc::Sender<Arc<str>>,
    state: watch::Receiver<LinkState>,
    /// Counts the callers that need the connection to stay open.
    users: LinkUsersHandle,
}

/// The state that a link's task publishes to its handles.
enum LinkState {
    Down,
    Up(Established),
    /// The last dial or connection has failed. No further attempt is made before `until`.
    Failed {
        error: DialError,
        until: Instant,
    },
}

/// The task that owns a link's connection.
struct LinkTask {
    common: Arc<FabricCommon>,
    endpoint: Endpoint,
    /// Selects one of the QUIC endpoints for data (the *shards*) at both nodes. Each node takes it
    /// modulo its own number of shards (see `planes`).
    shard: u8,
    node: NodeId,
    /// The ID of the peer's data directory. A node that was replaced has another one.
    disk: DiskId,
    /// The address where the peer was last seen, and the ID of its process, which changes with a
    /// restart.
    contact: watch::Receiver<Option<Contact>>,
    purpose: Purpose,
    /// Requests to connect, each with the peer's address.
    dial_requests: mpsc::Receiver<Arc<str>>,
    state: watch::Sender<LinkState>,
    /// Counts the callers that need the connection to stay open.
    users: LinkUsers,
    /// Whether the current connection is quiet: it sends few keep-alives, and has longer timeouts
    /// (see `idle_links`).
    is_quiet: bool,
    /// The number of consecutive failures.
    failures: u32,
}

impl Link {
    /// Spawns the task of a link, and returns a handle. It does not dial yet. `number`
    /// distinguishes the links to this peer that have the same purpose.
    pub(crate) fn start(
        common: &Arc<FabricCommon>,
        endpoints: &Endpoints,
        &Peer { node, disk, .. }: &Peer,
        purpose: Purpose,
        number: u8,
    ) -> Link {
        // Start from the sum of both node IDs, so that the links to different peers are spread over
        // the shards. Reducing it to less than 128 leaves space for `number` in a byte.
        let id_sum = node.0.wrapping_add(common.settings.node.0);
        let shard = (id_sum % 128) as u8 + number;

        let (wanted, wanted_receiver) = mpsc::channel(1);
        let (publisher, state) = watch::channel(LinkState::Down);
        let task = LinkTask {
            common: common.clone(),
            endpoint: endpoints.get(Plane::for_purpose(purpose), shard).clone(),
            shard,
            node,
            disk,
            contact: common.contacts.watch(node, disk),
            purpose,
            dial_requests: wanted_receiver,
            state: publisher,
            users: LinkUsers::default(),
            is_quiet: false,
            failures: 0,
        };

        let users = task.users.handle();
        let closing = common.closing.clone();
        common.tasks.spawn(Plane::for_purpose(purpose), async move {
            closing.run_until_cancelled(task.run()).await;
        });
        Link { dial_requests: wanted, state, users }
    }

    /// Keeps the connection open until the returned guard is dropped. Call this before
    /// [`Link::connection`], and keep the guard while a response is outstanding.
    pub(crate) fn keep_open(&self) -> LinkInUse {
        self.users.add()
    }

    pub(crate) fn is_up(&self) -> bool {
        matches!(&*self.state.borrow(), LinkState::Up(_))
    }

    /// Returns the connection, and dials if necessary. Fails at once during the pause after a
    /// failure.
    pub(crate) async fn connection(
        &self,
        address: &Arc<str>,
        deadline: Instant,
    ) -> Result<Established, DialError> {
        let mut state = self.state.clone();
        loop {
            match &*state.borrow_and_update() {
                LinkState::Up(up) if up.connection.close_reason().is_none() => {
                    return Ok(up.clone());
                }
                LinkState::Failed { error, until } if Instant::now() < *until => {
                    return Err(error.clone());
                }
                // The connection has just closed, the pause is over, or the link is down: dial.
                LinkState::Up(_) | LinkState::Failed { .. } | LinkState::Down => {}
            }

            match self.dial_requests.try_send(address.clone()) {
                // If the queue is full, another caller has already requested a dial.
                Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => {}
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(DialError::Closed),
            }
            match timeout_at(deadline, state.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(DialError::Closed),
                Err(_) => return Err(DialError::Deadline),
            }
        }
    }
}

impl LinkTask {
    /// Dials whenever a caller wants the connection, until all handles are dropped.
    async fn run(mut self) {
        while let Some(address) = self.dial_requests.recv().await {
            self.is_quiet =
                self.common.open_links.is_next_quiet(self.purpose, (self.node, self.disk));
            match self.dial(&address).await {
                Ok(established) => self.supervise(established).await,
                Err(error) => self.fail(error).await,
            }
        }
    }

    /// Publishes a new connection, and watches it until it is lost or no longer needed.
    async fn supervise(&mut self, established: Established) {
        let since = Instant::now();
        let _gauge = GaugeGuard::new(self.common.metrics.connections.at(self.purpose));
        self.common.metrics.dialed.at(self.purpose).increment(1);
        let connection = established.connection.clone();
        let process = established.peer.process;
        tracing::info!(node = %self.node, purpose = self.purpose.name(), "connected to a peer");

        let mut close_watcher = CloseWatcher::new(&self.common, &established);
        let common = self.common.clone();
        // Measure round trips only on control connections. On others, they also depend on how busy
        // the worker threads are.
        let _measured = if self.purpose == Purpose::Control {
            Some(common.round_trips.add(self.node, &connection))
        } else {
            None
        };
        let mut traffic = TrafficCounter::new(&connection, &common.metrics);
        let open = common.open_links.add(self.purpose, (self.node, self.disk));
        self.state.send_replace(LinkState::Up(established));

        let unused_max = common.settings.unused_max * if self.is_quiet { QUIET_FACTOR } else { 1 };
        // Wait for the end of the connection. `error` describes it for the log.
        let error = tokio::select! {
            error = connection.closed() => error.to_string(),
            code = close_watcher.wait_for_reason() => {
                connection.close(code.into(), b"");
                "closed".to_owned()
            }
            () = wait_for_restart(&mut self.contact, process) => {
                connection.close(CloseCode::Done.into(), b"");
                "the peer restarted".to_owned()
            }
            // QUIC's own timeout is much longer on a quiet connection.
            () = wait_until_unresponsive(&connection, common.settings.idle_timeout), if self.is_quiet => {
                connection.close(CloseCode::Done.into(), b"");
                "timed out".to_owned()
            }
            () = take_down_when_unused(&open, &connection, &common, unused_max, &self.users, &self.state) => {
                connection.close(CloseCode::Done.into(), b"unused");
                tracing::debug!(node = %self.node, purpose = self.purpose.name(), "closed an unused connection");
                self.failures = 0;
                // A caller whose request is dropped here is woken, and asks again.
                while self.dial_requests.try_recv().is_ok() {}
                self.state.send_replace(LinkState::Down);
                return;
            }
            // This branch only keeps the traffic metrics up to date.
            never = traffic.count() => match never {},
        };

        tracing::info!(node = %self.node, purpose = self.purpose.name(), error, "lost the connection to a peer");
        // Drop requests made while the connection was up. Those callers ask again.
        while self.dial_requests.try_recv().is_ok() {}
        // Pause after a short-lived connection, so that a peer that keeps closing is not dialed in
        // a tight loop.
        if since.elapsed() < BACKOFF.max {
            self.pause(DialError::Lost(error)).await;
            return;
        }
        self.failures = 0;
        self.state.send_replace(LinkState::Down);
    }

    /// Logs and counts a failed dial, and pauses.
    async fn fail(&mut self, error: DialError) {
        let node = self.node;
        let purpose = self.purpose.name();
        // A peer may be away for days: warn of the first failure only. `supervise` logs when the
        // peer is back.
        if self.failures == 0 {
            tracing::warn!(%node, purpose, %error, "cannot connect to a peer");
        } else {
            tracing::debug!(%node, purpose, %error, "still cannot connect to a peer");
        }
        self.common.metrics.dials_failed.increment(1);
        if let DialError::Refused(rejection) = &error {
            self.common.metrics.refused.at(rejection.cause).increment(1);
        }
        self.pause(error).await;
    }

    /// Publishes the error, and waits before the next attempt. The pause ends early if another
    /// process or address of the peer is seen.
    async fn pause(&mut self, error: DialError) {
        // Jitter keeps nodes that failed together from retrying together.
        let [jitter, ..] = getrandom::u32().unwrap_or(0).to_le_bytes();
        let until = Instant::now() + BACKOFF.pause_with_jitter(self.failures, jitter);
        self.failures = self.failures.saturating_add(1);
        self.state.send_replace(LinkState::Failed { error, until });
        tokio::select! {
            () = sleep_until(until) => {}
            Ok(()) = self.contact.changed() => {
                self.failures = 0;
                self.state.send_replace(LinkState::Down);
            }
        }
    }

    /// Dials the peer. Starts again if another process or address of the peer is seen in the
    /// meantime.
    async fn dial(&mut self, address: &str) -> Result<Established, DialError> {
        loop {
            let contact = *self.contact.borrow_and_update();
            let mut contact_changes = self.contact.clone();
            tokio::select! {
                // A successful dial changes the contact as well, so check the dial first.
                biased;
                dialed = self.dial_all_addresses(contact, address) => return dialed,
                Ok(()) = contact_changes.changed() => {}
            }
        }
    }

    /// Dials the address where the peer was last seen, and shortly afterwards the addresses that
    /// its name resolves to. Returns the first connection that reaches the peer.
    async fn dial_all_addresses(
        &self,
        contact: Option<Contact>,
        address: &str,
    ) -> Result<Established, DialError> {
        let Some(Contact { address: last_seen_at, .. }) = contact else {
            return self.dial_name(address).await;
        };
        let dial_last_seen =
            self.dial_with_timeout(self.common.settings.dial_timeout, last_seen_at);
        let dial_by_name = async {
            sleep(HEAD_START).await;
            self.dial_name(address).await
        };
        select_ok([dial_last_seen.boxed(), dial_by_name.boxed()])
            .await
            .map(|(established, _)| established)
    }

    /// Resolves `address`, and dials the results one after the other. Returns the last error if all
    /// fail.
    async fn dial_name(&self, address: &str) -> Result<Established, DialError> {
        let time_max = self.common.settings.dial_timeout;
        let resolving = timeout(time_max, resolve(&self.common, address, ADDRESSES_MAX));
        let addresses = resolving.await.map_err(|_| DialError::TimedOut)??;

        // Divide the time, so that one silent address does not use it up.
        let time_per_address = time_max / u32::try_from(addresses.len()).unwrap_or(1).max(1);
        let mut last_error = DialError::Unresolved(
            "the name has no IPv4 address, and the fabric listens on IPv4 only".to_owned(),
        );
        for address in addresses {
            match self.dial_with_timeout(time_per_address, address).await {
                Ok(established) => return Ok(established),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Dials one address for at most `time_max`.
    async fn dial_with_timeout(
        &self,
        time_max: Duration,
        address: SocketAddr,
    ) -> Result<Established, DialError> {
        timeout(time_max, self.dial_address(address)).await.unwrap_or(Err(DialError::TimedOut))
    }

    /// Connects to one address, exchanges introductions, and checks that the peer holds the
    /// expected data directory.
    async fn dial_address(&self, address: SocketAddr) -> Result<Established, DialError> {
        let name = self.common.settings.cluster.node_name(self.node);
        let dialing =
            DialOptions { purpose: self.purpose, is_quiet: self.is_quiet, shard: self.shard };
        let connection = connect(&self.common, &self.endpoint, dialing, address, &name).await?;
        let established = introduce(&self.common, connection, self.node).await?;
        if established.peer.disk != self.disk {
            established.connection.close(CloseCode::Done.into(), b"another data directory");
            return Err(DialError::Replaced);
        }
        Ok(established)
    }
}

/// Waits until the connection is not needed, and marks the link as down, so that no caller can get
/// the connection any more.
async fn take_down_when_unused(
    open: &OpenLink<'_>,
    connection: &Connection,
    common: &FabricCommon,
    unused_max: Duration,
    users: &LinkUsers,
    state: &watch::Sender<LinkState>,
) {
    // This closure runs under the lock of the state. A caller registers in `users` before it reads
    // the state. So either the caller is counted here, or it finds the link down.
    let take_down = |state: &mut LinkState| {
        let is_unused = users.are_none();
        if is_unused {
            *state = LinkState::Down;
        }
        is_unused
    };
    loop {
        open.wait_until_unused(connection, unused_max).await;
        // Keep the connection: after our certificate has expired, it could not be opened again.
        if certificates_expire_soon(common.tls_identity().expires_at_s) {
            continue;
        }
        if state.send_if_modified(take_down) {
            return;
        }
    }
}

/// Returns when a process of the peer other than `process` has been seen.
async fn wait_for_restart(contact: &mut watch::Receiver<Option<Contact>>, process: u64) {
    let is_other = |contact: &Option<Contact>| contact.is_some_and(|met| met.process != process);
    if contact.wait_for(is_other).await.is_err() {
        // No further contact can be reported, so no restart will ever be seen.
        std::future::pending::<()>().await;
    }
}

/// Resolves a name to at most `addresses_max` addresses. Leaves out IPv6 addresses if our socket is
/// for IPv4 only.
pub(crate) async fn resolve(
    common: &FabricCommon,
    address: &str,
    addresses_max: usize,
) -> Result<Vec<SocketAddr>, DialError> {
    let is_v6 = common.settings.listen.is_ipv6();
    let found = tokio::net::lookup_host(address)
        .await
        .map_err(|error| DialError::Unresolved(error.to_string()))?;
    Ok(found.filter(|found| is_v6 || found.is_ipv4()).take(addresses_max).collect())
}

/// Connects, and checks that the peer's certificate is valid for `name`. That is the name of one
/// node, or the name of the cluster to accept any of its nodes.
pub(crate) async fn connect(
    common: &FabricCommon,
    endpoint: &Endpoint,
    dialing: DialOptions,
    address: SocketAddr,
    name: &str,
) -> Result<Connection, DialError> {
    // If our TLS verifier rejects the peer's certificate, it stores the cause here.
    let rejection_slot = RejectionSlot::default();
    let crypto =
        common.tls_identity().client_config(alpn(dialing.purpose), rejection_slot.clone())?;
    let config = endpoint::client_config(&common.settings, dialing, crypto);
    // Track the address, so that datagrams for it can go through a third node if the direct link is
    // broken.
    common.routes.add(address);
    let connecting = endpoint.connect_with(config, address, name)?;
    connecting.await.map_err(|error| from_handshake(&error, rejection_slot.get().copied()))
}

/// Exchanges introductions on a dialed connection, and records if the peer rejects us as
/// incompatible.
pub(crate) async fn introduce(
    common: &FabricCommon,
    connection: Connection,
    node: NodeId,
) -> Result<Established, DialError> {
    let outcome = introduce_as_dialer(common, connection, node).await.map_err(from_introduction);
    if let Err(DialError::RefusedByPeer(Some(cause), reason)) = &outcome {
        let rejection = Rejection { cause: *cause, reason: reason.clone() };
        common.incompatible.on_rejected(node, &rejection);
    }
    outcome
}

impl From<ConnectError> for DialError {
    fn from(error: ConnectError) -> DialError {
        match error {
            ConnectError::EndpointStopping => DialError::Closed,
            error => DialError::Lost(error.to_string()),
        }
    }
}

impl From<TlsSetupError> for DialError {
    fn from(error: TlsSetupError) -> DialError {
        DialError::Lost(error.to_string())
    }
}

/// Converts the error of a TLS handshake. `rejected_for` is the cause for which we rejected the
/// peer's certificate, if we did.
pub(crate) fn from_handshake(
    error: &ConnectionError,
    rejected_for: Option<RefusalCause>,
) -> DialError {
    if let Some(cause) = rejected_for {
        return DialError::Refused(Rejection { cause, reason: cause.name().replace('_', " ") });
    }
    from_connection(error)
}

fn from_introduction(error: IntroductionError) -> DialError {
    if let Some(lost) = error.connection_error() {
        return from_connection(lost);
    }
    match error {
        IntroductionError::Rejected(rejection) => DialError::Refused(rejection),
        IntroductionError::Lost(lost) => DialError::Lost(lost.to_string()),
    }
}

/// Converts the error that has ended a connection while it was being dialed.
fn from_connection(error: &ConnectionError) -> DialError {
    match error {
        ConnectionError::TimedOut => DialError::TimedOut,
        ConnectionError::LocallyClosed => DialError::Closed,
        // Sent by the peer's TLS: it rejected our certificate.
        ConnectionError::ConnectionClosed(close) => {
            DialError::RefusedByPeer(None, close.to_string())
        }
        ConnectionError::ApplicationClosed(close) => {
            let cause = if close.error_code == CloseCode::RejectedVersion.into() {
                Some(RefusalCause::Version)
            } else if close.error_code == CloseCode::RejectedCluster.into() {
                Some(RefusalCause::AnotherCluster)
            } else if close.error_code == CloseCode::Rejected.into() {
                None
            } else {
                return DialError::Lost(error.to_string());
            };
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            DialError::RefusedByPeer(cause, reason)
        }
        ConnectionError::TransportError(_)
        | ConnectionError::VersionMismatch
        | ConnectionError::Reset
        | ConnectionError::CidsExhausted => DialError::Lost(error.to_string()),
    }
}
