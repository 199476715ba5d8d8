//! Copies the entries that a history lacks in one cell from the same history in another. This is
//! called a *catch-up*.
//!
//! A *history* stores the recent messages of a topic, as *entries*. Several *cells* (linked
//! clusters) can each store the same history, and forward new entries to each other. A cell misses
//! entries if that fails, for example while the *link* between the cells is down.
//!
//! Any node can run a catch-up, in both directions. It carries messages between the two
//! *primaries*, which are the nodes that store the history in the *source* cell and in the *target*
//! cell:
//!
//! ```text
//! target ── its holdings ──> source ── a page ──> target ── its holdings ──> source ── …
//! ```
//!
//! The target's *holdings* name the newest entry that it has from each cell. The source responds
//! with a *page* of the entries that follow. A *step* moves one page. A *round* is a series of
//! steps that ends when the target has all that the source had at the round's beginning. The two
//! primaries make all decisions, in `partitions/origins`. So a catch-up may fail at any step, or
//! run twice.
//!
//! A primary *pushes* entries whose arrival another cell has not confirmed. A node *pulls* the
//! entries of other cells before it ends or deletes a history, or removes or closes a reader. A
//! catch-up also copies the entries of third cells that lie between the missing ones. Entries that
//! the source no longer has become a *gap entry*, which readers get as the notice `reset`.
//!
//! All catch-ups on one link share a *window*, which limits the bytes of their pages in flight.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_session::histories::page::PAGE_BYTES_MAX;
use posthorn_types::ids::CellId;
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::topic::Topic;
use posthorn_types::sync::Mutex;
use prost::Message as _;

use crate::cells::calls::Cells;
use crate::cells::calls::links::{CellCall, CellRequest, StageCall};
use crate::cells::calls::outcome::{CellFailure, CellOutcome, NOT_KEPT, RequiredCells, is_lasting};
use crate::histories::client::primaries::{Primaries, READ_RETRY_TIME_MAX};
use crate::host::{BoxThen, Host, Then};
use crate::peers::request::BroadcastOutcome;
use crate::peers::rpc::{Call, EntryId, Exchange, Extent, Holdings, Reply, Verdict};
use crate::tally::{TakeOnce, Tally};

/// No background catch-up begins on a link that already has this many catch-ups. The primary then
/// asks again later.
const BACKGROUND_MAX: usize = 4096;
/// The size of a round's first page. Most catch-ups have little or nothing to do, so pages begin
/// small.
const PAGE_BYTES_MIN: usize = 1024;
/// Each page of a round may be this many times as large as the previous one.
const PAGE_GROWTH_FACTOR: usize = 16;
/// The smallest size of a link's window.
const WINDOW_MIN: usize = 64 * 1024;
const WINDOW_MAX: usize = 4 * 1024 * 1024;
/// The window shrinks if a step takes longer than this, or if the link is full. So catch-ups do not
/// delay the link's other calls.
const QUICK_STEP_MAX: Duration = Duration::from_secs(1);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const OUTCOME_UNKNOWN: CellFailure = CellFailure::Failed(DeliverError::Unknown);

/// Runs this node's catch-ups, and responds to the messages of other cells' catch-ups.
pub struct CatchUp<H: Host> {
    host: Arc<H>,
    cells: Arc<Cells<H>>,
    primaries: Arc<Primaries<H>>,
    /// The catch-ups on each link. There is one link for each pair of another cell and an API ID.
    links: Mutex<BTreeMap<(CellId, Arc<str>), LinkCatchUps>>,
}

/// The catch-ups on one link, which share its window.
#[derive(Default)]
struct LinkCatchUps {
    /// The catch-ups in progress, each with the callers that wait for its next round.
    jobs: BTreeMap<CatchUpJob, Vec<RoundWaiter>>,
    /// The rounds that no caller waits for, queued until the window has capacity. They take turns.
    background: BTreeMap<CatchUpJob, CatchUpRound>,
    /// The rounds that a caller waits for, queued until the window has capacity. They go first.
    urgent: VecDeque<CatchUpRound>,
    /// The job in `background` that has had the last turn.
    last_turn: Option<CatchUpJob>,
    /// The bytes by which the window exceeds its minimum.
    window_growth: usize,
    /// The part of the window that the running steps use.
    window_used: usize,
}

/// Identifies a catch-up: the other cell, the history and the direction.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CatchUpJob {
    cell: CellId,
    topic: Topic,
    source: CellSide,
}

/// One of the two cells of a catch-up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CellSide {
    Local,
    Remote,
}

/// The progress of one round of a catch-up.
struct CatchUpRound {
    job: CatchUpJob,
    /// The callers that get the outcome of this round.
    waiters: Vec<RoundWaiter>,
    /// The target's holdings. `None` until the target has responded.
    holdings: Option<Holdings>,
    /// The offset of the source's newest entry when it made the first page. The round ends once a
    /// page reaches this offset. `None` until the target has stored the first page.
    goal: Option<u64>,
    /// The size of the next page, which is also the step's part of the window.
    page_bytes: usize,
}

/// A caller that waits for a round. The timer of its deadline may take it first.
type RoundWaiter = TakeOnce<BoxThen<CatchUpOutcome>>;
/// Whether a round has copied everything, or why not.
type CatchUpOutcome = Result<(), CellFailure>;
/// A primary's response to one message of a catch-up. Both requests and responses are an
/// `Exchange`.
type ExchangeOutcome = Result<Exchange, CellFailure>;

impl<H: Host> CatchUp<H> {
    pub(super) fn new(
        host: &Arc<H>,
        cells: &Arc<Cells<H>>,
        primaries: &Arc<Primaries<H>>,
    ) -> Arc<Self> {
        Arc::new(CatchUp {
            host: host.clone(),
            cells: cells.clone(),
            primaries: primaries.clone(),
            links: Mutex::default(),
        })
    }

    /// Passes one message of another cell's catch-up to the primary in this cell, and calls `then`
    /// with the response.
    pub fn on_exchange(
        &self,
        topic: Topic,
        encoded: Bytes,
        deadline: Instant,
        then: impl Then<BroadcastOutcome>,
    ) {
        let Ok(exchange) = Exchange::decode(encoded) else {
            then(Err(DeliverError::Unknown));
            return;
        };
        self.exchange_locally(topic, exchange, deadline, |response| {
            then(
                response.map(|exchange| Reached::from_replication(exchange.encode_to_vec().into())),
            );
        });
    }

    /// Fetches all messages that other cells have accepted so far. Calls `then` with the cells for
    /// which that has failed, because they are unreachable or too slow for the deadline.
    pub(crate) fn pull(
        self: &Arc<Self>,
        topic: &Topic,
        deadline: Instant,
        then: impl Then<Vec<CellId>>,
    ) {
        if !self.cells.spans(topic) {
            // The topic's history is in this cell only.
            then(Vec::new());
            return;
        }

        let unreachable = Tally::new(Vec::new(), then);
        for cell in self.cells.linked() {
            let unreachable = unreachable.split();
            let then = move |outcome: CatchUpOutcome| {
                // A cell that keeps no history for the topic has nothing to fetch.
                if outcome.is_err_and(|failure| failure != NOT_KEPT) {
                    unreachable.add(|cells| cells.push(cell));
                } else {
                    unreachable.finish();
                }
            };
            let job = CatchUpJob { cell, topic: topic.clone(), source: CellSide::Remote };
            self.wait_for(&job, deadline, Box::new(then));
        }
        unreachable.finish();
    }

    /// Sends a cell all messages that this one has stored so far.
    pub(crate) fn push(
        self: &Arc<Self>,
        cell: CellId,
        topic: Topic,
        deadline: Instant,
        then: impl Then<CatchUpOutcome>,
    ) {
        self.wait_for(
            &CatchUpJob { cell, topic, source: CellSide::Local },
            deadline,
            Box::new(then),
        );
    }

    /// Like [`CatchUp::push`], but without a caller that waits. Does nothing if that catch-up is in
    /// progress, or if the link has too many.
    pub(crate) fn push_in_background(self: &Arc<Self>, cell: CellId, topic: Topic) {
        let job = CatchUpJob { cell, topic, source: CellSide::Local };
        self.with_link(&job, |link| {
            if link.jobs.len() < BACKGROUND_MAX && !link.jobs.contains_key(&job) {
                link.begin(&job);
            }
        });
    }

    /// Notifies the local history that a cell has this entry, and so all earlier ones. The
    /// notification is not repeated. If it fails, a later catch-up learns the same from that cell's
    /// holdings.
    pub(crate) fn confirm(&self, cell: CellId, topic: Topic, id: EntryId) {
        let holdings = Holdings { cell: cell.number(), newest: vec![id], ..Holdings::default() };
        let exchange = Exchange { holdings: Some(holdings), ..Exchange::default() };
        self.exchange_locally(topic, exchange, self.host.now(), drop);
    }

    /// The number of links with a catch-up in progress.
    pub(super) fn len(&self) -> usize {
        self.links.lock().len()
    }

    /// Waits for a round of this job, and calls `then` with its outcome. Fails at the deadline.
    ///
    /// Only a round that first reads the source after this call counts. An older round could lack
    /// the newest entries.
    fn wait_for(
        self: &Arc<Self>,
        job: &CatchUpJob,
        deadline: Instant,
        then: BoxThen<CatchUpOutcome>,
    ) {
        if self.cells.present_for(job.cell, &job.topic.api).is_none() {
            // The cell is unreachable now.
            then(Err(CellFailure::Skipped));
            return;
        }

        let waiter = TakeOnce::new(then);
        let on_timeout = waiter.share();
        self.host.after(deadline.saturating_duration_since(self.host.now()), move || {
            if let Some(then) = on_timeout.take() {
                then(Err(OUTCOME_UNKNOWN));
            }
        });
        self.with_link(job, |link| {
            if !link.jobs.contains_key(job) {
                link.begin(job);
            }
            link.jobs.entry(job.clone()).or_default().push(waiter);
            // The round has a caller now, so it goes before those without one.
            if let Some(round) = link.background.remove(job) {
                link.urgent.push_back(round);
            }
        });
    }

    /// Changes the state of a job's link, and then begins the steps for which the window has
    /// capacity.
    fn with_link<T>(
        self: &Arc<Self>,
        job: &CatchUpJob,
        change: impl FnOnce(&mut LinkCatchUps) -> T,
    ) -> T {
        let key = (job.cell, job.topic.api.clone());
        let mut links = self.links.lock();
        let link = links.entry(key.clone()).or_default();
        let result = change(link);

        while let Some(round) = link.take_next() {
            let this = self.clone();
            self.host.after(Duration::ZERO, move || this.step(round));
        }
        if link.jobs.is_empty() {
            debug_assert_eq!(link.window_used, 0, "a step has kept its part of the window");
            links.remove(&key);
        }
        result
    }

    /// Fetches the next page from the source, and sends it to the target.
    fn step(self: Arc<Self>, mut round: CatchUpRound) {
        let began_at = self.host.now();
        let job = round.job.clone();
        round.waiters.retain(TakeOnce::is_open);
        // A pull ends when no caller waits for it. The other cell pushes the rest by itself.
        if job.source == CellSide::Remote && round.waiters.is_empty() {
            self.end_round(round, Ok(()));
            return;
        }
        let Some(holdings) = round.holdings.take() else {
            // The round does not know the target's holdings. An empty page asks for them.
            self.send_page(round, began_at, Exchange::default());
            return;
        };
        let holdings = Holdings { page_bytes: round.page_bytes as u32, ..holdings };
        let request = Exchange { holdings: Some(holdings), ..Exchange::default() };
        self.clone().exchange(&job, job.source, request, move |page| match page {
            Ok(page) if page.shipment.is_some() => self.send_page(round, began_at, page),
            // The request has failed, or there is no page because the cell is retired.
            other => self.end_round(round, other.map(drop)),
        });
    }

    /// Sends a page to the target.
    fn send_page(self: Arc<Self>, mut round: CatchUpRound, began_at: Instant, mut page: Exchange) {
        let job = round.job.clone();
        let target = if job.source == CellSide::Local { CellSide::Remote } else { CellSide::Local };
        if let Some(shipment) = &mut page.shipment {
            shipment.is_pulled = target == CellSide::Local;
        }
        let extent = page.shipment.as_ref().and_then(|shipment| shipment.extent);

        self.clone().exchange(&job.clone(), target, page, move |response| match response {
            Ok(Exchange { holdings: Some(holdings), .. }) => {
                round.holdings = Some(holdings);
                self.on_page_stored(&job, round, began_at, extent);
            }
            // The request has failed, or there are no holdings because the cell is retired.
            other => self.end_round(round, other.map(drop)),
        });
    }

    /// Adapts the window to the duration of a step. Then ends the round if it has reached its goal,
    /// or queues its next step.
    ///
    /// `extent` has the offsets at which the page and the source's history end. It is `None` after
    /// the empty page that only asks for the target's holdings.
    fn on_page_stored(
        self: &Arc<Self>,
        job: &CatchUpJob,
        mut round: CatchUpRound,
        began_at: Instant,
        extent: Option<Extent>,
    ) {
        let is_quick =
            self.host.now() < began_at + QUICK_STEP_MAX && !self.cells.is_full(&job.topic.api);
        self.with_link(job, |link| link.adapt_window(round.page_bytes, is_quick));

        if let Some(extent) = extent {
            let goal = *round.goal.get_or_insert(extent.last);
            // Stop at the goal, or at the end of the source's history if that comes first.
            if extent.end >= extent.last.min(goal) {
                self.end_round(round, Ok(()));
                return;
            }
        }
        let next_bytes = extent.map(|extent| extent.next_bytes as usize);
        self.with_link(job, |link| link.queue_next_step(round, next_bytes));
    }

    /// Passes the outcome of a round to its callers, and begins another round if new callers wait.
    /// After a temporary failure, a round with callers is retried instead.
    fn end_round(self: &Arc<Self>, round: CatchUpRound, outcome: CatchUpOutcome) {
        if matches!(outcome, Err(CellFailure::Failed(error)) if !is_lasting(error))
            && round.waiters.iter().any(TakeOnce::is_open)
        {
            let this = self.clone();
            self.host.after(RETRY_PAUSE, move || {
                this.with_link(&round.job.clone(), |link| link.queue_next_step(round, None));
            });
            return;
        }

        let CatchUpRound { job, waiters, page_bytes, holdings, .. } = round;
        // After a push, tell the local primary which entries the other cell now has.
        if job.source == CellSide::Local
            && let Some(holdings) = holdings
        {
            let confirmation = Exchange { holdings: Some(holdings), ..Exchange::default() };
            self.exchange(&job, CellSide::Local, confirmation, drop);
        }
        self.with_link(&job, |link| {
            link.window_used -= page_bytes;
            if link.is_awaited(&job) {
                link.begin(&job);
            } else {
                link.jobs.remove(&job);
            }
        });
        for then in waiters.iter().filter_map(TakeOnce::take) {
            then(outcome);
        }
    }

    /// Sends one message of a catch-up to the primary on this `side`.
    fn exchange(
        &self,
        job: &CatchUpJob,
        side: CellSide,
        exchange: Exchange,
        then: impl Then<ExchangeOutcome>,
    ) {
        let CatchUpJob { cell, topic, .. } = job.clone();
        let deadline = self.host.now() + STEP_TIMEOUT;
        if side == CellSide::Local {
            // This is long enough for a change of the primary.
            let deadline = self.host.now() + READ_RETRY_TIME_MAX;
            self.exchange_locally(topic, exchange, deadline, |response| {
                then(response.map_err(CellFailure::Failed));
            });
            return;
        }

        let audience = topic.audience.clone();
        let step = StageCall::Exchange { audience, exchange: exchange.encode_to_vec().into() };
        let call = CellCall {
            topic,
            request: CellRequest::Stage(step),
            required_cells: RequiredCells::Present,
            deadline,
        };
        self.cells.call(cell, &call, |response: CellOutcome| {
            then(response.and_then(|reached| {
                Exchange::decode(reached.replication()).map_err(|_| OUTCOME_UNKNOWN)
            }));
        });
    }

    /// Sends one message of a catch-up to the history's primary in this cell.
    fn exchange_locally(
        &self,
        topic: Topic,
        mut exchange: Exchange,
        deadline: Instant,
        then: impl Then<Result<Exchange, DeliverError>>,
    ) {
        if !self.primaries.rules.keeps_messages(&topic) {
            then(Err(DeliverError::History(HistoryError::NotKept)));
            return;
        }
        let entries = mem::take(&mut exchange.entries);
        let call = Call { entries, exchange: Some(Box::new(exchange)), ..Call::default() };
        self.primaries.call_until(topic, call, deadline, |reply: Result<Reply, _>| {
            then(match reply {
                // The entries cannot be stored before others that have yet to arrive.
                Ok(reply) if reply.verdict() == Verdict::Early => Err(DeliverError::BUSY),
                reply => reply.map(|reply| *reply.exchange.unwrap_or_default()),
            });
        });
    }
}

impl LinkCatchUps {
    /// Queues a new round of a job.
    fn begin(&mut self, job: &CatchUpJob) {
        self.jobs.entry(job.clone()).or_default();
        self.queue(CatchUpRound {
            job: job.clone(),
            waiters: Vec::new(),
            holdings: None,
            goal: None,
            page_bytes: PAGE_BYTES_MIN,
        });
    }

    /// Releases a step's part of the window, and queues the round's next step. `next_bytes` is the
    /// size of the entry that did not fit into the last page. If it is `None`, the page size stays.
    fn queue_next_step(&mut self, mut round: CatchUpRound, next_bytes: Option<usize>) {
        self.window_used -= round.page_bytes;
        if let Some(next_bytes) = next_bytes {
            // Pages grow quickly up to the limit. A page always has space for at least the next
            // entry.
            let limit = PAGE_BYTES_MAX.min(WINDOW_MIN + self.window_growth);
            round.page_bytes = limit.min(PAGE_GROWTH_FACTOR * round.page_bytes).max(next_bytes);
        }
        self.jobs.entry(round.job.clone()).or_default().retain(TakeOnce::is_open);
        self.queue(round);
    }

    /// Grows the window by `bytes` after a quick step, and shrinks it after a slow one.
    fn adapt_window(&mut self, bytes: usize, is_quick: bool) {
        let growth = if is_quick {
            self.window_growth + bytes
        } else {
            self.window_growth.saturating_sub(bytes)
        };
        self.window_growth = growth.min(WINDOW_MAX - WINDOW_MIN);
    }

    /// Whether callers wait for the next round of a job.
    fn is_awaited(&self, job: &CatchUpJob) -> bool {
        self.jobs.get(job).is_some_and(|waiters| !waiters.is_empty())
    }

    fn queue(&mut self, round: CatchUpRound) {
        if round.waiters.is_empty() && !self.is_awaited(&round.job) {
            self.background.insert(round.job.clone(), round);
        } else {
            self.urgent.push_back(round);
        }
    }

    /// Removes the round whose step is next, and charges it to the window. `None` if the window is
    /// full, or no round waits.
    fn take_next(&mut self) -> Option<CatchUpRound> {
        if self.window_used >= WINDOW_MIN + self.window_growth {
            return None;
        }
        let mut round = self.urgent.pop_front().or_else(|| self.take_in_turn())?;
        self.window_used += round.page_bytes;
        // The round has not copied a page yet. It reads the source after these callers began to
        // wait, so it covers all that they need.
        if round.goal.is_none() {
            round.waiters.append(self.jobs.entry(round.job.clone()).or_default());
        }
        Some(round)
    }

    /// Removes the round in `background` that follows the one taken last, wrapping around.
    fn take_in_turn(&mut self) -> Option<CatchUpRound> {
        let after = self.last_turn.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let (next, _) =
            self.background.range((after, Bound::Unbounded)).chain(&self.background).next()?;
        self.last_turn = Some(next.clone());
        self.background.remove(self.last_turn.as_ref()?)
    }
}
