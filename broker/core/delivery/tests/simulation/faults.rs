//! Faults (crashes, cut-off nodes, lost disks) and the operator's actions.

use std::time::Duration;

use posthorn_types::ids::{DiskId, NodeId};

use crate::coverage::Happened;
use crate::endings;
use crate::process::SimulatedProcess;
use crate::world::{Disk, Machine, World};

impl World {
    /// At random, starts a machine, lets it fail, or lets its clients act.
    pub(crate) fn disturb(&mut self, index: usize) {
        let is_member = self.is_member(index);
        let is_healthy = |(index, machine): (usize, &Machine)| {
            let process = machine.process.as_ref().filter(|process| !process.is_draining());
            machine.cut_at.is_none()
                && process.is_some_and(|process| process.may_act(self.boot(index)).is_some())
        };
        // In a gentle scenario, a fault begins only while all machines are healthy.
        let is_spared = self.is_gentle && !self.machines.iter().enumerate().all(is_healthy);
        let peace = if self.is_gentle { 1 } else { self.fault_divisor };

        let machine = &mut self.machines[index];
        if !self.is_calm && !self.is_gentle && self.chance.one_in(1200) {
            machine.is_wanted = !machine.is_wanted;
        }

        match &machine.process {
            None if (machine.is_wanted || (self.is_calm && is_member))
                && (self.is_calm || self.chance.one_in(40)) =>
            {
                self.start(index);
            }
            None => (),
            // The machine is no longer wanted, and its node was never admitted.
            Some(process) if !machine.is_wanted && !is_member && !process.is_member() => {
                self.crash(index);
            }
            Some(_) if self.is_calm => (),
            Some(_) if machine.cut_at.is_some() && self.chance.one_in(100) => {
                machine.cut_at = None;
            }
            Some(_) if is_spared => self.move_clients(index),
            Some(_) if self.chance.one_in(400 * peace) => self.crash(index),
            Some(_) if !self.is_gentle && self.chance.one_in(800 * peace) => self.lose_disk(index),
            Some(_) if self.chance.one_in(400) => self.terminate(index),
            Some(_) if machine.cut_at.is_none() && self.chance.one_in(300 * peace) => {
                machine.cut_at = Some(self.now);
            }
            Some(_) => self.move_clients(index),
        }
    }

    /// Crashes leaders more often while a change of voters is in progress, which would otherwise be
    /// rare.
    pub(crate) fn disturb_leader(&mut self) {
        let Some(index) = self.leader.as_ref().map(|leader| leader.machine) else { return };
        if !self.is_calm && self.raft.voters.len() > 1 && self.chance.one_in(12) {
            self.crash(index);
        }
    }

    /// Removes nodes that are no longer wanted, running or not, and cancels the removal of those
    /// wanted again.
    pub(crate) fn operate(&mut self) {
        let is_now = self.is_calm || self.chance.one_in(30);
        for index in 0..self.machines.len() {
            let node = NodeId(index as u32);
            if self.machines[index].is_wanted {
                self.keep(node);
            } else if is_now && self.is_member(index) {
                self.remove(node);
            }
        }
    }

    /// Stops the process of a machine at once. Its backends repeat their calls elsewhere.
    pub(crate) fn crash(&mut self, index: usize) {
        let Some(process) = self.machines[index].process.take() else { return };
        self.trace(format_args!("machine {index} stops"));

        // The calls in flight at this process never get an outcome.
        let is_lost = |id: &usize| self.calls[*id].is_open && self.calls[*id].life == process.life;
        let finished: Vec<_> = self.outcomes.lock().iter().map(|(id, _)| *id).collect();
        let lost: Vec<_> =
            (0..self.calls.len()).filter(is_lost).filter(|id| !finished.contains(id)).collect();

        // End the connections, because their handles keep the node's memory. Drop the outcomes that
        // this causes.
        let outcome_count = self.outcomes.lock().len();
        for handle in process.delivery.registry().iter() {
            process.delivery.local().end(&handle);
        }
        self.outcomes.lock().truncate(outcome_count);
        for id in lost {
            self.calls[id].is_open = false;
            self.repeat(id);
        }
    }

    /// Starts a process on a machine, with a new disk if it has none.
    fn start(&mut self, index: usize) {
        self.lives += 1;
        let life = self.lives;
        let boot = self.boot(index);
        let disk = match self.machines[index].disk {
            Some(disk) => disk,
            None => self.new_disk(),
        };
        let machine = &mut self.machines[index];
        machine.disk = Some(disk);

        let identity = (NodeId(index as u32), disk.id);
        let process = SimulatedProcess::new(
            identity,
            life,
            disk.incarnation,
            (boot, self.start + self.now),
            (self.slice, self.sizes),
        );
        let has_orders = !self.has_differing_settings || index != endings::LACKING;
        process.state.lock().has_orders = has_orders;
        process.delivery.rules().set_local(endings::shared_rules(has_orders), |_| false, || ());
        self.machines[index].process = Some(process);
    }

    /// Creates a disk with a new Raft ID and an empty log.
    pub(crate) fn new_disk(&mut self) -> Disk {
        let id = DiskId(self.chance.below(u64::MAX));
        assert_eq!(self.raft.disks.insert(id, 0), None, "the ID of a lost disk was reused");
        Disk { id, incarnation: None }
    }

    /// Crashes a machine and destroys its disk, unless that would lose the quorum.
    fn lose_disk(&mut self, index: usize) {
        if let Some(disk) = self.machines[index].disk
            && self.raft.can_lose(disk.id)
        {
            self.crash(index);
            self.machines[index].disk = None;
            self.raft.disks.remove(&disk.id);
            self.coverage.count(Happened::DiskLost);
        }
    }

    /// Starts a graceful shutdown, as SIGTERM does.
    pub(crate) fn terminate(&mut self, index: usize) {
        let now = self.start + self.now;
        if let Some(process) = &mut self.machines[index].process
            && !process.is_draining()
        {
            process.drain(now);
            if self.is_leader(index) {
                self.coverage.count(Happened::LeaderDrained);
            }
        }
    }

    /// At random, lets one direction between two machines fail for a while. Both keep their leases.
    pub(crate) fn cut_link(&mut self) {
        if !self.is_calm && self.chance.one_in(30 * self.fault_divisor) {
            let [from, to] =
                [(); 2].map(|()| self.chance.below(self.machines.len() as u64) as usize);
            let until = self.now + self.chance.up_to(Duration::from_secs(3));
            self.fabric.cuts.insert((from, to), until);
        }
    }
}
