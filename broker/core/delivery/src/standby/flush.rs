//! Finds out when everything that the nodes have published so far has reached this node's members.
//!
//! A new standby has none of these messages. So its owner must have numbered them before the standby may take over.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use posthorn_types::ids::NodeRun;
use posthorn_types::sync::Mutex;

use crate::host::{BoxThen, Host, Known, Then};
use crate::interest::Interest;
use crate::local::Local;
use crate::peers::Peers;
use crate::peers::request::{PeerReply, PeerRequest};
use crate::settings::CHANGE_TIMEOUT;
use crate::standby::gate::PublishGate;
use crate::tally::Tally;

/// Asks all runs in rounds, one round at a time.
pub(crate) struct Flushes<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<Local<H>>,
    interest: Arc<Interest<H>>,
    gate: Arc<PublishGate<H>>,
    /// Set during a round, with the callers that share the next one.
    next: Mutex<Option<Callers>>,
}

/// By API.
type Callers = BTreeMap<Arc<str>, Vec<BoxThen<bool>>>;

impl<H: Host> Flushes<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<Local<H>>,
        interest: &Arc<Interest<H>>,
        gate: &Arc<PublishGate<H>>,
    ) -> Arc<Self> {
        Arc::new(Flushes {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            interest: interest.clone(),
            gate: gate.clone(),
            next: Mutex::default(),
        })
    }

    pub(super) fn flush(self: &Arc<Self>, api: Arc<str>, then: BoxThen<bool>) {
        let mut next = self.next.lock();
        let is_idle = next.is_none();
        next.get_or_insert_default().entry(api).or_default().push(then);
        drop(next);
        if is_idle {
            self.begin_round();
        }
    }

    fn begin_round(self: &Arc<Self>) {
        let mut next = self.next.lock();
        next.take_if(|callers| callers.is_empty());
        let Some(callers) = next.as_mut().map(mem::take) else { return };
        drop(next);
        let this = self.clone();
        let all = Tally::new(true, move |is_done| {
            let local = this.local.clone();
            this.gate.when_passed(move |()| {
                for (api, callers) in callers {
                    let paced = local.repairing.clone();
                    local.rounds.when_applied(&api, move |()| {
                        paced.for_each(callers.into_iter(), move |then| then(is_done));
                    });
                }
            });
            this.begin_round();
        });
        let this = self.clone();
        // Then this replica knows every run that may have published.
        self.host.synchronize(None, move |known| {
            let host = &this.host;
            let Some(run) = host.lease_status().may_act().filter(|_| known == Known::Everything)
            else {
                return all.add(|is_done| *is_done = false);
            };
            let runs: Vec<_> =
                host.directory(|all| all.current_runs().map(|(run, _)| run).collect());
            for other in runs.into_iter().filter(|other| *other != run) {
                let (this, all) = (this.clone(), all.split());
                host.send(other, 0, PeerRequest::Flush(run), CHANGE_TIMEOUT, move |reply| {
                    let is_flushed = match reply {
                        Ok(PeerReply::Flush(is_flushed)) => is_flushed,
                        // The publishes of an evicted run do not count as complete.
                        _ => !this.peers.is_current(other),
                    };
                    all.add(|is_done| *is_done &= is_flushed);
                });
            }
            this.interest.barriers.when_ended(|()| all.finish());
        });
    }

    /// Another node asks for what this node has published. True once that has arrived there.
    pub(crate) fn on_flush(self: &Arc<Self>, to: NodeRun, then: impl Then<bool>) {
        let host = self.host.clone();
        // Later publishes find that node's standbys through their own barriers. So this replica may be behind.
        self.interest.barriers.when_ended(move |()| {
            let Some(run) = host.lease_status().known() else { return then(false) };
            if host.directory(|all| all.latest(to.node)) < Some(to.incarnation) {
                // Nothing was sent to a run that this replica has never known.
                return then(true);
            }
            let all = Tally::new(true, then);
            for lane in 0..host.lanes() {
                let all = all.split();
                // A lane keeps its order, so the reply shows that all earlier requests have arrived.
                let empty = PeerRequest::Records(run, Cow::default());
                host.send(to, lane, empty, CHANGE_TIMEOUT, |reply| {
                    all.add(|is_done| *is_done &= matches!(reply, Ok(PeerReply::Records(_))));
                });
            }
            all.finish();
        });
    }

    pub(super) fn len(&self) -> usize {
        self.next.lock().as_ref().map_or(0, |next| next.len() + 1)
    }
}
