//! Sends a call to the *primary* of a history, and repeats the call while the primary changes.
//!
//! A *history* stores the recent messages of a topic. Its primary is the node that numbers them. A
//! second node, the *standby*, keeps a copy and can take over. The cluster's directory assigns both
//! nodes to each *partition* (a set of histories), under a *term* that identifies the assignment.
//!
//! A `Call` appends its `entries` to a history, deletes the history, or reads it. It can also carry
//! a step of the history's replication between *cells* (linked clusters).

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_cluster::directory::assignments::{Assignment, partition_of};
use posthorn_types::backoff::Backoff;
use posthorn_types::message::history::{HistoryError, Retention};
use posthorn_types::message::outcome::{DeliverError, PostError};
use posthorn_types::message::topic::Topic;

use crate::histories::client::placement::PartitionCandidates;
use crate::histories::rules::HistoryRules;
use crate::host::{BoxThen, Host, Then};
use crate::peers::Peers;
use crate::peers::rpc::{Call, Reply, Rpc, Verdict};
use crate::settings::{CHANGE_TIMEOUT, fan_out_time};

/// The pauses before a call is repeated.
pub(super) const BACKOFF: Backoff = Backoff::from_millis(2, 64);
/// How long a read that fails is repeated. This is longer than it takes to change a primary. A read
/// that is only waiting for its response is not given up.
pub(super) const READ_RETRY_TIME_MAX: Duration = Duration::from_secs(2);

/// Finds the primaries of histories, and calls them.
pub(super) struct Primaries<H: Host> {
    pub(super) host: Arc<H>,
    pub(super) peers: Arc<Peers<H>>,
    pub(super) rules: Arc<HistoryRules<H>>,
    pub(super) candidates: Arc<PartitionCandidates<H>>,
}

impl<H: Host> Primaries<H> {
    /// Sends a call, and repeats it until the deadline while there is no primary or the outcome is
    /// unknown. Fills in the call's topic and retention.
    pub(super) fn call_until(
        self: &Arc<Self>,
        topic: Topic,
        call: Call,
        deadline: Instant,
        then: impl Then<Result<Reply, DeliverError>>,
    ) {
        self.clone().attempt_until(topic, call, deadline, 0, Box::new(then));
    }

    /// Makes one attempt of `call_until`, and schedules the next one if it fails.
    fn attempt_until(
        self: Arc<Self>,
        topic: Topic,
        call: Call,
        deadline: Instant,
        retries: u32,
        then: BoxThen<Result<Reply, DeliverError>>,
    ) {
        // The *retention* says how much the history keeps. It comes from the topic's rule in the
        // settings.
        let retention = match self.rules.rule_for(&topic) {
            Some(rule) => Some(rule.retention),
            // A deletion needs no rule. Otherwise the stored messages could not be deleted after
            // their rule is removed, and would come back if it is added again.
            None if call.deletes => Some(Retention::default()),
            // A call without entries, such as a read, needs a current rule.
            None if call.entries.is_empty() => None,
            // An append may still use a rule that has only just been removed, because other *cells*
            // (linked clusters) may still follow that rule.
            None => self.rules.just_lapsed(&topic),
        };
        let Some(retention) = retention else {
            then(Err(DeliverError::History(HistoryError::NotKept)));
            return;
        };
        let attempt = Call { topic: (&topic).into(), retention, ..call.clone() };
        self.clone().call_once(&topic.clone(), attempt, move |reply| match reply {
            // Never repeat a deletion that may have succeeded. It could delete later messages.
            Err(DeliverError::Unknown) if call.deletes => then(reply),
            Err(DeliverError::NO_PRIMARY | DeliverError::Unknown)
                if self.host.now() + BACKOFF.pause(retries) < deadline =>
            {
                self.host.clone().after(BACKOFF.pause(retries), move || {
                    self.attempt_until(topic, call, deadline, retries + 1, then);
                });
            }
            reply => then(reply),
        });
    }

    /// Makes one attempt. If the primary is *unfit* (it does not respond, or its replica of the
    /// directory is behind), the standby gets the call and takes over.
    pub(super) fn call_once(
        &self,
        topic: &Topic,
        mut call: Call,
        then: impl Then<Result<Reply, DeliverError>>,
    ) {
        // Requests with the same lane arrive in order.
        let lane = topic.id().0;
        let partition = partition_of(topic.id());
        let (Assignment { term, primary, standby }, fan_out) = self
            .host
            .directory(|directory| (directory.assignment(partition), fan_out_time(directory)));

        let to = match (primary, standby) {
            (Some(primary), Some(standby))
                if self.peers.is_unfit(primary) && !self.host.is_behind(standby.node) =>
            {
                // Tell the standby that the primary of this term is unfit.
                call.silent_term = Some(term);
                Some(standby)
            }
            // If the partition is not assigned yet, call its preferred node.
            _ => primary
                .or(standby)
                .or_else(|| self.candidates.for_partition(partition).first().copied()),
        };
        let Some(to) = to else {
            // As with a response, call `then` only after this function has returned.
            self.host.after(Duration::ZERO, || then(Err(DeliverError::NO_PRIMARY)));
            return;
        };
        // An append takes longer: the primary delivers the new entries to the topic's connections
        // before it responds.
        let timeout =
            CHANGE_TIMEOUT + if call.entries.is_empty() { Duration::ZERO } else { fan_out };
        self.peers.call_unless_silent(to, lane, Rpc::Call(call), timeout, |reply| {
            then(match reply {
                Ok(reply) => match reply.verdict() {
                    // `Early` means that the history lacks preceding entries. It is passed on.
                    Verdict::Done | Verdict::Early => Ok(reply),
                    Verdict::Full => Err(DeliverError::Overloaded),
                    Verdict::Refused => Err(DeliverError::NO_PRIMARY),
                    _ => Err(DeliverError::Unknown),
                },
                Err(PostError::Refused(_) | PostError::NotSent) => Err(DeliverError::NO_PRIMARY),
                Err(PostError::Unknown) => Err(DeliverError::Unknown),
            });
        });
    }
}
