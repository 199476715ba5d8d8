//! Standbys that are slow but alive: each lane applies only a few requests with records a second.

use std::time::Duration;

use posthorn_session::Session;
use posthorn_types::queues::outbox::Progress;

use crate::backends::{CallAction, CallTarget};
use crate::coverage::Happened;
use crate::world::{STEP, World};

/// A lane to a slow standby carries one request with records in this many steps.
const STEPS_PER_REQUEST: u128 = 10;
/// The number of posts in the check. The last of them waits for longer than a standby may make no
/// progress.
const POSTS: usize = 16;
/// How long a standby is slow at most.
const LAG: Duration = Duration::from_secs(4);

impl World {
    /// At random, makes a machine a slow standby for a while.
    pub(crate) fn slow_standby(&mut self) {
        if !self.is_calm && self.chance.one_in(300) {
            let index = self.chance.below(self.machines.len() as u64) as usize;
            self.fabric.slow.insert(index, self.now + self.chance.up_to(LAG));
        }
    }

    /// Returns how many requests with records a lane to this machine carries in this step.
    pub(crate) fn records_per_step(&self, index: usize) -> usize {
        let is_slow = self.fabric.slow.get(&index).is_some_and(|until| self.now < *until);
        if !is_slow {
            return usize::MAX;
        }
        let step = self.now.as_millis() / STEP.as_millis();
        usize::from(step.is_multiple_of(STEPS_PER_REQUEST))
    }

    /// Checks that standbys keep their copies while they are slow. Only gentle scenarios do this.
    /// Call it when all faults are over.
    pub(crate) fn assert_slow_standbys_stay(&mut self) {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let mut handles = processes.flat_map(|process| process.delivery.registry().iter());
        let is_quiet = |session: &Session<_>| session.is_protected() && !session.is_suspended();
        let Some(handle) = handles.find(|handle| self.is_gentle && handle.read(is_quiet)) else {
            return;
        };

        let before = self.copies_lost();
        let until = self.now + LAG;
        self.fabric.slow.extend((0..self.machines.len()).map(|index| (index, until)));
        for _ in 0..POSTS {
            let what =
                CallAction::Send { progress: Progress::Accepted, expires: false, has_key: false };
            self.begin(CallTarget::One(handle.info.connection), what);
            (0..2).for_each(|_| self.step());
        }
        while self.now < until + LAG / 4 {
            self.step();
        }
        assert_eq!(self.copies_lost(), before, "a slow standby has lost copies");
        self.coverage.count(Happened::StandbyLagged);
    }

    fn copies_lost(&self) -> usize {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| process.state.lock().copies_lost).sum()
    }
}
