//! Connections for which this node is the standby. It takes them over when their owner fails or asks for it.
//!
//! A copy is a member of the connection's topics, so that the directory names this node for them, and messages for the
//! topics arrive here, too. It does nothing else until this node has taken the connection over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use posthorn_cluster::update_batcher::Change;
use posthorn_session::record::{CopyRecord, Numbered, Record, Refused};
use posthorn_session::{Applied, Session};
use posthorn_types::connection::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::history::Replay;
use posthorn_types::message::topic::Audience;

use crate::delivery::history::readers::Readers;
use crate::delivery::host::{BoxThen, Event, Host, Then};
use crate::delivery::interest::Interest;
use crate::delivery::local::Local;
use crate::delivery::local::handle::Handle;
use crate::delivery::peers::Peers;
use crate::delivery::settings::FindProtocol;
use crate::delivery::tally::Tally;

/// How long a copy is kept that the directory does not name.
const UNNAMED_MAX: Duration = Duration::from_secs(30);
/// How often to look for copies to take over or to drop, in addition to each time a run joins or leaves.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The copies of other nodes' connections.
pub struct Copies<H: Host> {
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    local: Arc<Local<H>>,
    interest: Arc<Interest<H>>,
    readers: Arc<Readers<H>>,
    find_protocol: FindProtocol,
    state: Mutex<State<H>>,
}

struct State<H: Host> {
    by_id: BTreeMap<ConnectionId, Copy<H>>,
    /// Number of connections that this node has taken over so far.
    takeovers: u64,
    /// Number of takeovers in progress.
    arriving: usize,
    /// The epoch of the directory at the last review, and when that was.
    reviewed: Option<(u64, Instant)>,
}

struct Copy<H: Host> {
    handle: Arc<Handle<H>>,
    owner: NodeRun,
    since: Instant,
    /// Callers that wait while this node takes the connection over.
    takers: Vec<BoxThen<bool>>,
}

impl<H: Host> Copies<H> {
    pub(crate) fn new(
        host: &Arc<H>,
        peers: &Arc<Peers<H>>,
        local: &Arc<Local<H>>,
        interest: &Arc<Interest<H>>,
        readers: &Arc<Readers<H>>,
        find_protocol: FindProtocol,
    ) -> Arc<Self> {
        let state = State { by_id: BTreeMap::new(), takeovers: 0, arriving: 0, reviewed: None };
        Arc::new(Copies {
            host: host.clone(),
            peers: peers.clone(),
            local: local.clone(),
            interest: interest.clone(),
            readers: readers.clone(),
            find_protocol,
            state: Mutex::new(state),
        })
    }

    pub(crate) fn has(&self, id: ConnectionId) -> bool {
        self.state.lock().by_id.contains_key(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().by_id.len()
    }

    pub(crate) fn handles(&self) -> Vec<Arc<Handle<H>>> {
        self.state.lock().by_id.values().map(|copy| copy.handle.clone()).collect()
    }

    pub(crate) fn takeovers(&self) -> u64 {
        self.state.lock().takeovers
    }

    pub(crate) fn arriving(&self) -> usize {
        self.state.lock().arriving
    }

    /// The copy of a connection of another node.
    pub fn get(&self, id: ConnectionId) -> Option<Arc<Handle<H>>> {
        self.state.lock().by_id.get(&id).map(|copy| copy.handle.clone())
    }

    /// Applies records of another node, and continues once all that they ask for is done.
    pub(crate) fn on_records(
        self: &Arc<Self>,
        owner: NodeRun,
        records: Vec<Numbered>,
        then: impl Then<Refused>,
    ) {
        let (tally, mut refused) = (Tally::new(Refused::new(), then), Refused::new());
        let mut last_payload = None;
        for Numbered { connection, number, mut record } in records {
            if refused.iter().any(|(other, _)| *other == connection) {
                continue;
            }
            if let Record::Message(message) = &mut record {
                // Messages that follow each other may share a payload.
                let payload = message.frame.message().payload.as_ptr_range();
                last_payload.take_if(|(other, _)| *other != payload);
                let charged = || (payload, self.local.budget.charge(&message.frame));
                message.frame = last_payload.get_or_insert_with(charged).1.clone();
            }
            let later = || -> BoxThen<bool> {
                let tally = tally.split();
                let refusal = (connection, number);
                Box::new(move |is_done| tally.add(|all| all.extend((!is_done).then_some(refusal))))
            };
            let applied = match record {
                Record::Copy(copy) => self.begin_copy(connection, owner, number, &copy, later),
                record => self.apply_record(connection, owner, number, record, later),
            };
            refused.extend(applied.is_none().then_some((connection, number)));
        }
        tally.add(|all| all.append(&mut refused));
    }

    /// `None` if it is refused. `later` is called if the result is not known yet.
    fn apply_record(
        self: &Arc<Self>,
        id: ConnectionId,
        owner: NodeRun,
        number: u64,
        record: Record,
        later: impl FnOnce() -> BoxThen<bool>,
    ) -> Option<()> {
        let (handle, now) = (self.get(id)?, self.host.now());
        match handle.with(|session, _| session.on_record(now, owner, number, record))? {
            Applied::Done => (),
            Applied::Groups(groups) => {
                let before = handle.read(|session| session.profile.groups().clone());
                for group in before.difference(&groups) {
                    self.local.members.leave(&handle, Audience::Group(group.clone()));
                }
                let joined = groups.difference(&before).cloned().map(Audience::Group);
                self.join_copy(&handle, joined, later());
            }
            Applied::TakeOver => self.take_over(id, later()),
            Applied::Ended => drop(self.drop_copy(&handle)),
        }
        Some(())
    }

    /// `None` if this node cannot hold the copy.
    fn begin_copy(
        self: &Arc<Self>,
        id: ConnectionId,
        owner: NodeRun,
        number: u64,
        copy: &CopyRecord,
        later: impl FnOnce() -> BoxThen<bool>,
    ) -> Option<()> {
        let (run, since) = (self.host.lease_status().may_act()?, self.host.now());
        let info = ConnectionInfo::decode(id, &copy.context).ok()?;
        let attachment = self.host.attach_copy(&info).filter(|_| !self.local.budget.is_full())?;
        let record = (owner, number, copy);
        let (session, groups) =
            Session::of_copy((since, &self.local.budget), record, self.find_protocol)?;
        let audiences = session.profile.audiences(&info);
        let handle = Handle::new(&self.local, info, run, session, attachment);
        let mut state = self.state.lock();
        let is_moving = state.by_id.get(&id).is_some_and(|other| !other.takers.is_empty());
        // If it has the connection, this node has not noticed yet that it lost it.
        if is_moving || self.local.registry.get(id).is_some() {
            return None;
        }
        let copy = Copy { handle: handle.clone(), owner, since, takers: Vec::new() };
        let former = state.by_id.insert(id, copy);
        self.host.on_event(Event::Copies(state.by_id.len()));
        drop(state);
        let audiences = audiences.into_iter().chain(groups.into_iter().map(Audience::Group));
        self.join_copy(&handle, audiences, later());
        former.into_iter().for_each(|former| self.local.end(&former.handle));
        Some(())
    }

    fn join_copy(
        self: &Arc<Self>,
        handle: &Arc<Handle<H>>,
        audiences: impl Iterator<Item = Audience>,
        then: BoxThen<bool>,
    ) {
        let joins = self.local.members.join(handle, audiences, &Replay::default());
        self.interest.when_joined(handle, joins, |joined| then(joined.is_ok()));
    }

    /// Takes a connection over. From now on, its owner can accept nothing for it. Tells whether this node has it then.
    pub fn take_over(self: &Arc<Self>, id: ConnectionId, then: BoxThen<bool>) {
        let mut state = self.state.lock();
        let copy = state.by_id.get_mut(&id);
        let Some(copy) =
            copy.filter(|copy| copy.handle.with(|session, _| session.begin_takeover()))
        else {
            drop(state);
            return then(self.local.registry.get(id).is_some());
        };
        copy.takers.push(then);
        if copy.takers.len() > 1 {
            return;
        }
        let (this, handle) = (self.clone(), copy.handle.clone());
        state.arriving += 1;
        drop(state);
        let now = self.host.now();
        match handle.read(|session| session.promised_for(now)) {
            Duration::ZERO => this.commit_takeover(handle),
            promised => self.host.after(promised, || this.commit_takeover(handle)),
        }
    }

    fn commit_takeover(self: Arc<Self>, handle: Arc<Handle<H>>) {
        let (this, id) = (self.clone(), handle.info.connection);
        // The directory ignores this if the owner has named another standby before.
        let change = self.host.change(handle.owner, Change::TakenOver(id));
        self.host.when_committed(handle.owner, change, move |is_committed| {
            let copy = handle.clone();
            let finish = Box::new(move |is_owner| {
                this.finish_takeover(&copy, is_owner);
                this.state.lock().arriving -= 1;
            });
            if is_committed { handle.when_owned(finish) } else { finish(false) }
        });
    }

    fn finish_takeover(self: &Arc<Self>, handle: &Arc<Handle<H>>, is_owner: bool) {
        if !is_owner {
            return self.drop_copy(handle).into_iter().for_each(|then| then(false));
        }
        let (now, mut state) = (self.host.now(), self.state.lock());
        state.takeovers += 1;
        handle.with(|session, _| session.take_over(now, state.takeovers));
        // Before the copy is removed, so that every request finds the connection.
        self.local.registry.insert(handle.clone());
        let copy = state.by_id.remove(&handle.info.connection);
        self.host.on_event(Event::Copies(state.by_id.len()));
        drop(state);
        if self.host.lease_status().run != Some(handle.owner) {
            // The run has ended meanwhile, and its other connections may have been closed already.
            handle.close(CloseCause::Fenced);
        }
        self.local.members.show(handle);
        self.readers.read_again(handle, |_| true);
        self.host.on_event(Event::TakenOver(handle.clone()));
        copy.into_iter().flat_map(|copy| copy.takers).for_each(|then| then(true));
    }

    /// Returns the callers that waited for its takeover.
    fn drop_copy(self: &Arc<Self>, handle: &Arc<Handle<H>>) -> Vec<BoxThen<bool>> {
        let (id, mut state) = (handle.info.connection, self.state.lock());
        let is_own = state.by_id.get(&id).is_some_and(|copy| Arc::ptr_eq(&copy.handle, handle));
        let copy = is_own.then(|| state.by_id.remove(&id)).flatten();
        self.host.on_event(Event::Copies(state.by_id.len()));
        drop(state);
        self.local.end(handle);
        copy.map_or(Vec::new(), |copy| copy.takers)
    }

    /// Continues once this node has those of these connections that it is taking over, or whose owner was evicted.
    pub(crate) fn finish_takeovers(
        self: &Arc<Self>,
        mut ids: Vec<ConnectionId>,
        then: impl Then<()>,
    ) {
        let current = self.peers.current_runs();
        let is_moving = |copy: &Copy<H>| !copy.takers.is_empty() || !current.contains(&copy.owner);
        ids.retain(|id| self.state.lock().by_id.get(id).is_some_and(is_moving));
        let tally = Tally::new((), then);
        for id in ids {
            let tally = tally.split();
            self.take_over(id, Box::new(|_| tally.finish()));
        }
        tally.finish();
    }

    /// Takes over the connections of evicted runs, and drops copies that are not needed any more.
    pub(crate) fn review(self: &Arc<Self>) {
        let Some(run) = self.host.lease_status().held() else { return };
        let (epoch, now) = (self.host.directory(|directory| directory.epoch()), self.host.now());
        let mut state = self.state.lock();
        if state.reviewed.is_some_and(|(last, at)| last == epoch && now < at + CHECK_INTERVAL) {
            return;
        }
        state.reviewed = Some((epoch, now));
        let ids: Vec<_> = state.by_id.keys().copied().collect();
        let mut ended: BTreeSet<_> = state.by_id.values().map(|copy| copy.owner).collect();
        drop(state);
        // First, so that the entries below include all that these runs have named.
        self.host.directory(|directory| ended.retain(|owner| directory.is_over(*owner)));
        let mut orphans = 0;
        for id in ids {
            let (is_named, is_orphan) = self.host.directory(|directory| {
                let entry = directory.entry(id).filter(|entry| entry.standby == Some(run));
                (entry.is_some(), entry.is_some_and(|entry| directory.holder(entry) == Some(run)))
            });
            let is_unneeded = |copy: &Copy<H>| {
                let may_be_named = now < copy.since + UNNAMED_MAX && !ended.contains(&copy.owner);
                let is_wanted = is_named || may_be_named;
                copy.takers.is_empty() && !(copy.handle.owner == run && is_wanted)
            };
            let mut state = self.state.lock();
            let is_unneeded = state.by_id.get(&id).is_some_and(is_unneeded);
            let unneeded = is_unneeded.then(|| state.by_id.remove(&id)).flatten();
            drop(state);
            if let Some(copy) = unneeded {
                self.drop_copy(&copy.handle);
            } else if is_orphan {
                orphans += 1;
                self.take_over(id, Box::new(|_| ()));
            }
        }
        if orphans > 0 {
            self.host.on_event(Event::Orphans(run, orphans));
        }
    }
}
