//! The links between simulated cells. They delay, reorder, repeat and lose calls, which is more
//! than real links do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use posthorn_delivery::cells::calls::links::{
    CellCall, CellEvent, CellLinks, CellRequest, StageCall,
};
use posthorn_delivery::host::BoxThen;
use posthorn_delivery::request::BroadcastOutcome;
use posthorn_types::ids::CellId;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::topic::Topic;

use crate::cells::API;
use crate::cells::settings::CellSettings;
use crate::chance::Chance;
use crate::host::Delivery;
use crate::world::World;

const DELAY_MAX: Duration = Duration::from_millis(150);
const CUT_MAX: Duration = Duration::from_secs(25);
/// A link gives a call up after this time.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The settings of all cells, and the calls in flight between them.
#[derive(Default)]
pub(super) struct CellNetwork {
    pub(super) has_faults: bool,
    /// The cells that have stopped for good.
    pub(super) stopped: BTreeSet<usize>,
    /// The number of catch-up steps that went to a cell whose stage does not span cells.
    pub(super) futile_steps: usize,
    settings: Vec<Arc<Mutex<CellSettings>>>,
    owing: Owing,
    /// The calls that were sent since the last turn.
    sent: Arc<Mutex<Vec<CellFlight>>>,
    flights: Vec<CellFlight>,
    /// Until when a machine, by cell and index, cannot reach a cell.
    cuts: BTreeMap<(usize, usize, usize), Duration>,
}

/// Whether each process, by cell and life, has reported that its histories owe messages to other
/// cells.
type Owing = Arc<Mutex<BTreeMap<(usize, u64), bool>>>;

/// A process: its cell, the index of its machine, and its life.
#[derive(Clone, Copy)]
struct CellProcess {
    cell: usize,
    index: usize,
    life: u64,
}

/// A call in flight to another cell.
struct CellFlight {
    from: CellProcess,
    to: usize,
    call: CellCall,
    /// When the call arrives: never if it is lost, and twice if it is repeated.
    arrivals: Vec<Duration>,
    given_up_at: Duration,
    response: Arc<Mutex<Option<BroadcastOutcome>>>,
    then: BoxThen<BroadcastOutcome>,
}

/// The links of one process, as its delivery uses them.
struct ProcessLinks {
    sender: CellProcess,
    settings: Arc<Mutex<CellSettings>>,
    owing: Owing,
    sent: Arc<Mutex<Vec<CellFlight>>>,
}

impl CellNetwork {
    /// Adds a cell with this ID.
    pub(super) fn add(&mut self, id: CellId) {
        self.settings.push(Arc::new(Mutex::new(CellSettings { id, ..CellSettings::default() })));
    }

    pub(super) fn settings(&self, cell: usize) -> MutexGuard<'_, CellSettings> {
        self.settings[cell].lock()
    }

    /// Lists two cells in each other's settings.
    pub(super) fn link(&self, first: usize, second: usize) {
        for (from, to) in [(first, second), (second, first)] {
            let number = self.settings(to).id;
            self.settings(from).retired.remove(&number);
            self.settings(from).linked.insert(number, to);
        }
    }

    /// Marks the cell `old` as retired in the settings of `cell`.
    pub(super) fn retire(&self, cell: usize, old: usize) {
        let number = self.settings(old).id;
        let mut settings = self.settings(cell);
        if settings.linked.remove(&number).is_some() {
            settings.retired.insert(number);
        }
    }

    /// Whether any process of a cell has reported that it owes messages.
    pub(super) fn owes(&self, cell: usize, world: &World) -> bool {
        let mut processes = world.machines.iter().flat_map(|machine| &machine.process);
        processes.any(|process| self.owing.lock().get(&(cell, process.life)) == Some(&true))
    }

    /// Cuts the link of one machine, one direction between two cells, or both.
    pub(super) fn cut(&mut self, worlds: &[World], chance: &mut Chance) {
        let [from, to] = [(); 2].map(|()| chance.below(worlds.len() as u64) as usize);
        let until = worlds[0].now + chance.up_to(CUT_MAX);
        let kind = chance.below(3);
        let machines = if kind == 0 { 1 } else { 8 };
        for index in 0..machines {
            self.cuts.insert((from, index, to), until);
            if kind == 2 {
                self.cuts.insert((to, index, from), until);
            }
        }
    }

    /// Sends the new calls, performs those that arrive, and passes responses and failures to their
    /// senders.
    pub(super) fn turn(&mut self, worlds: &mut [World], chance: &mut Chance) {
        let now = worlds[0].now;
        let is_calm = !self.has_faults;
        self.connect(worlds);
        self.cuts.retain(|_, until| now < *until && !is_calm);

        for mut flight in self.sent.lock().drain(..) {
            let is_lost = !is_calm && chance.one_in(100);
            let is_repeated = flight.call.is_repeatable() && chance.one_in(20);
            let copies = u8::from(!is_lost) + u8::from(is_repeated);
            flight.arrivals = (0..copies).map(|_| now + chance.up_to(DELAY_MAX)).collect();
            flight.given_up_at = (flight.call.deadline - worlds[0].start).min(now + SILENCE_MAX);
            self.flights.push(flight);
        }

        for mut flight in std::mem::take(&mut self.flights) {
            let CellProcess { cell, index, life } = flight.from;
            let has_stopped = self.stopped.contains(&cell) || self.stopped.contains(&flight.to);
            let is_cut = has_stopped || self.cuts.contains_key(&(cell, index, flight.to));
            let has_arrived = flight.arrivals.extract_if(.., |at| *at <= now).count() > 0;
            if has_arrived && !is_cut {
                let is_step =
                    matches!(flight.call.request, CellRequest::Stage(StageCall::Exchange { .. }));
                let spans = self.settings(flight.to).news.spans(&flight.call.topic);
                self.futile_steps += usize::from(is_step && !spans);
                flight.perform(&worlds[flight.to], chance);
            }

            let mut outcome = flight.response.lock().take_if(|_| !is_cut && chance.one_in(3));
            if outcome.is_none() && now >= flight.given_up_at {
                outcome = Some(Err(DeliverError::Unknown));
            }
            match outcome {
                None => self.flights.push(flight),
                Some(outcome) if worlds[cell].process(index, life).is_some() => {
                    (flight.then)(outcome);
                }
                Some(_) => (),
            }
        }
    }

    /// Gives each new process its links, and lets each process load its cell's settings.
    fn connect(&self, worlds: &[World]) {
        for (cell, world) in worlds.iter().enumerate() {
            for process in world.machines.iter().flat_map(|machine| &machine.process) {
                let links = ProcessLinks {
                    sender: CellProcess {
                        cell,
                        index: process.node.0 as usize,
                        life: process.life,
                    },
                    settings: self.settings[cell].clone(),
                    owing: self.owing.clone(),
                    sent: self.sent.clone(),
                };
                process.delivery.cells().connect(Arc::new(links));
                let news = self.settings(cell).news;
                news.load(process);
            }
        }
    }
}

impl CellFlight {
    /// Performs the call at a ready node of the receiving cell.
    fn perform(&self, world: &World, chance: &mut Chance) {
        let response = self.response.clone();
        let then = move |total| *response.lock() = Some(total);
        let Some(node) = ready_node(world, chance) else {
            then(Err(DeliverError::NO_QUORUM));
            return;
        };
        let CellCall { topic, request, deadline, .. } = self.call.clone();
        match request {
            CellRequest::Probe => then(Ok(node.cells().on_probe(|_| true))),
            CellRequest::Command(request) => {
                node.publisher().send(
                    Arc::unwrap_or_clone(request),
                    deadline,
                    None,
                    Box::new(then),
                );
            }
            CellRequest::Stage(StageCall::Exchange { exchange, .. }) => {
                node.history().catch_up.on_exchange(topic, exchange, deadline, then);
            }
            CellRequest::Stage(other) => panic!("no backend makes this call: {other:?}"),
        }
    }
}

/// Chooses a random node of a cell that is ready, as a load balancer would.
pub(super) fn ready_node(world: &World, chance: &mut Chance) -> Option<Arc<Delivery>> {
    let processes = world.machines.iter().flat_map(|machine| &machine.process);
    let ready = processes.filter(|process| {
        process.may_act(world.boot(process.node.0 as usize)).is_some()
            && process.state.lock().replica.version() == world.truth.version()
    });
    chance.pick(&Vec::from_iter(ready.map(|process| process.delivery.clone())))
}

impl CellLinks for ProcessLinks {
    fn local(&self) -> CellId {
        self.settings.lock().id
    }

    fn linked(&self) -> Vec<CellId> {
        self.settings.lock().linked.keys().copied().collect()
    }

    fn retired(&self) -> Vec<CellId> {
        self.settings.lock().retired.iter().copied().collect()
    }

    fn spanning_apis(&self) -> BTreeSet<Arc<str>> {
        [API.into()].into()
    }

    fn spans(&self, topic: &Topic) -> bool {
        self.settings.lock().news.spans(topic)
    }

    fn send(&self, cell: CellId, call: &CellCall, then: BoxThen<BroadcastOutcome>) {
        let to = self.settings.lock().linked.get(&cell).copied();
        let Some(to) = to else {
            then(Err(DeliverError::Gone));
            return;
        };
        self.sent.lock().push(CellFlight {
            from: self.sender,
            to,
            call: call.clone(),
            arrivals: Vec::new(),
            given_up_at: Duration::ZERO,
            response: Arc::default(),
            then,
        });
    }

    fn is_full(&self, _: &str) -> bool {
        false
    }

    // Nothing is withdrawn, because calls end within `SILENCE_MAX` anyway.
    fn withdraw(&self, _: CellId, _: &Arc<str>) {}

    fn on_event(&self, _: CellId, _: &Arc<str>, _: CellEvent) {}

    fn on_unconfirmed_histories(&self, histories: &BTreeMap<CellId, usize>) {
        self.owing.lock().insert((self.sender.cell, self.sender.life), !histories.is_empty());
    }
}
