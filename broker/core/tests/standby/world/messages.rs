//! Messages to the client, and their copies.

use super::*;

impl World {
    pub(super) fn is_owner(&self, index: usize) -> bool {
        let entry = self.nodes[index].replica.entry(CONNECTION);
        entry.is_some_and(|entry| entry.owner == self.nodes[index].run)
    }

    // ---- publishers ----

    pub(super) fn publish(&mut self, index: usize) {
        let topic = TOPICS[self.chance.below(2) as usize];
        let length = self.log.len();
        let node = &mut self.nodes[index];
        let publisher = node.publishers.entry(topic).or_default();
        publisher.number += 1;
        let id = PublicationId { publisher: node.run, topic, number: publisher.number };
        if publisher.unsettled.is_empty() {
            publisher.runs = node.replica.runs_with(topic).map(|(run, _)| run).collect();
        }
        publisher.unsettled.push_back((id, length));
        publisher.unanswered.insert(id, Some(BTreeSet::new()));
        let runs = publisher.runs.clone();
        runs.into_iter().for_each(|run| self.publish_to(index, id, run));
        self.settle(index);
    }

    fn publish_to(&mut self, index: usize, id: PublicationId, to: NodeRun) {
        let is_lost = self.chance.one_in(300);
        let publisher = self.nodes[index].publishers.get_mut(&id.topic).expect("it publishes");
        let unanswered = publisher.unanswered.get_mut(&id).expect("it is new");
        if is_lost {
            *unanswered = None;
        } else {
            unanswered.iter_mut().for_each(|runs| runs.extend([to]));
            self.send(id.publisher, to, Message::Publish(id));
        }
    }

    /// Sends messages that wait for the synchronization to the runs that the replica has learned of.
    pub(super) fn settle(&mut self, index: usize) {
        for topic in TOPICS {
            let node = &mut self.nodes[index];
            let Some(publisher) = node.publishers.get_mut(&topic) else { continue };
            let applied = node.applied;
            if publisher.unsettled.front().is_none_or(|(_, length)| *length > applied) {
                continue;
            }
            let known: BTreeSet<_> = node.replica.runs_with(topic).map(|(run, _)| run).collect();
            let new: Vec<_> = known.difference(&publisher.runs).copied().collect();
            let waiting: Vec<_> = publisher.unsettled.iter().map(|(id, _)| *id).collect();
            publisher.runs.extend(&new);
            let mut settled = Vec::new();
            while let Some((id, _)) =
                publisher.unsettled.pop_front_if(|(_, length)| *length <= applied)
            {
                settled.push(id);
            }
            for id in waiting {
                new.iter().for_each(|run| self.publish_to(index, id, *run));
            }
            settled.into_iter().for_each(|id| self.see_answers(index, id));
        }
    }

    /// The publisher is told that all nodes have the message. Connections of evicted runs have ended or moved.
    fn see_answers(&mut self, index: usize, id: PublicationId) {
        let node = &mut self.nodes[index];
        let Some(publisher) = node.publishers.get_mut(&id.topic) else { return };
        if publisher.unsettled.iter().any(|(other, _)| *other == id) {
            return;
        }
        let Some(Some(unanswered)) = publisher.unanswered.get_mut(&id) else { return };
        unanswered.retain(|run| node.replica.is_current(*run));
        if unanswered.is_empty() {
            publisher.unanswered.remove(&id);
            self.promised.push(id);
        }
    }

    pub(super) fn see_evictions(&mut self, index: usize) {
        for topic in TOPICS {
            let publisher = self.nodes[index].publishers.get(&topic);
            let ids = publisher.map_or(Vec::new(), |one| one.unanswered.keys().copied().collect());
            ids.into_iter().for_each(|id| self.see_answers(index, id));
        }
        let node = &self.nodes[index];
        if let Some(entry) = node.replica.entry(CONNECTION)
            && entry.owner != node.run
            && node.replica.holder(entry) == Some(node.run)
        {
            self.take_over(index);
        }
        let node = &self.nodes[index];
        let is_over = |run: NodeRun| !node.replica.is_current(run);
        let standby = node.owned.as_ref().and_then(|owned| owned.protection.standby());
        if let Some(standby) = standby.filter(|standby| is_over(*standby)) {
            self.on_standby_failed(index, standby, None);
        }
        self.see_flushed(index);
    }

    // ---- the owner ----

    pub(super) fn on_message(&mut self, index: usize, from: NodeRun, message: Message) {
        let (now, run) = (self.instant(), self.nodes[index].run);
        if !self.nodes[index].may_act(self.now) {
            if let Message::Publish(id) = message {
                self.send(run, from, Message::Published(id, false));
            }
            return;
        }
        match message {
            Message::Publish(id) => {
                if self.nodes[index].owned.is_some() {
                    self.accept(index, id);
                } else if let Some(copy) = &mut self.nodes[index].copy {
                    copy.messages.on_published(now, LIMITS, id, (frame_of(id), None));
                }
                self.send(run, from, Message::Published(id, true));
            }
            Message::Published(id, is_known) => {
                let publisher = self.nodes[index].publishers.get_mut(&id.topic);
                let unanswered = publisher.and_then(|one| one.unanswered.get_mut(&id));
                match (unanswered, is_known) {
                    (Some(Some(runs)), true) => drop(runs.remove(&from)),
                    (Some(unanswered), false) => *unanswered = None,
                    (Some(None) | None, _) => (),
                }
                self.see_answers(index, id);
            }
            Message::Copied => match self.bug {
                Some(Bug::SkipsFlush) => self.on_synchronized(index, from),
                _ => self.flush(index),
            },
            Message::Flush(number) => self.synchronize(index, Then::Flush(from, number)),
            Message::Flushed(number) => {
                if let Some((current, runs)) = &mut self.nodes[index].flush
                    && *current == number
                {
                    runs.remove(&from);
                }
                self.see_flushed(index);
            }
            Message::Confirmed(record) => {
                let Some(owned) = &mut self.nodes[index].owned else { return };
                let next = owned.protection.on_confirmed(from, record);
                self.perform(index, next);
            }
            Message::Refused(record) => self.on_standby_failed(index, from, Some(record)),
            Message::Record(number, record) => self.on_record(index, from, number, record),
            Message::TakeOver => self.take_over(index),
            Message::TakenOver(record) => {
                let Some(owned) = &mut self.nodes[index].owned else { return };
                let next = owned.protection.on_confirmed(from, record);
                self.perform(index, next);
                self.synchronize(index, Then::SeeRemoved);
            }
        }
    }

    fn accept(&mut self, index: usize, id: PublicationId) {
        let now = self.instant();
        let Some(owned) = &mut self.nodes[index].owned else { return };
        if !owned.received.on_received(now, id) {
            return;
        }
        let pushed = owned.messages.push(now, LIMITS, frame_of(id), None);
        let Pushed::Sent(number) = pushed else { panic!("the limits are high") };
        owned.ids.insert(number, id);
        self.send_record(index, Record::Message { number, id });
        let Some(owned) = &mut self.nodes[index].owned else { return };
        let held = match self.bug {
            Some(Bug::WritesAtOnce) => Some(number),
            _ => owned.protection.hold(number),
        };
        held.into_iter().for_each(|number| self.write(index, number));
    }

    pub(super) fn send_record(&mut self, index: usize, record: Record) {
        let run = self.nodes[index].run;
        let Some(owned) = &mut self.nodes[index].owned else { return };
        let Some(standby) = owned.protection.standby() else { return };
        let number = match record {
            Record::HandOver => owned.protection.hand_over(),
            _ => owned.protection.next_record(),
        };
        let Some(number) = number else { return };
        if !self.chance.one_in(500) {
            self.send(run, standby, Message::Record(number, record));
        }
        self.schedule(STANDBY_TIMEOUT, Event::Late(run, standby, number));
    }

    fn write(&mut self, index: usize, number: u64) {
        let Some(owned) = &mut self.nodes[index].owned else { return };
        owned.written = owned.written.max(number);
        let message = owned.messages.get(number).map(|(frame, _)| frame.numbered(number));
        if self.client.at == Some(index) {
            message.into_iter().for_each(|message| self.deliver(message));
        }
    }

    pub(super) fn deliver(&mut self, message: posthorn_core::connection::message::Message) {
        let delay = self.chance.up_to(Duration::from_millis(5));
        self.client_lane = self.client_lane.max(self.now + delay) + Duration::from_nanos(1);
        let after = self.client_lane - self.now;
        self.schedule(after, Event::Deliver(self.client.socket, message));
    }

    pub(super) fn perform(&mut self, index: usize, Next { effects, change }: Next<u64>) {
        effects.into_iter().for_each(|number| self.write(index, number));
        let node = &mut self.nodes[index];
        let (standby, then) = match change {
            None => return,
            Some(Change::Name(standby)) => (Some(standby), Then::Named(standby)),
            Some(Change::Remove) => {
                self.outcome.removed += 1;
                (None, Then::Removed)
            }
        };
        let change = node.batcher.on_standby(CONNECTION, standby);
        node.on_commit.push((change, then));
        self.propose(index);
    }

    pub(super) fn on_standby_failed(
        &mut self,
        index: usize,
        standby: NodeRun,
        refused: Option<u64>,
    ) {
        let Some(owned) = &mut self.nodes[index].owned else { return };
        let mut next = owned.protection.on_failed(standby, refused);
        if self.bug == Some(Bug::ContinuesAlone) && next.change.is_some() {
            next.effects = owned.protection.release();
            owned.protection = Protection::default();
        }
        self.perform(index, next);
    }

    /// Chooses a standby, and sends it a copy.
    pub(super) fn protect(&mut self, index: usize) {
        let run = self.nodes[index].run;
        let replica = &self.nodes[index].replica;
        let others: Vec<_> =
            replica.current_runs().map(|(run, _)| run).filter(|other| *other != run).collect();
        if others.is_empty() {
            return;
        }
        let standby = others[self.chance.below(others.len() as u64) as usize];
        let Some(owned) = &mut self.nodes[index].owned else { return };
        let messages: Vec<_> = owned.messages.iter().map(|(number, ..)| number).collect();
        let last = messages.first().map_or(owned.messages.last(), |first| first - 1);
        let copy = Record::Copy { last, received: owned.received.clone() };
        let messages =
            messages.into_iter().map(|number| Record::Message { number, id: owned.ids[&number] });
        let records: Vec<_> = [copy].into_iter().chain(messages).collect();
        let first = owned.protection.begin(standby, records.len() as u64);
        owned.copied_from = first;
        for (number, record) in (first..).zip(records) {
            self.send(run, standby, Message::Record(number, record));
            self.schedule(STANDBY_TIMEOUT, Event::Late(run, standby, number));
        }
    }

    /// Waits until messages that were published earlier have arrived.
    fn flush(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let (run, number) = (node.run, self.scheduled);
        let others: BTreeSet<_> =
            node.replica.current_runs().map(|(run, _)| run).filter(|other| *other != run).collect();
        node.flush = Some((number, others.clone()));
        others.into_iter().for_each(|other| self.send(run, other, Message::Flush(number)));
    }

    fn see_flushed(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let Some((_, runs)) = &mut node.flush else { return };
        runs.retain(|run| node.replica.is_current(*run));
        if runs.is_empty() {
            node.flush = None;
            let standby = node.owned.as_ref().and_then(|owned| owned.protection.standby());
            standby.into_iter().for_each(|standby| self.on_synchronized(index, standby));
        }
    }

    fn on_synchronized(&mut self, index: usize, standby: NodeRun) {
        let Some(owned) = &mut self.nodes[index].owned else { return };
        let next = match owned.protection.standby() == Some(standby) {
            true => owned.protection.on_synchronized(owned.copied_from),
            false => Next::nothing(),
        };
        self.perform(index, next);
    }

    // ---- the standby ----

    fn on_record(&mut self, index: usize, owner: NodeRun, number: u64, record: Record) {
        let (now, run) = (self.instant(), self.nodes[index].run);
        if let Record::Copy { last, received } = record {
            if self.nodes[index].owned.is_some() {
                return;
            }
            let messages = CopiedMessages::new(number, last, received);
            let node = &mut self.nodes[index];
            node.copy = Some(Copy { owner, messages, is_taking_over: false, asked: None });
            let add = |topic| TopicChange { topic, is_added: true };
            let changes = TOPICS.map(|topic| node.batcher.on_topic(add(topic)));
            node.on_commit.push((changes[1], Then::Copied(owner)));
            self.propose(index);
            return self.send(run, owner, Message::Confirmed(number));
        }
        let accepts = self.bug == Some(Bug::ConfirmsWhileTakingOver);
        let copy = self.nodes[index].copy.as_mut();
        let copy = copy.filter(|copy| copy.owner == owner && (!copy.is_taking_over || accepts));
        let mut accepted = None;
        if let Some(copy) = copy
            && copy.messages.accept_record(number)
        {
            accepted = Some(copy);
        }
        let Some(copy) = accepted else { return self.send(run, owner, Message::Refused(number)) };
        match record {
            Record::Copy { .. } => (),
            Record::Message { number, id } => {
                let known = (self.bug != Some(Bug::ForgetsReceived)).then_some(id);
                if !(copy.is_taking_over && accepts) {
                    copy.messages.on_numbered(now, LIMITS, number, known, (frame_of(id), None));
                }
            }
            Record::Acknowledged(number) => copy.messages.on_acknowledged(number),
            Record::HandOver => {
                copy.asked = Some(number);
                return self.take_over(index);
            }
        }
        self.send(run, owner, Message::Confirmed(number));
    }

    pub(super) fn take_over(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let Some(copy) = node.copy.as_mut().filter(|copy| !copy.is_taking_over) else { return };
        copy.is_taking_over = true;
        let change = node.batcher.on_take_over(CONNECTION);
        node.on_commit.push((change, Then::TakenOver));
        self.propose(index);
    }

    // ---- the client ----
}
