//! Carries the requests between nodes, and synchronizes replicas.
//!
//! A *lane* is an ordered channel from one process to one run. Its requests arrive in order, or
//! fail at their deadline. A *barrier* waits until a replica has all that was committed before it.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_delivery::host::{BoxThen, Synchronized};
use posthorn_delivery::request::{PeerRequest, PeerResponse};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::PostError;

use crate::host::QueuedRequest;
use crate::links::BrokenLinks;
use crate::process::TIMING;
use crate::slowness::SlowPart;
use crate::world::World;

/// The requests in flight between nodes, and the faults of their paths.
#[derive(Default)]
pub(crate) struct SimulatedFabric {
    /// The requests of each lane, by the sending machine, the life of its process, the receiver and
    /// the number of the lane.
    lanes: BTreeMap<(usize, u64, NodeRun, u64), VecDeque<LaneRequest>>,
    /// Until when nothing gets from one machine to another, on any path.
    pub(crate) cuts: BTreeMap<(usize, usize), Duration>,
    pub(crate) links: BrokenLinks,
    /// Until when a machine is a slow standby, by its index.
    pub(crate) slow: BTreeMap<usize, Duration>,
}

/// A request in a lane, and its response.
struct LaneRequest {
    /// The request, until it has arrived or is lost.
    body: Option<PeerRequest<'static>>,
    /// Whether the request has left its node, so that it may arrive.
    is_sent: bool,
    deadline: Instant,
    /// The receiver's response, until it travels back.
    response: Arc<Mutex<Option<PeerResponse>>>,
    /// The sender's continuation, until it has got an outcome.
    then: Option<BoxThen<Result<PeerResponse, PostError>>>,
}

impl World {
    /// Puts the new requests of all processes into their lanes, and advances each lane.
    pub(crate) fn carry_requests(&mut self) {
        for (index, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else { continue };
            for QueuedRequest { to, lane, deadline, body, then } in
                mem::take(&mut process.state.lock().requests)
            {
                let frame = LaneRequest {
                    body: Some(body),
                    is_sent: false,
                    deadline,
                    response: Arc::default(),
                    then: Some(then),
                };
                let key = (index, process.life, to, lane);
                self.fabric.lanes.entry(key).or_default().push_back(frame);
            }
        }

        let mut lanes = mem::take(&mut self.fabric.lanes);
        lanes.retain(|(from, life, to, _), frames| {
            self.carry_lane(*from, *life, *to, frames);
            !frames.is_empty()
        });
        self.fabric.lanes = lanes;
    }

    /// Lets some requests of a lane arrive, and passes responses and failures to their sender.
    fn carry_lane(
        &mut self,
        from: usize,
        life: u64,
        to: NodeRun,
        frames: &mut VecDeque<LaneRequest>,
    ) {
        let index = to.node.0 as usize;
        let now = self.start + self.now;
        let receiver =
            self.machines[index].process.as_ref().map(|process| process.delivery.clone());
        let is_linked_there = self.is_linked(from, index);
        let is_linked_back = self.is_linked(index, from);
        // Whether the sender knows that the receiving run is over. `None` if the sender has
        // stopped.
        let is_given_up =
            self.process(from, life).map(|process| process.state.lock().replica.is_over(to));
        let is_slow = [from, index].iter().any(|end| self.waits_for(*end, SlowPart::Link));
        let mut records_left = self.records_per_step(index);
        // This stays false once a request is held up, because that delays those behind it.
        let mut arrives = is_linked_there && !is_slow && !self.is_stalled(index);
        let is_responsive = arrives && is_linked_back && receiver.is_some();

        for frame in frames.iter_mut() {
            frame.is_sent |= is_linked_there && receiver.is_some() && is_given_up == Some(false);
            if frame.body.is_some() {
                arrives &= frame.is_sent && !self.chance.one_in(4);
            }
            if arrives
                && matches!(&frame.body, Some(PeerRequest::Records(_, records)) if !records.is_empty())
            {
                arrives = records_left > 0;
                records_left = records_left.saturating_sub(1);
            }
            if arrives
                && let Some(receiver) = &receiver
                && let Some(body) = frame.body.take()
            {
                let slot = frame.response.clone();
                receiver.on_request(to, body, move |reply| *slot.lock() = Some(reply));
            }

            if self.is_stalled(from) {
                continue;
            }
            let response =
                frame.response.lock().take_if(|_| is_linked_back && !self.chance.one_in(4));
            let keeps_waiting = match is_given_up {
                Some(false) => true,
                // A run that is over may still respond to the requests that were sent to it.
                Some(true) => {
                    let is_in_transit = frame.body.is_some() || frame.response.lock().is_some();
                    frame.is_sent && is_responsive && is_in_transit
                }
                None => false,
            };
            let result = match response {
                Some(response) => Ok(response),
                None if now < frame.deadline && keeps_waiting => continue,
                None => Err(if frame.is_sent { PostError::Unknown } else { PostError::NotSent }),
            };
            if let Some(then) = frame.then.take() {
                // A request that was sent may still arrive.
                if frame.body.is_some() && (!frame.is_sent || self.chance.one_in(2)) {
                    frame.body = None;
                }
                if is_given_up.is_some() {
                    then(result);
                }
            }
        }
        frames.retain(|frame| frame.then.is_some() || frame.body.is_some() && receiver.is_some());
    }

    /// Whether something that one machine sends gets to another.
    pub(crate) fn is_linked(&self, from: usize, to: usize) -> bool {
        let is_cut = self.fabric.cuts.get(&(from, to)).is_some_and(|until| self.now < *until)
            || self.fabric.links.down.contains(&(from, to));
        !is_cut && [from, to].iter().all(|index| self.machines[*index].cut_at.is_none())
    }

    /// Advances the barriers of a machine. A barrier passes when the leader has confirmed how far
    /// the log is committed, and the replica has caught up.
    pub(crate) fn pass_barriers(&mut self, index: usize) {
        let is_confirmed =
            self.reaches_leader(index) && self.is_governed() && !self.chance.one_in(3);
        let committed =
            if is_confirmed { Some((self.raft.log.len(), self.truth.epoch())) } else { None };
        let Some(process) = &self.machines[index].process else { return };
        let state = &mut *process.state.lock();
        for mut barrier in mem::take(&mut state.barriers) {
            let waits_for_disk = barrier.needs_disk && self.waits_for(index, SlowPart::HungDisk);
            if barrier.confirmed.is_none() && !waits_for_disk {
                barrier.confirmed = committed;
            }
            let waited = state.now - barrier.since;
            let is_patient = barrier.timeout.is_none_or(|timeout| waited < timeout);
            let known = match barrier.confirmed {
                Some((length, _)) if process.applied >= length => Synchronized::Everything,
                Some((_, epoch)) if state.replica.epoch() >= epoch && !is_patient => {
                    Synchronized::Runs
                }
                _ if waited >= TIMING.lease_max => Synchronized::Nothing,
                _ => {
                    state.barriers.push(barrier);
                    continue;
                }
            };
            state.after(Duration::ZERO, move || (barrier.then)(known));
        }
    }
}
