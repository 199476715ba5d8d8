//! Lets a publish succeed without a silent node, if all its connections of the stage have standbys.
//!
//! The other nodes of the topic take over the members that it owns, and stop using it as the standby of theirs. Then no member
//! depends on it, even if it is still alive. A connection without a standby may be a member, so the publish waits for that node.

use std::sync::Arc;

use crate::cluster::homes::VERSION;
use crate::delivery::Delivery;
use crate::delivery::host::{BoxThen, Host, Known, Then};
use crate::delivery::question::{Question, Reply, Rescue, Verdict, is_done, pack, unpack};
use crate::delivery::records::CHANGE_TIMEOUT;
use crate::delivery::tally::Tally;
use crate::ids::NodeRun;
use crate::message::topic::Topic;
use crate::session::{Session, StandbyEvent};

impl<H: Host> Delivery<H> {
    /// Continues only if no member of the topic depends on the run any more.
    pub(super) fn rescue(self: Arc<Self>, silent: NodeRun, topic: Topic, then: impl Then<()>) {
        self.clone().when_dispensable(silent, topic, move |topic| {
            let (delivery, id) = (self.clone(), topic.id());
            let question =
                Question::Rescue(Rescue { topic: (&topic).into(), silent: pack(silent) });
            let rescued = Tally::new(true, move |is_rescued| {
                if is_rescued {
                    // It may have taken a member over meanwhile.
                    delivery.when_dispensable(silent, topic, |_| then(()));
                }
            });
            for run in self.runs_with(id).into_iter().filter(|run| *run != silent) {
                let rescued = rescued.split();
                self.ask((run, id.0), question.clone(), CHANGE_TIMEOUT, move |reply| {
                    rescued.add(|all| *all &= is_done(&reply));
                });
            }
            rescued.finish();
        });
    }

    fn when_dispensable(self: Arc<Self>, silent: NodeRun, topic: Topic, then: impl Then<Topic>) {
        self.host.clone().synchronize(None, move |known| {
            if known == Known::Everything && self.is_dispensable(silent, &topic) {
                then(topic);
            }
        });
    }

    /// As far as this replica knows.
    pub(super) fn is_dispensable(&self, silent: NodeRun, Topic { api, stage, .. }: &Topic) -> bool {
        self.host
            .directory(|all| all.version() >= VERSION && !all.has_unprotected(silent, api, stage))
    }

    pub(super) fn on_rescue(self: &Arc<Self>, rescue: &Rescue, then: BoxThen<Reply>) {
        let (silent, mut members) = (unpack(rescue.silent), Vec::new());
        let depends = |session: &Session<_>| session.may_depend_on(silent);
        self.members.for_each(&(&rescue.topic).into(), |handle| {
            members.extend(handle.read(depends).then(|| handle.clone()));
        });
        let verdict = |is_done| if is_done { Verdict::Done } else { Verdict::Refused };
        let all = Tally::new(true, move |is_done| then(verdict(is_done).into()));
        self.standbys.on_silent(silent, self.host.now());
        for handle in members {
            let (all, own) = (all.split(), handle.clone());
            if handle.read(Session::is_copy) {
                self.take_over(
                    handle.info.connection,
                    Box::new(|is_here| all.add(|all| *all &= is_here)),
                );
                continue;
            }
            handle.with(|session, out| {
                session.on_standby(StandbyEvent::Failed(silent), out);
                let on_settled = move |_| {
                    let has_moved = own.has_moved();
                    all.add(|all| *all &= !has_moved);
                };
                session.when_settled(Box::new(on_settled), out);
            });
        }
        all.finish();
    }
}
