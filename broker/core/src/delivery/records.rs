//! Sends the records of this node's sessions to their standbys: in order, and many at once if there are many.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::delivery::Delivery;
use crate::delivery::handle::Handle;
use crate::delivery::host::Host;
use crate::ids::{ConnectionId, NodeRun};
use crate::session::StandbyEvent;
use crate::session::effects::ToStandby;
use crate::session::record::{Numbered, Record, Refused};
use crate::session::unanswered::RequestState;

/// Maximum time for a node to do what takes a change of the directory.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits for the records that are sent at once.
const RECORDS_MAX: usize = 512;
const BYTES_MAX: usize = 128 * 1024;

/// By owner and standby, while they are being sent. The limits for unacknowledged messages bound them.
pub(super) struct Records<H: Host>(Mutex<BTreeMap<Link, VecDeque<Queued<H>>>>);

type Link = (NodeRun, NodeRun);
type Queued<H> = (Arc<Handle<H>>, Numbered);
/// The last record of each connection among those that are sent at once.
type Sent<H> = BTreeMap<ConnectionId, (Arc<Handle<H>>, u64)>;

impl<H: Host> Default for Records<H> {
    fn default() -> Records<H> {
        Records(Mutex::default())
    }
}

impl<H: Host> Delivery<H> {
    /// Call this while the session is locked.
    pub(super) fn queue_records(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        records: impl IntoIterator<Item = ToStandby>,
    ) {
        let mut queues = self.records.0.lock();
        for ToStandby { standby, number, record } in records {
            let (link, connection) = ((handle.owner, standby), handle.info.connection);
            let queue = queues.entry(link).or_insert_with(|| {
                let delivery = self.clone();
                self.host.after(Duration::ZERO, move || delivery.send_records(link));
                VecDeque::new()
            });
            queue.push_back((handle.clone(), Numbered { connection, number, record }));
        }
    }

    /// Only one call for a link runs at a time.
    fn send_records(self: &Arc<Self>, link @ (owner, standby): Link) {
        while let Some(frame) = self.records.take(link) {
            let is_awaited = frame.iter().any(|(_, numbered)| numbered.record.is_awaited());
            let timeout = if is_awaited { CHANGE_TIMEOUT } else { self.settings.standby_timeout };
            let (mut sent, mut records) = (Sent::new(), Vec::with_capacity(frame.len()));
            for (handle, numbered) in frame {
                sent.insert(numbered.connection, (handle, numbered.number));
                records.push(numbered);
            }
            let standing = self.host.standing();
            // The connections of a run that is over continue at their standbys.
            if standing.run.or(standing.left) != Some(owner) || !self.is_current(standby) {
                self.on_answer(standby, sent, None);
                continue;
            }
            let delivery = self.clone();
            let then = move |refused: Option<Refused>| {
                if refused.is_none() {
                    delivery.standbys.on_silent(standby, delivery.host.now());
                }
                delivery.on_answer(standby, sent, refused.as_ref());
            };
            self.host.send_records(owner, (standby, 0), records, timeout, then);
        }
    }

    /// `refused` is absent if the standby did not answer.
    fn on_answer(&self, standby: NodeRun, sent: Sent<H>, refused: Option<&Refused>) {
        for (connection, (handle, last)) in sent {
            let own = refused.map(|refused| refused.iter().find(|(id, _)| *id == connection));
            let result = match own {
                Some(None) => Ok(()),
                Some(Some((_, first))) => Err(Some(*first)),
                None => Err(None),
            };
            let event = StandbyEvent::Answered { standby, last, result };
            handle.with(|session, out| session.on_standby(event, out));
        }
    }
}

impl<H: Host> Records<H> {
    pub(super) fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// The next records to send together. After `None`, the next record starts another sender.
    fn take(&self, link: Link) -> Option<Vec<Queued<H>>> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(&link)?;
        let (mut taken, mut bytes, mut last) = (Vec::new(), 0, None);
        while let Some(next) =
            queue.pop_front_if(|(_, next)| taken.is_empty() || !next.record.is_awaited())
        {
            if let Record::Message(message) = &next.1.record {
                // A payload that follows itself is sent once.
                let payload = Some(message.frame.message().payload.as_ptr_range());
                if std::mem::replace(&mut last, payload.clone()) != payload {
                    bytes += message.frame.bytes();
                }
            }
            if let Record::Request(request, state) = &next.1.record {
                bytes += request.bytes();
                if let RequestState::Kept(answer) = state {
                    bytes += answer.payload.len();
                }
            }
            let is_alone = next.1.record.is_awaited();
            taken.push(next);
            if is_alone || taken.len() >= RECORDS_MAX || bytes >= BYTES_MAX {
                break;
            }
        }
        if taken.is_empty() {
            queues.remove(&link);
        }
        Some(taken).filter(|taken| !taken.is_empty())
    }
}
