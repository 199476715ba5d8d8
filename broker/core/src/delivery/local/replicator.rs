//! Sends the records of this node's sessions to their standbys: in order, and many at once if there are many.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use posthorn_cluster::update_batcher;
use posthorn_session::StandbyEvent;
use posthorn_session::effects::ToStandby;
use posthorn_session::protection::Change;
use posthorn_session::record::{Numbered, Record, Refused};
use posthorn_session::unanswered::RequestState;
use posthorn_types::ids::{ConnectionId, NodeRun};

use crate::delivery::host::Host;
use crate::delivery::local::handle::Handle;
use crate::delivery::peers::Peers;
use crate::delivery::peers::request::{PeerReply, PeerRequest};
use crate::delivery::settings::CHANGE_TIMEOUT;

/// How long a standby that did not answer is avoided.
const AVOIDED: Duration = Duration::from_secs(10);
/// Limits for the records that are sent at once.
const RECORDS_MAX: usize = 512;
const BYTES_MAX: usize = 128 * 1024;

/// Sessions call it while they are locked, which keeps their records in order.
pub(crate) struct Replicator<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    /// Maximum time for a standby to confirm a message.
    timeout: Duration,
    /// Only links that are sending. The limits for unacknowledged messages bound the queues.
    queues: Mutex<BTreeMap<Link, VecDeque<Queued<H>>>>,
    silent: Mutex<SilentStandbys>,
}

/// When each standby last failed to answer.
#[derive(Default)]
pub(crate) struct SilentStandbys(BTreeMap<NodeRun, Instant>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    owner: NodeRun,
    standby: NodeRun,
}

type Queued<H> = (Arc<Handle<H>>, Numbered);
/// The last record of each connection among those that are sent at once.
type Sent<H> = BTreeMap<ConnectionId, (Arc<Handle<H>>, u64)>;

impl<H: Host> Replicator<H> {
    pub(crate) fn new(host: &Arc<H>, peers: &Arc<Peers<H>>, timeout: Duration) -> Arc<Self> {
        Arc::new(Replicator {
            host: host.clone(),
            peers: peers.clone(),
            timeout,
            queues: Mutex::default(),
            silent: Mutex::default(),
        })
    }

    /// Call this while the session is locked.
    pub(super) fn queue(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        records: impl IntoIterator<Item = ToStandby>,
    ) {
        let mut queues = self.queues.lock();
        for ToStandby { standby, number, record } in records {
            let (link, connection) =
                (Link { owner: handle.owner, standby }, handle.info.connection);
            let queue = queues.entry(link).or_insert_with(|| {
                let this = self.clone();
                self.host.after(Duration::ZERO, move || this.send_records(link));
                VecDeque::new()
            });
            queue.push_back((handle.clone(), Numbered { connection, number, record }));
        }
    }

    /// Only one call for a link runs at a time.
    fn send_records(self: &Arc<Self>, link @ Link { owner, standby }: Link) {
        while let Some(frame) = self.take(link) {
            let is_awaited = frame.iter().any(|(_, numbered)| numbered.record.is_awaited());
            let timeout = if is_awaited { CHANGE_TIMEOUT } else { self.timeout };
            let (mut sent, mut records) = (Sent::new(), Vec::with_capacity(frame.len()));
            for (handle, numbered) in frame {
                sent.insert(numbered.connection, (handle, numbered.number));
                records.push(numbered);
            }
            let lease = self.host.lease_status();
            // The connections of a run that is over continue at their standbys.
            if lease.run.or(lease.left) != Some(owner) || !self.peers.is_current(standby) {
                self.on_answer(standby, sent, None);
                continue;
            }
            let this = self.clone();
            let then = move |reply| {
                let refused = match reply {
                    Ok(PeerReply::Records(refused)) => Some(refused),
                    _ => None,
                };
                if refused.is_none() {
                    this.silent.lock().insert(standby, this.host.now());
                }
                this.on_answer(standby, sent, refused.as_ref());
            };
            self.host.send(standby, 0, PeerRequest::Records(owner, records), timeout, then);
        }
    }

    /// `refused` is absent if the standby did not answer.
    fn on_answer(&self, standby: NodeRun, sent: Sent<H>, refused: Option<&Refused>) {
        for (connection, (handle, last)) in sent {
            let refusal = refused.map(|refused| refused.iter().find(|(id, _)| *id == connection));
            let result = match refusal {
                Some(None) => Ok(()),
                Some(Some((_, first))) => Err(Some(*first)),
                None => Err(None),
            };
            let event = StandbyEvent::Answered { standby, last, result };
            handle.with(|session, out| session.on_standby(event, out));
        }
    }

    pub(crate) fn silent_standbys(&self) -> MutexGuard<'_, SilentStandbys> {
        self.silent.lock()
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.lock().len()
    }

    /// The next records to send together. After `None`, the next record starts another sender.
    fn take(&self, link: Link) -> Option<Vec<Queued<H>>> {
        let mut queues = self.queues.lock();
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

impl SilentStandbys {
    pub(crate) fn insert(&mut self, standby: NodeRun, now: Instant) {
        self.0.insert(standby, now);
    }

    /// Whether other runs should get new copies first.
    pub(crate) fn avoids(&self, run: NodeRun, now: Instant) -> bool {
        self.0.get(&run).is_some_and(|at| now < *at + AVOIDED)
    }

    pub(crate) fn retain(&mut self, current: &BTreeSet<NodeRun>) {
        self.0.retain(|run, _| current.contains(run));
    }
}

/// Changes the directory as a session asks. Call this while it is locked.
pub(super) fn change_standby<H: Host>(handle: &Arc<Handle<H>>, change: Change) {
    let standby = match change {
        Change::Name(standby) => Some(standby),
        Change::Remove => None,
    };
    let (id, run) = (handle.info.connection, handle.owner);
    let (host, handle) = (handle.host(), handle.clone());
    let number = host.change(run, update_batcher::Change::Standby(id, standby));

    host.when_committed(run, number, move |is_committed| {
        let reported = handle.clone();
        let report = move |event| reported.with(|session, out| session.on_standby(event, out));
        let report_owner =
            |is_own| if is_own { StandbyEvent::Removed } else { StandbyEvent::Moved };
        match (standby, is_committed) {
            (Some(standby), true) => report(StandbyEvent::Named(standby)),
            // The run is over, so the connection is about to be closed.
            (Some(_), false) => (),
            (None, true) => {
                handle.when_owned(Box::new(move |is_own| report(report_owner(is_own))));
            }
            (None, false) => report(StandbyEvent::Moved),
        }
    });
}
