//! Lets a node publish without asking the leader: a *lease* says that it knows the nodes of every topic.
//!
//! * A busy publisher asks all runs for a lease, and then synchronizes its replica. It repeats this while it stays busy.
//! * A run acknowledges a join only when each holder has been told of the topic, or its lease has ended.
//! * A new run does not know the holders. So it takes all runs for holders, for as long as a lease lasts.
//!
//! Without a lease, each publish waits for a synchronization. That is so in a large cluster, where the requests for leases would
//! grow with the square of the nodes, and each join would wait for the slowest of them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::cluster::homes::VERSION;
use crate::cluster::liveness::BootTime;
use crate::cluster::pacing::ASKED_RUNS_MAX;
use crate::cluster::update_batcher::ChangeNumber;
use crate::delivery::Delivery;
use crate::delivery::host::{BoxThen, Host, Known, Then};
use crate::delivery::question::{Question, Topics, is_done};
use crate::delivery::tally::Tally;
use crate::ids::NodeRun;
use crate::message::topic::TopicId;

/// By the holder's clock, from its request.
const HELD: Duration = Duration::from_millis(400);
/// By the other runs' clocks, which may be faster. Joins wait at most this long for a holder that has died.
const GRANTED: Duration = Duration::from_millis(680);
/// Fewer publishes within a lease cost less than asking for one. Larger clusters need as many as they have nodes.
const PUBLISHES_MIN: usize = 3;

#[derive(Default)]
pub(super) struct Leases {
    own: Mutex<Own>,
    granted: Mutex<Granted>,
}

#[derive(Default)]
struct Own {
    ends_at: Option<BootTime>,
    asked_at: Option<BootTime>,
    /// Set while a lease is asked for. False once it cannot be used.
    renewal: Option<bool>,
    /// Since when publishes have been counted, and their number.
    demand: Option<(BootTime, usize)>,
    /// The announcements of runs, with the number of synchronizations that had begun by then.
    announced: BTreeMap<TopicId, (BTreeSet<NodeRun>, u64)>,
    synchronizations: u64,
}

#[derive(Default)]
struct Granted {
    run: Option<NodeRun>,
    /// With the ends of their leases.
    holders: BTreeMap<NodeRun, BootTime>,
    /// All changes of `run` up to this one are committed.
    committed: ChangeNumber,
    /// Set during an announcement, with the callers that share the next one.
    next: Option<Vec<BoxThen<()>>>,
}

impl<H: Host> Delivery<H> {
    // ---- at a publisher ----

    /// Whether [`Delivery::runs_with`] is complete now. `publishes` is the number of those that need it.
    pub(super) fn knows_topics(self: &Arc<Self>, publishes: usize) -> bool {
        let (now, mut own) = (self.host.boot_time(), self.leases.own.lock());
        let is_held = own.ends_at.is_some_and(|end| now < end);
        let (since, count) =
            own.demand.filter(|(since, _)| now < *since + HELD).unwrap_or((now, 0));
        own.demand = Some((since, count + publishes));
        let is_wanted = || {
            self.host.directory(|directory| {
                let needed = directory.current_runs().count().max(PUBLISHES_MIN);
                directory.version() >= VERSION
                    && count + publishes >= needed
                    && needed <= ASKED_RUNS_MAX
            })
        };
        if own.renewal.is_none()
            && own.asked_at.is_none_or(|at| now >= at + HELD / 2)
            && is_wanted()
        {
            (own.renewal, own.asked_at, own.demand) = (Some(true), Some(now), None);
            drop(own);
            self.renew_lease(now);
        }
        is_held
    }

    /// The runs that may have members of a topic.
    pub(super) fn runs_with(&self, topic: TopicId) -> BTreeSet<NodeRun> {
        // First, because they are dropped once the replica has them.
        let announced = self.leases.own.lock().announced.get(&topic).map(|(runs, _)| runs.clone());
        let mut runs = self.early_joins.runs_with(&*self.host, topic);
        runs.extend(announced.unwrap_or_default());
        runs.extend(self.members.run_of(topic));
        self.host.directory(|directory| {
            runs.retain(|run| directory.is_current(*run));
            runs.extend(directory.runs_with(topic).map(|(run, _)| run));
        });
        runs
    }

    fn renew_lease(self: &Arc<Self>, asked_at: BootTime) {
        let (delivery, asked) = (self.clone(), self.other_runs());
        let runs = asked.clone();
        let granted = Tally::new(true, move |is_granted| {
            let mut own = delivery.leases.own.lock();
            if !is_granted {
                return own.renewal = None;
            }
            own.synchronizations += 1;
            let begun = own.synchronizations;
            drop(own);
            delivery.host.clone().synchronize(None, move |known| {
                let is_whole =
                    known == Known::Everything && delivery.other_runs().is_subset(&asked);
                let mut own = delivery.leases.own.lock();
                if own.renewal.take() == Some(true) && is_whole {
                    own.ends_at = Some(asked_at + HELD);
                    own.announced.retain(|_, (_, before)| *before >= begun);
                }
            });
        });
        for run in runs {
            let granted = granted.split();
            self.ask((run, 0), Question::Lease(()), HELD, move |reply| {
                granted.add(|all| *all &= is_done(&reply));
            });
        }
        granted.finish();
    }

    pub(super) fn on_announced(&self, from: NodeRun, topics: &[u64]) {
        let (is_known, own) = (self.is_current(from), &mut *self.leases.own.lock());
        if !is_known {
            // Nothing can be sent to it yet.
            (own.ends_at, own.renewal) = (None, own.renewal.map(|_| false));
        } else if own.ends_at.is_some() || own.renewal.is_some() {
            for topic in topics {
                let (runs, before) = own.announced.entry(TopicId(*topic)).or_default();
                runs.insert(from);
                *before = own.synchronizations;
            }
        }
    }

    // ---- at a node with members ----

    pub(super) fn grant_lease(&self, holder: NodeRun) {
        self.leases.granted.lock().holders.insert(holder, self.host.boot_time() + GRANTED);
    }

    /// Call this when a change is committed. Continues once every later publish knows of the topics that were added up to it.
    pub fn announce(self: &Arc<Self>, run: NodeRun, change: ChangeNumber, then: impl Then<()>) {
        self.note_run();
        let mut granted = self.leases.granted.lock();
        if granted.run == Some(run) {
            granted.committed = granted.committed.max(change);
        }
        let is_idle = granted.next.is_none();
        granted.next.get_or_insert_default().push(Box::new(then));
        drop(granted);
        if is_idle {
            self.announce_next();
        }
    }

    fn announce_next(self: &Arc<Self>) {
        loop {
            let (now, mut granted) = (self.host.boot_time(), self.leases.granted.lock());
            granted.next.take_if(|callers| callers.is_empty());
            let Some(callers) = granted.next.as_mut().map(mem::take) else { return };
            granted.holders.retain(|_, end| now < *end);
            let (holders, ids) =
                (granted.holders.clone(), self.members.take_added(granted.run, granted.committed));
            drop(granted);
            if holders.is_empty() || ids.is_empty() {
                callers.into_iter().for_each(|then| then(()));
                continue;
            }
            let delivery = self.clone();
            let told = Tally::new((), move |()| {
                callers.into_iter().for_each(|then| then(()));
                delivery.announce_next();
            });
            for (holder, end) in holders {
                let (delivery, told) = (self.clone(), told.split());
                let question = Question::Announce(Topics { ids: ids.clone() });
                self.ask((holder, 0), question, end.0 - now.0, move |reply| {
                    match is_done(&reply) {
                        true => told.finish(),
                        false => delivery.outlast(end, told),
                    }
                });
            }
            return told.finish();
        }
    }

    fn outlast(self: Arc<Self>, end: BootTime, told: Tally<()>) {
        match end.0.saturating_sub(self.host.boot_time().0) {
            Duration::ZERO => told.finish(),
            left => self.host.clone().after(left, move || self.outlast(end, told)),
        }
    }

    fn note_run(&self) {
        let (run, mut granted) = (self.host.standing().run, self.leases.granted.lock());
        if run.is_some() && granted.run != run {
            (granted.run, granted.committed) = (run, 0);
            if self.host.directory(|directory| directory.version() >= VERSION) {
                let end = self.host.boot_time() + GRANTED;
                granted.holders.extend(self.other_runs().into_iter().map(|run| (run, end)));
            }
        }
    }

    pub(super) fn review_leases(&self) {
        self.note_run();
        let (now, mut own) = (self.host.boot_time(), self.leases.own.lock());
        if own.renewal.is_none() && own.ends_at.is_none_or(|end| now >= end) {
            (own.ends_at, own.announced) = (None, BTreeMap::new());
        }
    }
}

impl Leases {
    /// As far as announcements have shown.
    pub(super) fn is_committed(&self, run: NodeRun, change: ChangeNumber) -> bool {
        let granted = self.granted.lock();
        granted.run == Some(run) && change <= granted.committed
    }

    pub(super) fn len(&self) -> usize {
        self.own.lock().announced.len() + usize::from(self.granted.lock().next.is_some())
    }
}
