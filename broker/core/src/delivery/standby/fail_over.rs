//! Lets a publish succeed without a silent node, if all its connections of the stage have standbys.
//!
//! The other nodes of the topic take over the members that it owns, and stop using it as the standby of theirs. Then no member
//! depends on it, even if it is still alive. A connection without a standby may be a member, so the publish waits for that node.

use std::sync::Arc;

use posthorn_cluster::assignments::VERSION;
use posthorn_session::{Session, StandbyEvent};
use posthorn_types::ids::NodeRun;
use posthorn_types::message::topic::Topic;

use crate::delivery::host::{BoxThen, Host, Known, Then};
use crate::delivery::interest::Interest;
use crate::delivery::local::Local;
use crate::delivery::peers::Peers;
use crate::delivery::peers::rpc::{FailOverRequest, Reply, Rpc, Verdict, is_done, pack, unpack};
use crate::delivery::settings::CHANGE_TIMEOUT;
use crate::delivery::standby::copies::Copies;
use crate::delivery::tally::Tally;

/// Both sides of a failover: the publisher that asks for it, and the nodes with members.
pub(crate) struct FailOver<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<Local<H>>,
    interest: Arc<Interest<H>>,
    copies: Arc<Copies<H>>,
}

impl<H: Host> FailOver<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<Local<H>>,
        interest: &Arc<Interest<H>>,
        copies: &Arc<Copies<H>>,
    ) -> Arc<Self> {
        Arc::new(FailOver {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            interest: interest.clone(),
            copies: copies.clone(),
        })
    }

    /// Continues only if no member of the topic depends on the run any more.
    pub(crate) fn begin(self: Arc<Self>, silent: NodeRun, topic: Topic, then: impl Then<()>) {
        self.clone().when_fully_replicated(silent, topic, move |topic| {
            let (this, id) = (self.clone(), topic.id());
            let rpc =
                Rpc::FailOver(FailOverRequest { topic: (&topic).into(), silent: pack(silent) });
            let replies = Tally::new(true, move |is_done_everywhere| {
                if is_done_everywhere {
                    // It may have taken a member over meanwhile.
                    this.when_fully_replicated(silent, topic, |_| then(()));
                }
            });
            for run in self.interest.runs_with(id).into_iter().filter(|run| *run != silent) {
                let replies = replies.split();
                self.peers.call(run, id.0, rpc.clone(), CHANGE_TIMEOUT, move |reply| {
                    replies.add(|all| *all &= is_done(&reply));
                });
            }
            replies.finish();
        });
    }

    fn when_fully_replicated(
        self: Arc<Self>,
        silent: NodeRun,
        topic: Topic,
        then: impl Then<Topic>,
    ) {
        self.host.clone().synchronize(None, move |known| {
            if known == Known::Everything && self.is_fully_replicated(silent, &topic) {
                then(topic);
            }
        });
    }

    /// Whether all of the run's connections of the stage have a standby, as far as this replica knows.
    pub(crate) fn is_fully_replicated(
        &self,
        silent: NodeRun,
        Topic { api, stage, .. }: &Topic,
    ) -> bool {
        self.host
            .directory(|all| all.version() >= VERSION && !all.has_unprotected(silent, api, stage))
    }

    /// Takes over the silent run's members of the topic, and gives it up as the standby of this node's.
    pub(crate) fn on_request(self: &Arc<Self>, request: &FailOverRequest, then: BoxThen<Reply>) {
        let (silent, mut members) = (unpack(request.silent), Vec::new());
        let depends = |session: &Session<_>| session.may_depend_on(silent);
        self.local.members.for_each(&(&request.topic).into(), |handle| {
            members.extend(handle.read(depends).then(|| handle.clone()));
        });
        let verdict = |is_done| if is_done { Verdict::Done } else { Verdict::Refused };
        let all = Tally::new(true, move |is_done| then(verdict(is_done).into()));
        self.local.replicator.silent_standbys().insert(silent, self.host.now());
        for handle in members {
            let (all, member) = (all.split(), handle.clone());
            if handle.read(Session::is_copy) {
                self.copies.take_over(
                    handle.info.connection,
                    Box::new(|is_here| all.add(|all| *all &= is_here)),
                );
                continue;
            }
            handle.with(|session, out| {
                session.on_standby(StandbyEvent::Failed(silent), out);
                let on_settled = move |_| {
                    let has_moved = member.has_moved();
                    all.add(|all| *all &= !has_moved);
                };
                session.when_settled(Box::new(on_settled), out);
            });
        }
        all.finish();
    }
}
