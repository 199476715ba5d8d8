//! The guard that cleans up after a connection, however the connection's task ends.
//!
//! A connection has entries in this node's registry and in the directory, and its backend expects a
//! call of `$disconnect`. [`ConnectionGuard`] holds the connection's state machine, and performs
//! the actions that end the connection. If the task panics or is cancelled, dropping the guard
//! performs them.
//!
//! A *reliable* client can resume its connection on a new socket. The old task's guard then
//! *releases* the state machine without any cleanup, and the new task puts it into a new guard.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use posthorn_base::clock::epoch_ms;
use posthorn_connection::{Action, Connection};
use posthorn_engine::delivery::ConnectionHandle;
use posthorn_engine::entry_points::Engine;
use posthorn_engine::sessions::tail::TailEventKind;
use posthorn_session::Session;
use posthorn_session::requests::login::Login;
use posthorn_telemetry::{Closed, FloodMeter, Label as _};
use posthorn_types::close::{CloseCause, CloseFrame};
use posthorn_types::connect_outcome::ConnectOutcome;
use tracing::debug;

/// The upper bound for the remaining lifetime of a token. A later time might not fit into an
/// `Instant`.
const LOGIN_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A connection from its registration at this node until its socket is closed.
pub(super) struct ConnectionGuard {
    /// The state machine that decides the connection's pings, timeouts and close.
    pub(super) machine: Connection,
    /// The connection's state that the rest of the node shares, such as its *session*, which queues
    /// the messages for the client.
    pub(super) handle: Arc<ConnectionHandle>,
    pub(super) engine: Arc<Engine>,
    /// Whether the connection is counted as open.
    is_open: bool,
    /// Whether the connection has passed to another guard. Dropping this one then does nothing.
    is_released: bool,
    /// The number of messages that the task has queued on its socket, and not written completely.
    pub(super) unwritten_messages: u16,
    /// Whether the connection's end has discarded accepted messages. `None` until
    /// [`ConnectionGuard::report_discarded`] has found that out.
    has_discarded: Option<bool>,
    /// Counts the client's messages, to notice a flood.
    flood_meter: FloodMeter,
}

impl ConnectionGuard {
    /// Creates the guard of a connection whose handshake is still in progress.
    pub(super) fn new(
        machine: Connection,
        engine: Arc<Engine>,
        handle: Arc<ConnectionHandle>,
    ) -> ConnectionGuard {
        ConnectionGuard {
            machine,
            handle,
            engine,
            is_open: false,
            is_released: false,
            unwritten_messages: 0,
            has_discarded: None,
            flood_meter: FloodMeter::default(),
        }
    }

    /// Creates the guard of an open connection, which another guard has released or this node has
    /// taken over.
    pub(super) fn resumed(
        mut machine: Connection,
        engine: Arc<Engine>,
        handle: Arc<ConnectionHandle>,
    ) -> ConnectionGuard {
        handle.read(|session| {
            expire_with_login(&mut machine, session.profile.login(), Instant::now());
        });
        let mut guard = ConnectionGuard::new(machine, engine, handle);
        guard.is_open = true;
        guard
    }

    /// Passes a timeout to the state machine. It first updates the token's expiry, because the
    /// client may have refreshed its token since the timer was set.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.handle
            .read(|session| expire_with_login(&mut self.machine, session.profile.login(), now));
        self.machine.handle_timeout(now);
    }

    /// Returns the state machine for another guard, without ending the connection.
    pub(super) fn release(mut self) -> Connection {
        self.is_released = true;
        self.machine.take()
    }

    /// Counts the connection as open, when the response that opens it is sent.
    pub(super) fn on_opened(&mut self) {
        self.is_open = true;
        self.engine.clients.on_opened(&self.handle);
    }

    /// Counts a message of the client, to notice a flood.
    pub(super) fn count_message(&mut self) {
        self.handle.attachment.metrics.on_message(&mut self.flood_meter);
    }

    /// Takes a pending request to close the connection. If there is none, the task is woken when
    /// there is any work.
    pub(super) fn poll_close_request(&self, cx: &Context<'_>) -> Poll<CloseCause> {
        self.handle.attachment.waker.register(cx);
        match self.handle.with(|session, _| session.take_close_request()) {
            Some(cause) => Poll::Ready(cause),
            None => Poll::Pending,
        }
    }

    /// Suspends the session, because the client has lost its socket or is about to, and may resume.
    pub(super) fn suspend(&self) {
        // Report the event only once.
        if !self.handle.read(Session::is_suspended) {
            let reason = self.machine.end_cause().map(|cause| Closed::from(cause).name());
            debug!(connection = %self.handle.info.connection, reason, "suspended a connection");
            self.handle.attachment.tails.show(|_| TailEventKind::Suspended);
        }
        self.handle.with(|session, out| session.suspend(Instant::now(), out));
    }

    /// Prepares the session for the Close frame. It accepts no more messages, unless the client may
    /// resume.
    pub(super) fn begin_close(&self) {
        if !self.machine.may_resume() {
            self.shut();
            return;
        }
        // In a drain, the suspension waits for the client's confirmations if callers need them.
        let is_drain = matches!(self.machine.close_cause(), Some(CloseCause::Drained(_)));
        let must_wait = is_drain && self.handle.with(|session, _| session.begin_departure());
        if !must_wait {
            self.suspend();
        }
    }

    /// Returns the Close frame for the client, or `None` while accepted messages must precede it.
    pub(super) fn due_close_frame(&self, frame: &Arc<CloseFrame>) -> Option<Arc<CloseFrame>> {
        let should_reconnect = matches!(
            self.machine.close_cause(),
            Some(CloseCause::Drained(_) | CloseCause::Shed(_))
        );
        self.handle.read(|session| {
            // The client should reconnect to another node, but the operator has configured a close
            // code that Posthorn's own client libraries treat as final. Those libraries use the
            // protocol's extensions, and get the frame for a move instead.
            if should_reconnect && frame.is_final() && session.profile.is_extended() {
                session.close_frame(&CloseCause::Moved.frame())
            } else {
                session.close_frame(frame)
            }
        })
    }

    /// Drops the messages that the socket has not taken, or keeps them if the client may resume.
    pub(super) fn end_output(&mut self, now: Instant) {
        if self.machine.may_resume() {
            self.suspend();
            return;
        }
        let cause = self.machine.close_cause().cloned();
        self.report_discarded(cause.as_ref());
        self.handle.with(|session, out| session.end_output(now, out));
    }

    /// Stops accepting messages for the client. Those accepted before are still sent.
    pub(super) fn shut(&self) {
        self.handle.with(|session, _| session.shut(self.machine.close_cause()));
    }

    /// Stops accepting messages for the client, and reports those that it will never get. Call this
    /// before the session drops them. Only the first call has an effect.
    pub(super) fn report_discarded(&mut self, cause: Option<&CloseCause>) {
        if self.has_discarded.is_some() {
            return;
        }
        let count = self.handle.with(|session, _| {
            session.shut(None);
            session.count_discarded(cause, self.unwritten_messages.into())
        });
        self.has_discarded = Some(count > 0);
        if count > 0 {
            self.engine.clients.on_discarded(&self.handle, count, cause);
        }
    }

    /// Performs [`Action::Retire`]: removes the connection from the directory, and calls
    /// `$disconnect` if `disconnect` has a cause.
    pub(super) fn retire(&mut self, disconnect: Option<CloseCause>) {
        self.report_discarded(disconnect.as_ref());
        if self.is_open
            && let Some(cause) = &disconnect
        {
            self.is_open = false;
            self.engine.clients.on_closed(&self.handle, cause, self.has_discarded == Some(true));
        }
        self.engine.clients.retire(&self.handle, disconnect);
    }

    /// Performs [`Action::Forget`]: drops this node's part of a connection that has moved to
    /// another node.
    pub(super) fn forget(&mut self) {
        // The new owner has the client's messages.
        let has_discarded = false;
        self.has_discarded = Some(has_discarded);
        let was_open = std::mem::take(&mut self.is_open);
        if was_open {
            self.engine.clients.on_closed(&self.handle, &CloseCause::Moved, has_discarded);
        }
        self.engine.clients.forget(&self.handle);
    }

    /// Ends the connection's session at this node, so that it accepts no more posts.
    pub(super) fn end_locally(&self) {
        self.engine.clients.let_go(&self.handle);
    }
}

/// Makes a connection expire when the token of its `login` does. Without a login, this does
/// nothing.
pub(super) fn expire_with_login(machine: &mut Connection, login: Option<&Login>, now: Instant) {
    let Some(login) = login else { return };
    let remaining =
        Duration::from_secs(login.ends_at_s).saturating_sub(Duration::from_millis(epoch_ms()));
    machine.expire_at(now + remaining.min(LOGIN_MAX));
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if self.is_released {
            return;
        }

        // These calls do nothing if the connection has ended normally. Otherwise they drive the
        // state machine to its end. First, the socket is lost.
        self.machine.on_ended(Instant::now(), CloseCause::Lost);
        // If a call of `$connect` is in flight, the backend may have accepted the client.
        self.machine.on_verdict(Instant::now(), ConnectOutcome::Unknown { status: 500 });
        // No task is left to keep a suspended connection.
        self.machine.close(Instant::now(), CloseCause::Lost);

        while let Some(action) = self.machine.poll_action() {
            match action {
                Action::Retire { disconnect } => self.retire(disconnect),
                Action::Forget => self.forget(),
                // No task is left to perform the others.
                _ => (),
            }
        }
        // A fenced node ends a handshake with neither of these actions.
        self.report_discarded(None);
        self.end_locally();
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::time::Duration;

    use metrics::Gauge;
    use posthorn_api_gateway::proxies::Proxies;
    use posthorn_config::Config;
    use posthorn_consensus::Consensus;
    use posthorn_engine::entry_points::EngineLimits;
    use posthorn_engine::services::Services;
    use posthorn_fabric::{DevAuthority, Fabric, FabricSettings};
    use posthorn_integration::network::egress::EgressPolicy;
    use posthorn_stages::{ReloadState, Stages};
    use posthorn_telemetry::{Metrics, Registry};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_util::io::InspectReader;
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::transport::tcp::OverTcp;
    use crate::{Edge, Peer};

    impl<F> OverTcp for tokio_util::io::InspectReader<tokio::io::DuplexStream, F> {
        fn tcp(&self) -> Option<&tokio::net::TcpStream> {
            None
        }
    }

    const HANDSHAKE: &[u8] = b"GET /dev HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
        Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_connection_whose_task_panics_gets_a_disconnect_call() {
        let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let folder = tempfile::tempdir().unwrap();
        let config = config(folder.path(), &backend.local_addr().unwrap().to_string());
        let open = Arc::new(AtomicU64::new(0));
        let count_open = || f64::from_bits(open.load(Ordering::Relaxed));
        let mut metrics = Metrics::new(&mut Registry::default());
        metrics.edge.connections = Gauge::from_arc(open.clone());
        let (consensus, engine) = serve(&config, Arc::new(metrics)).await;

        let edge = Edge::new(&config.edge, None, engine.clone(), u64::MAX, None);
        let address = "127.0.0.1:1".parse().unwrap();
        let peer = Peer { address, local: address, is_secure: false, may_have_proxy_headers: true };
        let permits =
            edge.admission.acquire_permits(address.ip(), &Proxies::default()).ok().unwrap();
        let (mut client, stream) = tokio::io::duplex(1024);
        let panics = Arc::new(AtomicBool::new(false));
        let has_bug = panics.clone();
        let stream = InspectReader::new(stream, move |_: &[u8]| {
            assert!(!has_bug.load(Ordering::Relaxed), "simulated bug");
        });
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        tokio::spawn(edge.open_connection(stream, peer, deadline, TaskTracker::new(), permits));
        client.write_all(HANDSHAKE).await.unwrap();
        let mut response = [0; 12];
        client.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"HTTP/1.1 101");
        let entries = || consensus.replica().read(|directory| directory.len());
        assert_eq!((engine.connections(), entries(), count_open()), (1, 1, 1.0));

        panics.store(true, Ordering::Relaxed);
        client.write_all(b"x").await.unwrap();
        let call = tokio::time::timeout(TIMEOUT, backend.accept()).await;
        let (mut call, _) = call.expect("$disconnect is called").unwrap();
        let mut event = Vec::new();
        while !String::from_utf8_lossy(&event).contains(r#""eventType":"DISCONNECT""#) {
            assert!(call.read_buf(&mut event).await.unwrap() > 0, "not a $disconnect");
        }
        assert_eq!((engine.connections(), count_open()), (0, 0.0));
        assert_eq!(entries(), 1, "the entry stays until the backend has answered");
        call.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        let forgotten = async {
            while entries() > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let forgotten = tokio::time::timeout(TIMEOUT, forgotten).await;
        forgotten.expect("the entry is removed");
    }

    /// Starts a cluster of one node, without listeners.
    async fn serve(config: &Config, metrics: Arc<Metrics>) -> (Consensus, Arc<Engine>) {
        let name = config.cluster.name.clone();
        let authority = DevAuthority::new(&name).unwrap();
        let files =
            authority.write(&config.node.data_dir.join("certificates"), config.node.id).unwrap();
        let address = "127.0.0.1:0".parse().unwrap();
        let settings = FabricSettings::new(address, config.node.id, name, files);
        let fabric = Fabric::bind(settings, metrics.fabric.clone()).unwrap();
        let advertised = fabric.local_address().to_string().into();
        let load = posthorn_telemetry::load::Load::new(metrics.load.clone());
        let started = Consensus::start(
            &config.node,
            &config.cluster,
            advertised,
            fabric.clone(),
            load.clone(),
            metrics.clone(),
        );
        let started = started.await.unwrap();
        let consensus = started.consensus.clone();
        let reload_state = ReloadState::new(config.aws.clone(), EgressPolicy::default());
        let engine = Engine::new(
            Services::new(
                consensus.clone(),
                fabric.clone(),
                Stages::new(config, &reload_state, &metrics),
                load,
                metrics.clone(),
            ),
            &config.edge,
            EngineLimits {
                reply_bytes_max: 1024,
                hub_reply_bytes_max: 1024,
                disconnect_retry_max: TIMEOUT,
                standby_timeout: TIMEOUT,
                history_bytes_max: 0,
                key_bytes_max: 0,
                streams_max: 0,
            },
            config.drain.close_frame(),
        );
        fabric.serve(started.service.clone(), engine.peers.clone()).unwrap();
        // The tasks end with the test's runtime.
        let _fences = started.run(&TaskTracker::new(), &CancellationToken::new());
        tokio::spawn(engine.clone().call_disconnects());
        consensus.watch_ready().wait_for(|is_ready| *is_ready).await.unwrap();
        (consensus, engine)
    }

    fn config(folder: &Path, backend: &str) -> Config {
        let path = folder.join("node.yaml");
        let text = format!(
            "node: {{ id: 0, data_dir: data }}\n\
             cluster: {{ name: test, initial_voters: [{{ id: 0, address: 'a:1' }}] }}\n\
             fabric: {{ advertise: 'a:1', ca_file: a, cert_file: a, key_file: a }}\n\
             edge: {{ listen: '127.0.0.1:0' }}\n\
             api: {{ listen: '127.0.0.1:0' }}\n\
             apis:\n  chat:\n    route_selection_expression: $request.body.action\n    \
             routes: {{ $disconnect: {{ target: integrations/backend }} }}\n    \
             integrations:\n      backend:\n        integration_type: HTTP_EVENT\n        \
             integration_uri: 'http://{backend}/'\n    \
             stages: {{ dev: {{}} }}\n"
        );
        std::fs::write(&path, text).unwrap();
        Config::load(&path).unwrap()
    }
}
