//! Two or three simulated clusters as cells, each with its own faults. Backends publish to shared
//! histories in any of them, and repeat their calls anywhere, while the links between the cells
//! fail. Then an operator changes the rules, and replaces two cells.
//!
//! The cells of one scenario are a *fleet*. A cell is identified by the index of its `World`.

mod log;
mod member;
mod network;
mod replacements;
mod rollouts;
mod settings;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_cluster::directory::VERSION_7;
use posthorn_cluster::directory::assignments::partition_of;
use posthorn_delivery::request::BroadcastOutcome;
use posthorn_session::histories::page::Page;
use posthorn_types::ids::CellId;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::history::{HistoryError, Start};
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::Topic;
use posthorn_types::message::websocket::Message;

use crate::cells::log::{CellReader, PublishedMessage, SharedHistory};
use crate::cells::member::CellClient;
use crate::cells::network::{CellNetwork, ready_node};
use crate::cells::settings::topic_of;
pub(crate) use crate::cells::settings::{NewsStage, rule};
use crate::chance::Chance;
use crate::world::{STEP, World};

const API: &str = "fleet";
/// The groups with a history. A backend ends each of the answers at some time.
const GROUPS: [&str; 7] =
    ["long", "short", "answer-0", "answer-1", "answer-2", "answer-3", "inbox"];
/// The index of the group `inbox`. Only the first cell that is replaced publishes to it.
const INBOX: usize = 6;
/// The most publishes in flight.
const PUBLISHERS: usize = 40;
const TIMEOUT: Duration = Duration::from_secs(10);
const STEPS: u64 = 2000;
const SETTLING_STEPS: u64 = 500;
const WAITING_STEPS_MAX: u64 = 3000;
const FURTHER_FLEETS_MAX: u64 = 20;

/// The cells of one scenario, their links, and the calls in flight.
struct Fleet {
    seed: u64,
    worlds: Vec<World>,
    chance: Chance,
    network: CellNetwork,
    /// The history of each of `GROUPS`.
    logs: Vec<SharedHistory>,
    members: Vec<CellClient>,
    /// The publishes in flight, each with the number of its message.
    publishes: Vec<(usize, CellAttempt<BroadcastOutcome>)>,
    reads: Vec<CellAttempt<Result<Page, DeliverError>>>,
    is_shown: bool,
}

/// A call in flight for the history `log` in one cell, and when its caller gives up.
struct CellAttempt<T> {
    log: usize,
    cell: usize,
    until: Duration,
    outcome: Arc<Mutex<Option<T>>>,
}

#[test]
fn histories_replicate_between_cells_for_all_fleets() {
    let seeds = crate::seeds("fleets", 0..4);
    let is_single = seeds.end - seeds.start == 1;
    let mut delayed = 0;
    // About one fleet in three has such messages, so a short run goes on until it has seen one.
    for seed in seeds.start..seeds.end + FURTHER_FLEETS_MAX {
        if seed >= seeds.end && (delayed > 0 || is_single) {
            break;
        }
        println!("replay: cargo sim-cells {seed}");
        delayed += Fleet::new(seed, is_single).run();
    }
    println!("{delayed} messages have skipped a cell, and arrived later");
    assert!(delayed > 0 || is_single);
}

impl Fleet {
    fn new(seed: u64, is_shown: bool) -> Fleet {
        let cells = if seed % 3 == 1 { 2 } else { 3 };
        // With an even seed, a cluster has several faults at once.
        let seed_of = |cell: u64| 8 * seed + 2 * cell + u64::from(cell > 0 || seed % 4 != 2);
        let mut worlds = Vec::from_iter((0..cells).map(|cell| World::new(seed_of(cell), false)));
        let start = worlds[0].start;
        for world in &mut worlds {
            world.start = start;
        }
        let log = |name: &str| SharedHistory {
            topic: topic_of(name),
            messages: Vec::new(),
            readers: (0..cells).map(|_| CellReader::default()).collect(),
            excuse: (name == "short").then_some("it is short"),
            is_lost: false,
        };

        let mut network = CellNetwork::default();
        for cell in 0..worlds.len() {
            network.add(CellId::new(cell as u32).expect("there are few"));
            (0..cell).for_each(|other| network.link(cell, other));
        }
        Fleet {
            seed,
            worlds,
            chance: Chance::new(seed),
            network,
            members: Vec::new(),
            logs: GROUPS.map(log).into(),
            publishes: Vec::new(),
            reads: Vec::new(),
            is_shown,
        }
    }

    /// Runs the scenario. Returns the number of messages that have skipped a cell, in histories
    /// without a reset.
    fn run(mut self) -> usize {
        self.calm_down();
        self.await_upgrade();
        let cells = self.running();
        for log in 0..GROUPS.len() {
            for cell in &cells {
                self.read(log, *cell);
            }
        }
        self.await_positions();

        self.worlds.iter_mut().for_each(|world| world.is_calm = false);
        self.network.has_faults = true;
        for _ in 0..STEPS {
            self.disturb(&cells);
            self.step();
        }

        self.calm_down();
        self.settle();
        // Other cells learn of a loss with the next entry.
        for log in 0..GROUPS.len() {
            if self.logs[log].is_lost {
                for cell in 0..self.worlds.len() {
                    self.publish(log, cell, false);
                }
            }
        }
        if !self.publishes.is_empty() {
            self.settle();
        }
        self.logs.iter().for_each(SharedHistory::assert_promises);

        self.roll_out_rules(if self.seed.is_multiple_of(2) {
            NewsStage::InOneCell
        } else {
            NewsStage::InAllCells
        });

        self.publish(INBOX, 0, false);
        self.replace(0);
        let next = self.chance.pick(&self.running()).expect("there are cells");
        self.replace(next);
        self.pass(SETTLING_STEPS / 2);
        self.step_until(|fleet| !fleet.is_anything_owed());
        self.logs.iter().for_each(SharedHistory::assert_promises);
        let whole = self.logs.iter().filter(|log| log.excuse.is_none());
        whole.flat_map(|log| &log.messages).filter(|message| message.has_skipped).count()
    }

    /// The cells that have not stopped for good.
    fn running(&self) -> Vec<usize> {
        (0..self.worlds.len()).filter(|cell| !self.network.stopped.contains(cell)).collect()
    }

    fn await_upgrade(&mut self) {
        self.step_until(|fleet| {
            fleet.worlds.iter().all(|world| world.truth.version() >= VERSION_7)
        });
    }

    fn await_positions(&mut self) {
        self.pass(SETTLING_STEPS / 4);
        self.step_until(|fleet| {
            fleet.logs.iter().flat_map(|log| &log.readers).all(|reader| reader.position.is_some())
        });
    }

    fn pass(&mut self, steps: u64) {
        (0..steps).for_each(|_| self.step());
    }

    fn calm_down(&mut self) {
        self.network.has_faults = false;
        self.worlds.iter_mut().for_each(World::calm_down);
    }

    fn settle(&mut self) {
        self.step_until(|fleet| fleet.publishes.is_empty());
        self.pass(SETTLING_STEPS);
    }

    #[track_caller]
    fn step_until(&mut self, is_done: impl Fn(&Fleet) -> bool) {
        for _ in 0..WAITING_STEPS_MAX {
            if is_done(self) {
                return;
            }
            self.step();
        }
        panic!("the cells make no progress");
    }

    /// At random, cuts a link, and lets a backend publish in one of these cells.
    fn disturb(&mut self, cells: &[usize]) {
        if self.chance.one_in(250) {
            self.network.cut(&self.worlds, &mut self.chance);
        }
        if self.publishes.len() < PUBLISHERS && self.chance.one_in(3) {
            let choices = if self.chance.one_in(2) { 2 } else { INBOX };
            let log = self.chance.below(choices as u64) as usize;
            let cell = self.chance.pick(cells).expect("there are cells");
            let is_idle = self.publishes.iter().all(|(_, attempt)| attempt.log != log);
            let is_last = log >= 2 && is_idle && self.chance.one_in(4);
            self.publish(log, cell, is_last);
        }
    }

    /// Advances all cells and their links by one step, and handles the calls that have ended.
    fn step(&mut self) {
        for (cell, world) in self.worlds.iter_mut().enumerate() {
            if self.network.stopped.contains(&cell) {
                world.now += STEP;
            } else {
                world.step_nodes();
            }
        }

        self.reads.retain(|read| !self.network.stopped.contains(&read.cell));
        self.network.turn(&mut self.worlds, &mut self.chance);
        let now = self.worlds[0].now;
        self.members.iter_mut().for_each(|member| member.read(self.worlds[0].start + now));

        for log in &mut self.logs {
            let id = partition_of(log.topic.id());
            let mut assignments = self.worlds.iter().map(|world| world.truth.assignment(id));
            if assignments.any(|assignment| {
                assignment.term > 0 && assignment.primary.or(assignment.standby).is_none()
            }) {
                log.is_lost = true;
                log.excuse = Some("both copies were lost");
            }
        }

        let ended =
            Vec::from_iter(self.publishes.extract_if(.., |(_, attempt)| attempt.has_ended(now)));
        for (number, attempt) in ended {
            self.on_published(number, &attempt);
        }

        let is_due = |read: &mut CellAttempt<_>| read.has_ended(now) && self.chance.one_in(8);
        for CellAttempt { log, cell, outcome, .. } in
            Vec::from_iter(self.reads.extract_if(.., is_due))
        {
            if let Some(Ok(page)) = outcome.lock().take() {
                self.logs[log].on_page(now, cell, &page);
                if self.is_shown && (page.gap.is_some() || !page.messages.is_empty()) {
                    let got = &self.logs[log].readers[cell].got;
                    let new = &got[got.len() - page.messages.len()..];
                    println!("{now:?} {}: cell {cell} has {new:?} {:?}", GROUPS[log], page.gap);
                }
            }
            self.read(log, cell);
        }
    }

    /// Publishes a new message in a cell, unless its history has ended.
    fn publish(&mut self, log: usize, cell: usize, is_last: bool) {
        if self.logs[log].has_ended() {
            return;
        }
        let SharedHistory { messages, readers, .. } = &mut self.logs[log];
        let number = messages.len();
        messages.push(PublishedMessage {
            cells: [].into(),
            is_last,
            began_at: self.worlds[0].now,
            accepted_at: None,
            has_failed: false,
            has_skipped: false,
            seen: readers[cell].got.len(),
        });
        self.attempt(log, cell, number);
    }

    fn attempt(&mut self, log: usize, cell: usize, number: usize) {
        let message = &mut self.logs[log].messages[number];
        message.cells.insert(cell);
        let post = Post {
            idempotency_key: Some(IdempotencyKey::new("writer", &number.to_string())),
            is_last: message.is_last,
            ..Post::new(Message::text(format!("{number:200}")))
        };
        let attempt = self.send(log, cell, self.logs[log].topic.clone(), post);
        self.publishes.push((number, attempt));
    }

    /// Sends a post to a ready node of a cell, which also forwards it to the other cells.
    fn send(
        &mut self,
        log: usize,
        cell: usize,
        topic: Topic,
        post: Post,
    ) -> CellAttempt<BroadcastOutcome> {
        let world = &self.worlds[cell];
        let mut attempt = CellAttempt { log, cell, until: world.now, outcome: Arc::default() };
        if let Some(node) = ready_node(world, &mut self.chance) {
            let mut request = AudienceRequest::new(topic, Command::Post(post.into()));
            attempt.until += TIMEOUT;
            let deadline = world.start + attempt.until;
            let on_local = node.forwarding().forward(&mut request, deadline, None, attempt.then());
            node.publisher().send(request, deadline, None, on_local);
        }
        attempt
    }

    /// Records the outcome of a publish. After a failure it is repeated, sometimes in another cell.
    fn on_published(&mut self, number: usize, attempt: &CellAttempt<BroadcastOutcome>) {
        let CellAttempt { log, cell, .. } = *attempt;
        let now = self.worlds[0].now;
        let total = attempt.outcome.lock().take().unwrap_or(Err(DeliverError::Unknown));
        let absent = total.map(|reached| reached.absent_cells());
        let message = &mut self.logs[log].messages[number];
        if self.is_shown {
            let began_at = message.began_at;
            println!(
                "{now:?} {}: {number} of {began_at:?} in cell {cell}: {absent:?}",
                GROUPS[log]
            );
        }
        if let Ok(absent) = absent {
            message.accepted_at = Some(now);
            message.has_skipped = absent.is_some();
            return;
        }
        message.has_failed = true;
        if message.is_last {
            self.logs[log].excuse = Some("an end has failed");
        }
        if absent != Err(DeliverError::History(HistoryError::Ended)) {
            let other = self.chance.below(self.worlds.len() as u64) as usize;
            let moves = !self.worlds[0].is_calm && self.chance.one_in(4);
            self.attempt(log, if moves { other } else { cell }, number);
        }
    }

    /// Lets the reader in a cell ask for its next page.
    fn read(&mut self, log: usize, cell: usize) {
        let world = &self.worlds[cell];
        let attempt =
            CellAttempt { log, cell, until: world.now + TIMEOUT / 10, outcome: Arc::default() };
        let SharedHistory { topic, readers, .. } = &self.logs[log];
        let start = readers[cell].position.map_or(Start::Last(0), Start::After);
        if let Some(node) = ready_node(world, &mut self.chance) {
            let deadline = world.start + attempt.until;
            node.history().read(topic.clone(), start, u32::MAX, deadline, attempt.then());
        }
        self.reads.push(attempt);
    }
}

impl<T: Send + 'static> CellAttempt<T> {
    /// Returns the callback that stores the outcome.
    fn then(&self) -> Box<dyn FnOnce(T) + Send> {
        let outcome = self.outcome.clone();
        Box::new(move |result| *outcome.lock() = Some(result))
    }

    fn has_ended(&self, now: Duration) -> bool {
        now >= self.until || self.outcome.lock().is_some()
    }
}
