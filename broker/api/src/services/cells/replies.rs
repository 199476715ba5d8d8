//! The replies of this node on a stream of another cell.

use std::task::{Poll, ready};
use std::time::Instant;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use posthorn_proto::cluster::v1::{CellAnswer, CellAnswers};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

/// A message takes no further answer once it has this many bytes.
const BATCH_BYTES: usize = 64 * 1024;

pub(super) enum Reply {
    Answer(CellAnswer),
    /// Bytes arrive, so the link is at worst slow.
    Reading,
    Queued {
        sequence: u64,
    },
    Pong,
    Leaving,
    Stopped {
        first_unread: u64,
    },
    /// Ends the stream without the remaining answers.
    End,
}

pub(super) type Answers = BoxStream<'static, Result<CellAnswers, Status>>;

/// The room for the answer to one call.
pub(super) struct Slot {
    sequence: u64,
    permit: mpsc::OwnedPermit<Reply>,
    watched: Option<DropGuard>,
}

impl Slot {
    /// None if the stream has broken.
    pub(super) async fn reserve(replies: &mpsc::Sender<Reply>, sequence: u64) -> Option<Slot> {
        let permit = match replies.clone().try_reserve_owned() {
            Ok(permit) => permit,
            Err(error) => error.into_inner().reserve_owned().await.ok()?,
        };
        Some(Slot { sequence, permit, watched: None })
    }

    /// The answer cancels the token.
    pub(super) fn watch(&mut self) -> CancellationToken {
        let token = self.watched.take().map(DropGuard::disarm).unwrap_or_default();
        self.watched = Some(token.clone().drop_guard());
        token
    }

    pub(super) fn answer(self, answer: CellAnswer) {
        self.permit.send(Reply::Answer(CellAnswer { sequence: self.sequence, ..answer }));
    }
}

/// Puts the replies that are there into one message.
pub(super) fn in_batches(mut replied: mpsc::Receiver<Reply>, accepted_at: Instant) -> Answers {
    let mut has_ended = false;
    let batches = stream::poll_fn(move |context| {
        if has_ended {
            return Poll::Ready(None);
        }
        let mut next = ready!(replied.poll_recv(context));
        let clock_us = accepted_at.elapsed().as_micros() as u64;
        let mut batch = next.as_ref().map(|_| CellAnswers { clock_us, ..CellAnswers::default() });
        let mut bytes = 0;
        while let Some((reply, batch)) = next.zip(batch.as_mut()) {
            match reply {
                Reply::Answer(answer) => {
                    bytes += prost::Message::encoded_len(&answer);
                    batch.answers.push(answer);
                }
                Reply::Reading => (),
                Reply::Queued { sequence } => batch.queued.push(sequence),
                Reply::Pong => batch.pong = true,
                Reply::Leaving => batch.is_leaving = true,
                Reply::Stopped { first_unread } => batch.first_unread = Some(first_unread),
                Reply::End => has_ended = true,
            }
            next = (bytes < BATCH_BYTES).then(|| replied.try_recv().ok()).flatten();
        }
        Poll::Ready(batch.map(Ok))
    });
    batches.boxed()
}
