//! *Permits*: the promise of a connection's standby not to take it over for a short time.
//!
//! The *standby* is another node with a copy of the connection. It can take over while the *owner*,
//! the node that serves the connection, is still a working member of the cluster and knows nothing
//! of the takeover. Both nodes would then act for the client, for example call its backend.
//!
//! So the owner acts for the client only with a permit, which it requests in a *record* (a numbered
//! message to the standby). The owner counts the permit's time from sending the request, and the
//! standby from the request's arrival. So the permit ends at the owner before it ends at the
//! standby.

use std::mem;
use std::time::Duration;

use posthorn_cluster::leases::liveness::BootTime;

use crate::effects::Effects;

/// The shortest permit. Including the margin for clocks (see `kept_for`), it lasts as long as a
/// resuming client waits for a silent owner anyway.
const DURATION_MIN: Duration = Duration::from_millis(200);
/// The longest permit. It is longer than an owner waits for a response.
const DURATION_MAX: Duration = Duration::from_secs(10);

/// Whether a node may act for a connection at this moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permit {
    Granted,
    /// The node must wait until it has its lease again, the cluster's permission to act at all.
    Paused,
    /// The node must wait until the standby has responded, or the cluster has decided which node is
    /// the owner.
    Pending,
    /// The node may never act for the connection again: the connection has moved, or the run that
    /// owned it is over.
    Lost,
}

/// The permits of one connection, at its owner. Only one is requested at a time.
pub(crate) struct Permits<R> {
    /// When the last permit ends.
    ends_at: Option<BootTime>,
    /// The number of the record that requests the next permit, and when that permit will end.
    requested: Option<(u64, BootTime)>,
    /// The callers that wait for the next permit.
    waiting: Vec<R>,
    /// The duration in the last request.
    duration: Duration,
    /// Whether the last permit has arrived, but no check has found it valid. It may have ended
    /// before it could be used.
    is_unused: bool,
}

impl<R> Default for Permits<R> {
    fn default() -> Permits<R> {
        Permits {
            ends_at: None,
            requested: None,
            waiting: Vec::new(),
            duration: DURATION_MIN,
            is_unused: false,
        }
    }
}

impl<R> Permits<R> {
    /// Whether a permit is valid now. If so, it counts as used.
    pub(crate) fn is_valid(&mut self, now: BootTime) -> bool {
        let is_valid = self.ends_at.is_some_and(|ends_at| now < ends_at);
        if is_valid {
            self.is_unused = false;
        }
        is_valid
    }

    /// Makes the caller wait until the next permit has arrived, or never will. Returns the duration
    /// to request in the record with the number `record`, or `None` if an earlier request is in
    /// flight.
    pub(crate) fn request(&mut self, now: BootTime, record: u64, caller: R) -> Option<Duration> {
        self.waiting.push(caller);
        if self.requested.is_some() {
            return None;
        }
        // Over a slow link, short permits would all end before they arrive. So double the duration
        // after an unused permit, and shorten it again after a used one.
        let duration = if self.is_unused { self.duration * 2 } else { self.duration * 3 / 4 };
        self.duration = duration.clamp(DURATION_MIN, DURATION_MAX);
        self.requested = Some((record, BootTime(now.0 + self.duration)));
        Some(self.duration)
    }

    /// Notes that the standby has accepted all records up to `record`. That grants the permit which
    /// one of them has requested.
    pub(crate) fn on_confirmed(&mut self, record: u64, out: &mut Effects<R>) {
        if let Some((_, ends_at)) = self.requested.take_if(|(requested, _)| *requested <= record) {
            self.ends_at = Some(ends_at);
            self.is_unused = true;
            out.respond_to_all(mem::take(&mut self.waiting), Ok(()));
        }
    }

    /// Gives up the permit, and responds to the waiting callers. The standby is no longer bound by
    /// its promise, or no longer the standby.
    pub(crate) fn revoke(&mut self, out: &mut Effects<R>) {
        out.respond_to_all(mem::take(self).waiting, Ok(()));
    }
}

/// How long a standby keeps a promise of this duration. It adds 50 %, because its clock may be that
/// much faster than the owner's.
pub(crate) fn kept_for(duration: Duration) -> Duration {
    duration.min(DURATION_MAX) * 3 / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> BootTime {
        BootTime(Duration::from_millis(ms))
    }

    #[test]
    fn a_permit_counts_from_its_request_and_grows_until_it_outlasts_the_round_trip() {
        let (mut permits, mut out) = (Permits::default(), Effects::default());
        let mut seen = Vec::new();
        for (record, asked_at) in [(1, 0), (2, 500), (3, 1000)] {
            let duration = permits.request(at(asked_at), record, ());
            assert_eq!(permits.request(at(asked_at), record + 1, ()), None, "one at a time");
            permits.on_confirmed(record - 1, &mut out);
            assert!(out.responses.is_empty() && !permits.is_valid(at(asked_at)));
            permits.on_confirmed(record, &mut out);
            assert_eq!(mem::take(&mut out.responses).len(), 2);
            seen.push((duration.unwrap().as_millis(), permits.is_valid(at(asked_at + 500))));
        }
        assert_eq!(seen, [(200, false), (400, false), (800, true)]);
        permits.revoke(&mut out);
        assert!(!permits.is_valid(at(1500)));
    }
}
