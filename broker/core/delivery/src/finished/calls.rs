//! Makes sure that the abandoned attempts of a backend's call have no effect once the call has
//! succeeded.
//!
//! A backend may give up on an attempt and retry, while the first attempt is still on its way. That
//! attempt may then arrive after the backend's next call, and undo it. Connections cannot always
//! detect the duplicate, because the late attempt may reach connections that no other attempt has
//! reached.
//!
//! All attempts have the same idempotency key. So all [`NodeRun`]s learn the key before the backend
//! learns of its success. The node that would perform an attempt first checks the key.

use std::sync::Arc;
use std::time::Instant;

use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::{DeliverError, Outcome};
use posthorn_types::message::topic::Topic;

use crate::host::{Host, Then};
use crate::local::LocalConnections;
use crate::peers::Peers;
use crate::peers::rpc::{FinishedCall, Rpc, is_done};
use crate::settings::RETRY_PAUSE;
use crate::tally::Tally;

/// Spreads and checks the idempotency keys of calls that have succeeded.
pub struct FinishedCalls<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<LocalConnections<H>>,
}

impl<H: Host> FinishedCalls<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<LocalConnections<H>>,
    ) -> Arc<Self> {
        Arc::new(FinishedCalls { host: host.clone(), peers: peers.clone(), local: local.clone() })
    }

    /// Reports the key of a state-changing call that has succeeded. Calls `then` once every run has
    /// it or is evicted, or with `Unknown` at the deadline.
    pub fn finish_change(
        self: &Arc<Self>,
        api: &str,
        key: u64,
        deadline: Instant,
        then: impl Then<Outcome>,
    ) {
        let call = FinishedCall { api: api.into(), key };
        // The tally calls `then` once it and all parts that were split from it are finished.
        let tally = Tally::new(Ok(()), then);
        self.on_finished(&call);
        for run in self.peers.other_runs() {
            self.clone().notify(run, call.clone(), deadline, tally.split());
        }
        tally.finish();
    }

    /// Reports the key of a publish that has succeeded, and calls `then` once all runs have
    /// responded or failed.
    ///
    /// Like the publish itself, this does not wait for a *silent* run (one that has stopped
    /// responding). That run still gets the key before this node's next publish to the topic,
    /// because both use the same *lane*, an ordered channel.
    pub fn finish_publish(
        &self,
        topic: &Topic,
        key: u64,
        deadline: Instant,
        then: impl Then<Outcome>,
    ) {
        let call = FinishedCall { api: topic.api.to_string(), key };
        let tally = Tally::new(Ok(()), then);
        let lane = topic.id().0;
        let timeout = deadline.saturating_duration_since(self.host.now());
        self.on_finished(&call);
        for run in self.peers.other_runs() {
            let rpc = Rpc::Finished(call.clone());
            if self.peers.is_silent(run) {
                self.peers.call(run, lane, rpc, timeout, drop);
            } else {
                let tally = tally.split();
                self.peers.call_unless_silent(run, lane, rpc, timeout, |_| tally.finish());
            }
        }
        tally.finish();
    }

    /// Sends the key to one run. Repeats that until the run has the key, the run is evicted, or the
    /// deadline is near.
    fn notify(
        self: Arc<Self>,
        run: NodeRun,
        call: FinishedCall,
        deadline: Instant,
        tally: Tally<Outcome>,
    ) {
        let timeout = deadline.saturating_duration_since(self.host.now());
        let rpc = Rpc::Finished(call.clone());
        // The order does not matter, so the key just spreads the requests over the lanes.
        let lane = call.key;
        self.peers.clone().call(run, lane, rpc, timeout, move |response| {
            if is_done(&response) || !self.peers.is_current(run) {
                tally.finish();
            } else if self.host.now() + RETRY_PAUSE >= deadline {
                tally.add(|outcome| *outcome = Err(DeliverError::Unknown));
            } else {
                let host = self.host.clone();
                host.after(RETRY_PAUSE, move || self.notify(run, call, deadline, tally));
            }
        });
    }

    /// Remembers at this node that a call has succeeded.
    pub(crate) fn on_finished(&self, FinishedCall { api, key }: &FinishedCall) {
        self.local.keys.on_finished(self.host.now(), &api.as_str().into(), *key);
    }

    /// Whether this node knows that the call with this API and key has succeeded.
    pub(crate) fn has_succeeded(&self, api: &str, key: Option<u64>) -> bool {
        key.is_some_and(|key| self.local.keys.has(self.host.now(), api, key))
    }
}
