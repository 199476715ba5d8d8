//! Watches of members at every node. They outlive the runs of their nodes, and their readers check
//! the news.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_delivery::groups::watches::{MemberNews, Watch};
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::member_view::MemberEvent;
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::topic::{Audience, Topic};

use crate::clients::user_of;
use crate::coverage::Happened;
use crate::host::SimulatedHost;
use crate::world::{STEP, World};

/// The most watches of one process.
const READERS_MAX: usize = 2;
/// How long a view waits for the new node of a member.
const MOVE_MAX: Duration = Duration::from_secs(10);

/// A watch, and the members that it has shown.
pub(crate) struct WatchReader {
    audience: Audience,
    /// `None` until the watch has begun.
    watch: Arc<Mutex<Option<Result<Watch<SimulatedHost>, DeliverError>>>>,
    began_at: Duration,
    /// The run of its node when the watch began.
    run: Option<NodeRun>,
    /// The members at that time, with their owners.
    earlier: BTreeSet<(ConnectionId, NodeRun)>,
    /// Since when each connection is a member, according to the news. `None` before the first news.
    members: Option<BTreeMap<ConnectionId, Duration>>,
}

impl World {
    /// Lets each reader take its news. At random, ends watches and begins others.
    pub(crate) fn turn_watches(&mut self) {
        for index in 0..self.machines.len() {
            let Some(process) = &mut self.machines[index].process else { continue };
            let mut readers = std::mem::take(&mut process.readers);
            let run = process.run();
            readers.retain_mut(|reader| {
                self.take_news(reader, run) && (self.is_calm || !self.chance.one_in(1000))
            });
            if !self.is_calm && readers.len() < READERS_MAX && self.chance.one_in(20) {
                readers.extend(self.begin_watch(index));
            }
            self.machines[index].process.as_mut().expect("it runs").readers = readers;
        }
    }

    /// Checks that every reader knows exactly the members, and then ends the watches. Call this
    /// once all faults are over.
    pub(crate) fn assert_watches_agree(&mut self) {
        // A member that has ended while it moved is the last to leave.
        for _ in 0..(2 * MOVE_MAX).div_duration_f64(STEP) as u32 {
            if self.wrong_views().is_empty() {
                break;
            }
            self.step();
        }
        assert_eq!(self.wrong_views(), [""; 0], "watches do not show the members");

        for process in self.machines.iter_mut().flat_map(|machine| &mut machine.process) {
            for reader in std::mem::take(&mut process.readers) {
                if reader.run.is_some() && reader.run != process.run() {
                    self.coverage.count(Happened::WatchOutlivedRun);
                }
                drop(reader.watch.lock().take());
            }
        }
    }

    /// Describes each watch that does not show the true members.
    fn wrong_views(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for process in self.processes() {
            let node = process.node;
            for WatchReader { audience, members, .. } in &process.readers {
                let truth: Vec<_> =
                    self.members_of(audience).into_iter().map(|(id, _)| id).collect();
                let shown =
                    members.as_ref().map(|members| members.keys().copied().collect::<Vec<_>>());
                if shown.as_ref() != Some(&truth) {
                    wrong.push(format!("{audience:?} at {node}: {shown:?} instead of {truth:?}"));
                }
            }
        }
        wrong
    }

    fn begin_watch(&mut self, index: usize) -> Option<WatchReader> {
        let id = self.chance.pick(&self.clients.keys().copied().collect::<Vec<_>>())?;
        let group = self.chance.pick(&self.clients[&id].groups.keys().cloned().collect::<Vec<_>>());
        let audience = match (self.chance.below(4), group) {
            (0, Some(group)) => Audience::Group(group),
            (0 | 1, _) => Audience::User(user_of(id)),
            _ => Audience::Everyone,
        };
        let topic = Topic { api: "api".into(), stage: "stage".into(), audience: audience.clone() };

        let process = self.machines[index].process.as_ref()?;
        let watch = Arc::<Mutex<_>>::default();
        let slot = watch.clone();
        process.delivery.watches().begin(topic, || (), move |begun| *slot.lock() = Some(begun));
        let run = process.run();
        let earlier = self.members_of(&audience);
        Some(WatchReader { audience, watch, began_at: self.now, run, earlier, members: None })
    }

    /// Takes and checks the next news of a watch. Returns false if the watch has failed.
    fn take_news(&mut self, reader: &mut WatchReader, run: Option<NodeRun>) -> bool {
        let news = match &*reader.watch.lock() {
            Some(Ok(watch)) => watch.take().expect("the reader keeps up"),
            Some(Err(_)) => return false,
            None => None,
        };
        match news {
            Some(MemberNews::All(listed)) => {
                let listed: BTreeMap<_, _> =
                    listed.iter().map(|member| (member.connection, reader.began_at)).collect();
                for (id, _) in self.members_of(&reader.audience).intersection(&reader.earlier) {
                    assert!(
                        listed.contains_key(id),
                        "the list of {:?} lacks {id}",
                        reader.audience
                    );
                }
                assert!(reader.members.replace(listed).is_none(), "a reader got two lists");
            }
            Some(MemberNews::Changes(events)) => {
                for event in &events {
                    self.on_member_event(reader, run, event);
                }
            }
            None => (),
        }
        true
    }

    fn on_member_event(
        &mut self,
        reader: &mut WatchReader,
        run: Option<NodeRun>,
        event: &MemberEvent,
    ) {
        self.trace(format_args!("a watch of {:?} at {run:?} shows {event:?}", reader.audience));
        let members = reader.members.as_mut().expect("the list comes first");
        let id = event.member().connection;
        match event {
            MemberEvent::Joined(_) => {
                assert_eq!(members.insert(id, self.now), None, "{id} joins twice");
            }
            MemberEvent::Changed(_) => panic!("{id} has no state"),
            MemberEvent::Left(_) => {
                let since = members.remove(&id).unwrap_or_else(|| panic!("{id} leaves twice"));
                // A connection leaves its user and its stage only by ending.
                let may_leave = matches!(reader.audience, Audience::Group(_))
                    || reader.run != run
                    || since + MOVE_MAX <= self.now + STEP;
                let lives = self.living().any(|handle| handle.info.connection == id);
                assert!(may_leave || !lives, "{id} is open, but has left {:?}", reader.audience);
                self.coverage.count(Happened::SeenLeaving);
            }
        }
    }

    fn members_of(&self, audience: &Audience) -> BTreeSet<(ConnectionId, NodeRun)> {
        let members = self.living().filter(|handle| {
            handle.read(|session| session.profile.audiences(&handle.info)).contains(audience)
        });
        members.map(|handle| (handle.info.connection, handle.owner)).collect()
    }
}
