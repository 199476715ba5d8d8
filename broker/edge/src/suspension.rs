//! Keeps a *suspended* connection: one whose client has lost its socket, but may reconnect and
//! *resume* it. The connection waits until the client does so, or until the reconnect timeout is
//! over. If this node shuts down, it hands the connection over to another node.
//!
//! A connection that has arrived in a *swap* also waits here. If a client resumes at a node that
//! does not own its connection, that node *relays* its bytes to the owner. A swap later moves the
//! connection to the relaying node. There, the connection waits until the relay has sent the old
//! owner's last bytes to the client, and offers the client's socket.

use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use posthorn_base::count_limit::CountPermit;
use posthorn_connection::Action;
use posthorn_engine::sessions::recovery::{RecoveryRequest, ReleasedConnection};
use posthorn_session::Session;
use posthorn_telemetry::GaugeGuard;
use posthorn_types::close::CloseCause;
use posthorn_types::message::websocket::MessageVolume;

use crate::guard::ConnectionGuard;
use crate::relay::SOCKET_HANDOVER_MAX;

/// How often a connection checks, after a swap, that the relayed socket still exists.
const RELAY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a node that shuts down waits for a client to resume, if callers need its confirmation.
const RESUME_WAIT_MAX: Duration = Duration::from_secs(5);

/// Everything that can happen to a suspended connection.
enum SuspensionEvent {
    /// The client has reconnected, and the task of its new socket asks for the connection.
    Reconnected(RecoveryRequest),
    CloseRequested(CloseCause),
    /// Backends have finished handling this many messages of the client.
    Handled(MessageVolume),
    TimedOut,
}

/// Keeps a connection without a socket until it is resumed, moves or ends. `stage_permit` counts
/// the connection towards the limit of its stage (its instance of an API).
pub(super) async fn wait(mut guard: ConnectionGuard, mut stage_permit: Option<CountPermit>) {
    // After a swap, the client still has its socket, so the connection need not be suspended.
    if let Some(request) = await_socket_after_swap(&guard).await {
        let Some(kept) = pass_to_new_socket(guard, &mut stage_permit, request) else { return };
        guard = kept;
    }

    let _suspended = GaugeGuard::new(&guard.engine.metrics().edge.suspended);
    guard.suspend();
    let mut hand_over_by = None;
    loop {
        while let Some(action) = guard.machine.poll_action() {
            match action {
                Action::Retire { disconnect } => guard.retire(disconnect),
                Action::Forget => guard.forget(),
                // Dropping the guard removes the connection.
                Action::Drop => return,
                // A connection without a socket has no other actions.
                _ => (),
            }
        }

        if guard.engine.is_leaving() {
            let now = Instant::now();
            let is_overdue = *hand_over_by.get_or_insert(now + RESUME_WAIT_MAX) <= now;
            let must_wait = guard.handle.with(|session, _| session.begin_departure_in_absence());
            if is_overdue || !must_wait {
                hand_over(&mut guard).await;
                continue;
            }
        }

        match next_event(&guard, hand_over_by).await {
            SuspensionEvent::Reconnected(request) => {
                let Some(kept) = pass_to_new_socket(guard, &mut stage_permit, request) else {
                    return;
                };
                guard = kept;
            }
            // This node is shutting down. The next iteration hands the connection over.
            SuspensionEvent::CloseRequested(CloseCause::Drained(_))
                if guard.engine.is_leaving() => {}
            // The cluster has evicted this node.
            SuspensionEvent::CloseRequested(CloseCause::Fenced) => {
                guard.machine.on_fenced(Instant::now());
            }
            SuspensionEvent::CloseRequested(cause) => guard.machine.close(Instant::now(), cause),
            SuspensionEvent::Handled(messages) => {
                guard.machine.on_handled(Instant::now(), messages);
            }
            SuspensionEvent::TimedOut => {
                // The reconnect timeout restarts at the last moment at which the cluster may have
                // kept the client from resuming.
                if let Some(from) = guard.engine.returning.absence_counts_from(&guard.handle) {
                    guard.machine.count_absence_from(from);
                }
                guard.handle_timeout(Instant::now());
            }
        }
    }
}

/// Passes the connection to the task that has requested it, and returns `None`. If that task has
/// stopped waiting because the client has left again, this returns a new guard for the connection.
fn pass_to_new_socket(
    guard: ConnectionGuard,
    stage_permit: &mut Option<CountPermit>,
    request: RecoveryRequest,
) -> Option<ConnectionGuard> {
    let engine = guard.engine.clone();
    let handle = guard.handle.clone();
    let released =
        ReleasedConnection { machine: guard.release(), stage_permit: stage_permit.take() };
    let kept = request.send(released).err()?;
    *stage_permit = kept.stage_permit;
    Some(ConnectionGuard::resumed(kept.machine, engine, handle))
}

/// Waits for the relayed socket after a swap, and returns its request for the connection. Returns
/// `None` if no socket is expected, the relay has ended, or the socket does not arrive within
/// `SOCKET_HANDOVER_MAX`.
///
/// A request to close the connection is not handled meanwhile, because the client must first get
/// the messages that precede the close.
async fn await_socket_after_swap(guard: &ConnectionGuard) -> Option<RecoveryRequest> {
    let ConnectionGuard { handle, engine, .. } = guard;
    let began = Instant::now();
    while handle.read(Session::awaits_socket) && began.elapsed() < SOCKET_HANDOVER_MAX {
        let request = std::future::poll_fn(|cx| {
            handle.attachment.waker.register(cx);
            handle.attachment.take_recovery_request().map_or(Poll::Pending, Poll::Ready)
        });
        let request = tokio::time::timeout(RELAY_CHECK_INTERVAL, request).await.ok();
        if request.is_some() || !engine.returning.is_relaying(handle.info.connection) {
            return request;
        }
    }
    None
}

async fn hand_over(guard: &mut ConnectionGuard) {
    if guard.engine.clients.hand_over(&guard.handle).await {
        guard.machine.close(Instant::now(), CloseCause::Moved);
    } else {
        give_up(guard);
    }
}

/// Ends a connection that no other node can take. If a final close (one after which the client may
/// not resume) was requested meanwhile, `$disconnect` gets that cause. Otherwise it gets the cause
/// of the suspension.
fn give_up(guard: &mut ConnectionGuard) {
    let requested = guard.handle.with(|session, _| session.take_close_request());
    if let Some(cause) = requested.filter(|cause| !cause.is_resumable()) {
        guard.machine.close(Instant::now(), cause);
    }
    guard.machine.end_absence();
}

/// Waits for the next event of a suspended connection, at most `until` a given time.
async fn next_event(guard: &ConnectionGuard, until: Option<Instant>) -> SuspensionEvent {
    let due = guard.machine.poll_timeout().unwrap_or_else(Instant::now);
    let due = until.map_or(due, |until| until.min(due));
    let mut timer = pin!(tokio::time::sleep_until(due.into()));
    std::future::poll_fn(|cx| {
        guard.handle.attachment.waker.register(cx);
        if let Some(request) = guard.handle.attachment.take_recovery_request() {
            return Poll::Ready(SuspensionEvent::Reconnected(request));
        }
        if let Some(handled) = guard.handle.with(|session, _| session.calls.take_handled()) {
            return Poll::Ready(SuspensionEvent::Handled(handled));
        }
        if let Poll::Ready(cause) = guard.poll_close_request(cx) {
            return Poll::Ready(SuspensionEvent::CloseRequested(cause));
        }
        timer.as_mut().poll(cx).map(|()| SuspensionEvent::TimedOut)
    })
    .await
}
