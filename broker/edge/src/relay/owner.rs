//! The owner's side of a *relay*. A client has resumed its connection at another node, which
//! forwards the client's bytes to this node, the connection's owner.
//!
//! This file serves that client, and hands its connection over to the relaying node, which saves
//! the extra hop. This handover is called a *swap*. It waits for a *quiet* moment, in which the
//! socket is between two messages in both directions.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use posthorn_engine::entry_points::hub_clients::Swap;
use posthorn_fabric::PeerStream;
use posthorn_proto::cluster::v1::SocketState;
use posthorn_types::backoff::Backoff;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::permits::Permits;
use crate::relay::{MOVED, SOCKET_HANDOVER_MAX, STATE_BYTES_MAX};
use crate::suspension;
use crate::task::ConnectionTask;
use crate::transport::websocket::WebSocket;

/// How long a swap waits for a quiet moment. Only a limited number of swaps are prepared at once,
/// so other connections may be waiting meanwhile.
const QUIET_WAIT_MAX: Duration = Duration::from_millis(500);
/// The pauses before a swap is retried.
const BACKOFF: Backoff = Backoff::from_millis(500, 16_000);

/// The task of a connection whose socket is a stream from the relaying node.
type RelayedTask = ConnectionTask<WebSocket<PeerStream>>;

/// How the owner has stopped serving a relayed client.
enum RelayEnd {
    /// The relaying node has taken the connection.
    Moved,
    /// The client has lost its socket, and may resume.
    Suspended,
    Closed,
}

/// Serves a relayed client until its connection moves or ends. If the client loses its socket, this
/// also waits for it to resume.
pub(crate) async fn serve(mut task: RelayedTask, permits: Permits) {
    match serve_until_swapped(&mut task).await {
        RelayEnd::Moved => {
            // The connection no longer counts towards this node's limits.
            drop(permits);
            let _ = timeout(SOCKET_HANDOVER_MAX, hand_over_socket(task.into_socket())).await;
        }
        RelayEnd::Suspended => {
            let waiting = suspension::wait(task.into_guard(), permits.stage);
            Box::pin(waiting).await;
        }
        RelayEnd::Closed => Box::pin(task.finish()).await,
    }
}

/// Runs the connection's task, and meanwhile tries again and again to swap.
async fn serve_until_swapped(task: &mut RelayedTask) -> RelayEnd {
    let engine = task.guard().engine.clone();
    let handle = task.guard().handle.clone();
    let mut pause = Duration::ZERO;
    let mut retries = 0;
    loop {
        let prepared = async {
            sleep(pause).await;
            engine.clients.prepare_swap(&handle).await
        };
        let swap = tokio::select! {
            biased;
            may_resume = poll_fn(|cx| task.poll_end(cx)) => return RelayEnd::from_may_resume(may_resume),
            swap = prepared => swap,
        };

        match timeout(QUIET_WAIT_MAX, begin_when_quiet(task, swap)).await {
            Ok(Ok(swap_result)) => {
                let has_moved = swap_result.await == Ok(true);
                if has_moved {
                    return RelayEnd::Moved;
                }
            }
            Ok(Err(end)) => return end,
            // There was no quiet moment in time.
            Err(_) => (),
        }
        pause = BACKOFF.pause(retries);
        retries += 1;
    }
}

/// Runs the task until a quiet moment, and then begins the swap. Returns a receiver for whether the
/// connection has moved. The task must not be polled until that is known.
///
/// Fails if the socket ends first.
async fn begin_when_quiet(
    task: &mut RelayedTask,
    swap: Swap,
) -> Result<oneshot::Receiver<bool>, RelayEnd> {
    let mut pending_swap = Some(swap);
    let begin = poll_fn(|cx| {
        if let Poll::Ready(may_resume) = task.poll_end(cx) {
            return Poll::Ready(Err(RelayEnd::from_may_resume(may_resume)));
        }

        let is_quiet = task.movable_socket().is_some_and(WebSocket::is_between_messages);
        let can_move = is_quiet
            // A move would interrupt a *tail*, which shows the connection's events to an operator.
            && !task.guard().handle.attachment.tails.is_on()
            && task.guard().engine.clients.is_movable(&task.guard().handle);
        let Some(swap) = pending_swap.take_if(|_| can_move) else { return Poll::Pending };

        let (sender, swap_result) = oneshot::channel();
        // `begin` gives the swap back if it cannot begin yet.
        pending_swap = swap.begin(Box::new(|has_moved| _ = sender.send(has_moved)));
        if pending_swap.is_some() { Poll::Pending } else { Poll::Ready(Ok(swap_result)) }
    });
    begin.await
}

/// Notifies the relaying node that the connection has moved. Then sends it the socket's state, with
/// the client's bytes that this node has not read.
async fn hand_over_socket(socket: WebSocket<PeerStream>) -> std::io::Result<()> {
    let (mut relay, compression) = socket.into_parts();
    relay.write_u8(MOVED).await?;
    // The relaying node passes on the client's bytes until it ends its side of the stream.
    let mut unread = Vec::new();
    (&mut relay).take(STATE_BYTES_MAX.into()).read_to_end(&mut unread).await?;
    let state =
        SocketState { unread: unread.into(), compression: compression.state() }.encode_to_vec();
    relay.write_u32(state.len() as u32).await?;
    relay.write_all(&state).await
}

impl RelayEnd {
    fn from_may_resume(may_resume: bool) -> RelayEnd {
        if may_resume { RelayEnd::Suspended } else { RelayEnd::Closed }
    }
}
