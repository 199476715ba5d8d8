//! Decides whether a leader's request proves that a disk has returned to an earlier state, as after
//! the restore of a volume snapshot.
//!
//! Each rule follows from a guarantee of Raft. So crashes, slow disks and late or repeated requests
//! never cause a finding:
//!
//! * All committed entries belong to one log, in which the leaders of the entries never decrease.
//! * The latest leader has all committed entries. An earlier one may have others at their indexes.
//! * A follower acknowledges only entries that are on its disk. Only a later leader removes them.

use std::cmp::Ordering;

use posthorn_types::ids::DiskId;

/// Identifies one leadership. Later ones compare as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTerm {
    pub term: u64,
    pub disk: DiskId,
}

/// Identifies an entry of the log by its index, and by the leader that has created it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryId {
    pub leader: LeaderTerm,
    pub index: u64,
}

/// The state of a follower's log.
#[derive(Debug, Clone, Copy)]
pub struct FollowerLog {
    /// The latest leader that the follower has heard of, or voted for.
    pub leader: Option<LeaderTerm>,
    pub committed: Option<EntryId>,
    /// The last index of the log, or of the snapshot if that is higher.
    pub last_index: Option<u64>,
}

/// The part of its sender's log that a request shows.
#[derive(Debug, Clone)]
pub struct LeaderLog {
    pub leader: LeaderTerm,
    pub committed: Option<EntryId>,
    /// Some entries of the log, which need not be committed.
    pub entries: Vec<EntryId>,
    /// The highest index that the follower had acknowledged to this leader before the request.
    pub acknowledged_index: Option<u64>,
}

/// A proof that a follower and its leader do not share one history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disagreement {
    /// The follower has lost entries up to this index, although it has acknowledged them.
    Reverted { acknowledged_index: u64 },
    /// The leader lacks something that the follower has committed at this index or before.
    Contradicted { index: u64 },
}

impl FollowerLog {
    /// Compares this log with a request of a leader, before Raft gets that request.
    pub fn check(&self, sender: &LeaderLog) -> Result<(), Disagreement> {
        if let Some(entry) = sender.committed {
            self.check_entry(entry)?;
        }
        // The request is late, and Raft will reject it.
        if Some(sender.leader) < self.leader {
            return Ok(());
        }

        for entry in &sender.entries {
            self.check_entry(*entry)?;
        }
        if let Some(acknowledged_index) = sender.acknowledged_index
            && self.last_index < Some(acknowledged_index)
        {
            return Err(Disagreement::Reverted { acknowledged_index });
        }
        Ok(())
    }

    /// Checks that `entry` can be in one log with the last committed entry.
    fn check_entry(&self, entry: EntryId) -> Result<(), Disagreement> {
        let Some(committed) = self.committed else { return Ok(()) };
        let is_possible = match entry.index.cmp(&committed.index) {
            Ordering::Less => entry.leader <= committed.leader,
            Ordering::Equal => entry.leader == committed.leader,
            Ordering::Greater => entry.leader >= committed.leader,
        };
        if is_possible {
            Ok(())
        } else {
            Err(Disagreement::Contradicted { index: committed.index })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It follows the leader of term 5, and has committed entry 20 of term 3.
    const FOLLOWER: FollowerLog = FollowerLog {
        leader: Some(leader(5)),
        committed: Some(entry(3, 20)),
        last_index: Some(25),
    };
    const CONTRADICTED: Result<(), Disagreement> = Err(Disagreement::Contradicted { index: 20 });

    #[test]
    fn a_leader_may_repeat_committed_entries_and_replace_the_others() {
        let entries = vec![entry(1, 7), entry(3, 19), entry(3, 20), entry(6, 21), entry(6, 90)];
        for committed in entries.iter().copied().map(Some).chain([None]) {
            let request = LeaderLog { committed, entries: entries.clone(), ..heartbeat(6) };
            assert_eq!(FOLLOWER.check(&request), Ok(()));
        }
    }

    #[test]
    fn only_the_latest_leader_must_have_the_committed_entries() {
        for other in [entry(4, 19), entry(4, 20), entry(2, 20), entry(2, 21)] {
            let sent_in = |term| LeaderLog { entries: vec![other], ..heartbeat(term) };
            let outcomes = [4, 5, 6].map(|term| FOLLOWER.check(&sent_in(term)));
            assert_eq!(outcomes, [Ok(()), CONTRADICTED, CONTRADICTED], "{other:?}");

            let committed = LeaderLog { committed: Some(other), ..heartbeat(4) };
            assert_eq!(FOLLOWER.check(&committed), CONTRADICTED, "{other:?}");
        }
    }

    #[test]
    fn a_log_has_gone_backwards_if_it_lacks_what_it_acknowledged_to_the_latest_leader() {
        let check = |term, index| {
            FOLLOWER.check(&LeaderLog { acknowledged_index: Some(index), ..heartbeat(term) })
        };
        let reverted = Err(Disagreement::Reverted { acknowledged_index: 26 });
        assert_eq!([check(5, 25), check(4, 26)], [Ok(()), Ok(())]);
        assert_eq!([check(5, 26), check(6, 26)], [reverted, reverted]);
    }

    #[test]
    fn a_new_disk_accepts_any_log() {
        let empty = FollowerLog { leader: None, committed: None, last_index: None };
        let committed = Some(entry(6, 90));
        let request = LeaderLog { committed, entries: vec![entry(6, 91)], ..heartbeat(6) };
        assert_eq!(empty.check(&request), Ok(()));
    }

    const fn leader(term: u64) -> LeaderTerm {
        LeaderTerm { term, disk: DiskId(1) }
    }

    const fn entry(term: u64, index: u64) -> EntryId {
        EntryId { leader: leader(term), index }
    }

    fn heartbeat(term: u64) -> LeaderLog {
        let entries = Vec::new();
        LeaderLog { leader: leader(term), committed: None, entries, acknowledged_index: None }
    }
}
