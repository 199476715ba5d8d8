//! Mutation tests: plausible bugs, each with the test that must detect it.
//!
//! `cargo bugs` plants each bug in a copy of the source tree. The named
//! test must then fail.

use std::fs;
use std::path::Path;

/// One bug.
#[derive(Debug, Clone, Copy)]
pub struct Mutant {
    pub name: &'static str,
    /// Relative to the root of the workspace.
    pub file: &'static str,
    /// Must occur exactly once in the file.
    pub old: &'static str,
    pub new: &'static str,
    pub caught_by: Test,
}

/// The narrowest test that detects the bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Test {
    Simulation,
    /// Unit tests of the crate with the bug whose names contain this.
    Unit(&'static str),
    /// Integration tests: the program, and a part of the test's name.
    File(&'static str, &'static str),
    /// A row of the `chaos` binary.
    Row(&'static str),
}

pub const ALL: &[Mutant] = &[
    Mutant {
        name: "ack-before-enqueue",
        file: "broker/core/src/delivery/local/handle.rs",
        old: "(Some(sender), Err(error)) => out.answer(sender, Err(error)),",
        new: "(Some(sender), Err(_)) => out.answer(sender, Ok(())),",
        caught_by: Test::File("cluster", "outcomes::a_full_outbound_queue_rejects"),
    },
    Mutant {
        name: "call-as-a-former-owner",
        file: "broker/core/session/src/replication.rs",
        old: "} else if self.protection.is_unnamed()",
        new: "} else if true",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "send-after-a-queue-or-retry-without-a-lease",
        file: "broker/core/src/delivery/local/owner_check.rs",
        old: "Permit::Paused | Permit::Lost => Step::Withdraw,",
        new: "Permit::Lost if self.host.lease_status().is_held => Step::Withdraw,\nPermit::Paused | Permit::Lost => Step::Write,",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "leave-events-unanswered-after-a-takeover",
        file: "broker/core/session/src/moving.rs",
        old: "self.adopt_requests(now);",
        new: "",
        caught_by: Test::File("cluster", "owners::a_former_owner_drops_its_calls"),
    },
    Mutant {
        name: "use-only-the-direct-link",
        file: "broker/core/cluster/src/paths.rs",
        old: "let asks = unanswered >= UNANSWERED_MAX;",
        new: "let asks = false;",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "ignore-a-request-for-copies",
        file: "broker/core/cluster/src/paths.rs",
        old: "peer.wants_copies_until = Some(now + asks_for.min(ACTIVE_MAX));",
        new: "let _ = asks_for;",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "never-replace-a-lost-standby",
        file: "broker/core/src/delivery/standby/repairs.rs",
        old: "self.review_unprotected(replaces);",
        new: "self.review_unprotected(false);",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "skip-lease-check",
        file: "broker/consensus/src/lease/state.rs",
        old: "micros(boot_now()) < self.ends_at.load(Ordering::SeqCst)",
        new: "true",
        caught_by: Test::Unit("lease::state"),
    },
    Mutant {
        name: "close-clients-when-the-lease-ends",
        file: "broker/core/cluster/src/run_lifecycle.rs",
        old: "=> self.pause(now, run),",
        new: "=> self.fence(run),",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "continue-after-any-acknowledgement",
        file: "broker/core/cluster/src/run_lifecycle.rs",
        old: "if granted.ends_at() <= now {",
        new: "if false {",
        caught_by: Test::Unit("run_lifecycle::"),
    },
    Mutant {
        name: "reuse-a-run",
        file: "broker/core/cluster/src/run_lifecycle.rs",
        old: "on_disk.map_or(1, |last| last + 1)",
        new: "on_disk.map_or(1, |last| last)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "evict-all-runs-after-an-election",
        file: "broker/core/cluster/src/liveness.rs",
        old: "unwrap_or(Silence::since(now))",
        new: "unwrap_or(Silence { is_final: true, ..Silence::since(now) })",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "evict-without-disconnect-calls",
        file: "broker/core/cluster/src/directory.rs",
        old: "            evicted.topics = TopicSet::default();\n        }\n",
        new: "evicted.topics = TopicSet::default();\nevicted.connections = 0;\n}\n\
              let own = self.entries().filter(|(_, entry)| entry.owner == run);\n\
              for id in own.map(|(id, _)| id).collect::<Vec<_>>() {\n\
              self.entries.remove(id);\n}\n",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "drop-update-number-check",
        file: "broker/core/cluster/src/directory.rs",
        old: "if *number <= known.updates {",
        new: "if *number == 0 {",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "forget-the-nodes-of-groups",
        file: "broker/core/cluster/src/directory.rs",
        old: "for change in topics {",
        new: "for change in &topics[..0] {",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "accept-updates-of-evicted-runs",
        file: "broker/core/cluster/src/directory.rs",
        old: "Command::Update { run, update } if self.is_current(*run) => self.update(*run, update),",
        new: "Command::Update { run, update } => self.update(*run, update),",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "two-disks-evict-each-other",
        file: "broker/core/cluster/src/directory.rs",
        old: "is_some_and(|known| known.disk != disk)",
        new: "is_some_and(|known| known.disk != disk && false)",
        caught_by: Test::File("directory", "another_data_directory_can_join"),
    },
    Mutant {
        name: "close-without-removing-the-entry",
        file: "broker/core/types/src/connection/mod.rs",
        old: "State::Registering => self.retire(None),",
        new: "State::Registering => self.enter(State::Closed, [Action::Drop]),",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "each-ping-moves-the-deadline",
        file: "broker/core/types/src/connection/mod.rs",
        old: "open.unanswered_since.get_or_insert(now);",
        new: "open.unanswered_since = Some(now);",
        caught_by: Test::Unit("the_first_unanswered_ping_sets_the_deadline"),
    },
    Mutant {
        name: "reorder-messages",
        file: "broker/engine/src/backends/inbound.rs",
        old: "(!route.is_concurrent).then(|| in_flight.take_turn())",
        new: "None",
        caught_by: Test::File("cluster", "messages::messages_are_handled_in_order"),
    },
    Mutant {
        name: "a-panic-leaks-the-connection",
        file: "broker/edge/src/guard.rs",
        old: "        self.machine.on_ended(Instant::now(), CloseCause::Lost);\n",
        new: "",
        caught_by: Test::Unit("a_connection_whose_task_panics"),
    },
    Mutant {
        name: "two-updates-in-flight",
        file: "broker/core/cluster/src/update_batcher.rs",
        old: "if self.in_flight.is_some() || self.waiting.is_empty() {",
        new: "if self.waiting.is_empty() {",
        caught_by: Test::Unit("update_batcher::"),
    },
    Mutant {
        name: "reuse-id",
        file: "broker/edge/src/handshake.rs",
        old: "getrandom::fill(&mut bits).ok()?;",
        new: "getrandom::fill(&mut bits[..1]).ok()?;",
        caught_by: Test::Row("kill-owner"),
    },
    Mutant {
        name: "gone-without-barrier",
        file: "broker/core/src/delivery/posts/mod.rs",
        old: "Location::Nowhere => return Some((pending, Reason::Unknown)),",
        new: "Location::Nowhere => pending.fail(DeliverError::Gone),",
        caught_by: Test::File("cluster", "outcomes::a_post_can_be_retried"),
    },
    Mutant {
        name: "deliver-by-slot",
        file: "broker/core/src/delivery/local/registry.rs",
        old: "self.shard(id).read().find(id.hash64(), |handle| handle.info.connection == id)",
        new: "self.shard(id).read().iter().next()",
        caught_by: Test::Row("kill-owner"),
    },
    Mutant {
        name: "unbounded-queue",
        file: "broker/core/types/src/connection/outbox.rs",
        old: "fits && self.queue.len() < limits.messages_max",
        new: "fits || self.queue.len() < limits.messages_max",
        caught_by: Test::File("cluster", "outcomes::a_full_outbound_queue_rejects"),
    },
    Mutant {
        name: "forget-vote-fsync",
        file: "broker/consensus/src/raft/store/writer.rs",
        old: "            | Work::SaveVote(_)\n            | Work::SaveCluster(_)\n            \
              | Work::SaveIncarnation(_)\n            | Work::SaveVersion(_) => true,\n",
        new: "            | Work::SaveCluster(_)\n            | Work::SaveIncarnation(_)\n            \
              | Work::SaveVersion(_) => true,\n            Work::SaveVote(_) => false,\n",
        caught_by: Test::Unit("a_power_failure_loses_nothing"),
    },
    Mutant {
        name: "retry-after-timeout",
        file: "broker/fabric/src/lane/sender.rs",
        old: "{\n            self.outcomes.push_back((responder, Err(PostError::Unknown)));\n        }\n        for Queued",
        new: "{\n            self.outcomes.push_back((responder, Err(PostError::NotSent)));\n        }\n        for Queued",
        caught_by: Test::Unit("lane::"),
    },
    Mutant {
        name: "remove-the-entry-before-disconnect",
        file: "broker/engine/src/backends/disconnects.rs",
        old: "        match self.disconnects.attempt(",
        new: "        let run = call.pending.origin.run;\n        \
              self.disconnects.consensus.registrar().close(run, call.pending.connection);\n        \
              match self.disconnects.attempt(",
        caught_by: Test::Row("orphans"),
    },
    Mutant {
        name: "leave-before-disconnect-calls",
        file: "broker/core/cluster/src/drain.rs",
        old: "left.unsettled == 0 && left.connections <= stragglers",
        new: "left.connections <= stragglers",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "member-changes-that-lose-the-quorum",
        file: "broker/core/cluster/src/membership.rs",
        old: "live * 2 > all\n        };",
        new: "live * 2 >= all\n        };",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "two-votes-for-one-node",
        file: "broker/core/cluster/src/membership.rs",
        old: "lost.retain(|(node, _)| !present.iter().any(|(other, _)| other == node));",
        new: "",
        caught_by: Test::Unit("no_node_ever_has_two_votes"),
    },
    Mutant {
        name: "an-even-number-of-voters",
        file: "broker/core/cluster/src/membership.rs",
        old: "wanted.truncate(odd(wanted.len()));",
        new: "",
        caught_by: Test::Unit("membership::"),
    },
    Mutant {
        name: "leaders-that-hand-over-to-each-other",
        file: "broker/core/cluster/src/membership.rs",
        old: "now < began_at + LEAD_MIN",
        new: "now < began_at",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "ignore-a-dead-leaders-change",
        file: "broker/core/cluster/src/membership.rs",
        old: "else { return Some(Step::Settle) };",
        new: "else { return None };",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "acknowledge-late-beats",
        file: "broker/core/cluster/src/liveness.rs",
        old: "is_none_or(|silence| !silence.is_final)",
        new: "is_none_or(|_| true)",
        caught_by: Test::Unit("liveness::"),
    },
    Mutant {
        name: "treat-a-lost-disk-as-offline",
        file: "broker/core/cluster/src/group.rs",
        old: "acting != disk && nodes.contains_key(&acting)",
        new: "acting == disk && nodes.contains_key(&acting)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "gone-although-a-standby-continues",
        file: "broker/core/src/delivery/posts/mod.rs",
        old: "Lost::NotSent if !posts.peers.is_current(*owner) => posts.absent(*connection),",
        new: "Lost::NotSent if !posts.peers.is_current(*owner) => DeliverError::Gone,",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "gone-before-the-standby-knows",
        file: "broker/core/session/src/lib.rs",
        old: "let released = replication.end(&mut self.profile, Some((caller, outcome)), out);",
        new: "out.answer(caller, outcome);\nlet released = replication.end(&mut self.profile, None, out);",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "answer-a-change-before-the-standby-has-it",
        file: "broker/core/session/src/replication.rs",
        old: "        self.changes.push((self.profile.filter(|_| !profile.is_changed), caller));",
        new: "self.send_profile(profile, out);\nout.answer(caller, Ok(()));",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "write-before-the-standby-has-it",
        file: "broker/core/session/src/owner.rs",
        old: "if replication.protection.hold(Held::Message(number)).is_none() {",
        new: "if false {",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "name-a-standby-without-a-flush",
        file: "broker/core/src/delivery/standby/mod.rs",
        old: "flushes.flush(api, on_flushed)",
        new: "on_flushed(true)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "accept-records-while-taking-over",
        file: "broker/core/session/src/standby.rs",
        old: "&& !self.is_taking_over &&",
        new: "&&",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "number-a-message-twice",
        file: "broker/core/session/src/owner.rs",
        old: "self.received.has_received(now, *id)",
        new: "false",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "copies-drop-published-messages",
        file: "broker/core/session/src/lib.rs",
        old: "standby.messages.on_published(now, limits, id, (frame, expires_at));",
        new: "",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "fail-a-standby-that-makes-progress",
        file: "broker/core/src/delivery/local/record_queue.rs",
        old: "self.stalled = 0;",
        new: "",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "ask-only-owners",
        file: "broker/core/src/delivery/publish/member_command.rs",
        old: "reached.standbys.push((run, takeovers));",
        new: "",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "miss-a-member-that-moves-twice",
        file: "broker/core/src/delivery/publish/member_command.rs",
        old: "local.passed_on() > after",
        new: "false",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "keep-the-numbers-of-old-feeds",
        file: "broker/core/src/delivery/watches/subscription.rs",
        old: "self.view.on_restart();",
        new: "",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "end-a-node-that-was-absent",
        file: "broker/core/cluster/src/candidates.rs",
        old: "None if was_member && !may_return =>",
        new: "None if was_member || was_member && !may_return =>",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "publish-without-a-barrier",
        file: "broker/core/src/delivery/publish/mod.rs",
        old: "Known::Everything => self.interest.runs_with(topic),",
        new: "Known::Everything => BTreeSet::new(),",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "acknowledge-a-join-that-a-publisher-does-not-know",
        file: "broker/core/src/delivery/interest/publisher_leases.rs",
        old: "holders.is_empty() || ids.is_empty()",
        new: "true || ids.is_empty()",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "forget-the-topics-of-an-early-join",
        file: "broker/core/src/delivery/interest/early_joins.rs",
        old: "new.topics.extend(joined.topics);",
        new: "",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "repeat-a-publish-for-a-member-that-has-moved",
        file: "broker/core/types/src/message/publication.rs",
        old: "id.key.is_some_and(|key| self.has_key(now, key))",
        new: "false",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "leave-members-at-a-silent-node",
        file: "broker/core/src/delivery/standby/fail_over.rs",
        old: "session.may_depend_on(silent)",
        new: "session.may_depend_on(silent) && false",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "deliver-before-the-standby-has-the-history",
        file: "broker/core/src/delivery/partitions/partition.rs",
        old: "|link| link.confirmed).min()",
        new: "|_| u64::MAX).min()",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "append-a-repeated-message",
        file: "broker/core/src/delivery/partitions/calls.rs",
        old: "history.find(*key)",
        new: "history.find(!*key)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "publish-values-during-a-sweep",
        file: "broker/core/session/src/reading.rs",
        old: "(!is_value || follow.is_synced)",
        new: "(!is_value || follow.has_begun)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "end-a-sweep-at-its-last-page",
        file: "broker/core/session/src/sweep.rs",
        old: "start: Start::After(sweep.end)",
        new: "start: Start::After(end)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "keep-readers-waiting-after-a-new-primary",
        file: "broker/core/src/delivery/history/readers.rs",
        old: "!changed.is_empty()",
        new: "false",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "forget-a-position-when-connect-names-the-same-user",
        file: "broker/core/src/delivery/commands/joining.rs",
        old: "if before.as_deref() == Some(user) {\n            return None;",
        new: "if before.as_deref() == Some(user) {\n\
              let replay = Replay { after: Vec::new(), last: Some(0) };\n\
              let options = posthorn_session::profile::ConnectOptions { encoding: None, replay };\n\
              handle.with(|session, _| session.profile.set_options(options));",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "take-a-position-only-with-room-for-its-notice",
        file: "broker/core/session/src/reading.rs",
        old: "self.profile.is_changed = true;",
        new: "told?;\nself.profile.is_changed = true;",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "close-before-readers-have-caught-up",
        file: "broker/core/session/src/closing.rs",
        old: "self.profile.follows().is_some_and(Follows::is_behind)",
        new: "self.profile.follows().is_some_and(|_: &Follows| false)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "forget-a-position-when-its-reader-moves",
        file: "broker/core/session/src/standby.rs",
        old: "profile.follows_mut().on_copied(at)",
        new: "drop(at)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "lose-the-group-of-an-awaited-publish",
        file: "broker/core/session/src/outgoing.rs",
        old: "Some(Audience::Group(group)) => Source::Group { group, from_user },",
        new: "Some(Audience::Group(_)) if self.post.progress != Default::default() => Source::Server,\nSome(Audience::Group(group)) => Source::Group { group, from_user },",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "ignore-the-time-to-live",
        file: "broker/core/session/src/lib.rs",
        old: "|time_to_live| now + time_to_live",
        new: "|time_to_live| now + time_to_live * 100",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "overflow-without-a-sign",
        file: "broker/core/session/src/owner.rs",
        old: "else {\n            return Err(DeliverError::TooSlow);\n        };\n        if let Some(id)",
        new: "else {\nself.messages = ResendBuffer::after(self.messages.last());\nreturn Err(DeliverError::TooSlow);\n};\nif let Some(id)",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "keep-a-charge",
        file: "broker/core/session/src/budget.rs",
        old: "        self.set(0);\n",
        new: "",
        caught_by: Test::Simulation,
    },
    Mutant {
        name: "count-a-closing-connection-as-accepted",
        file: "broker/core/types/src/message/outcome.rs",
        old: "Err(DeliverError::Gone) => (),",
        new: "Err(DeliverError::Gone) => self.accepted += 1,",
        caught_by: Test::Row("rolling-restart"),
    },
    Mutant {
        name: "skip-plain-members-during-a-drain",
        file: "broker/core/src/delivery/local/fan_out.rs",
        old: "if session.profile.has_left(&handle.info, &request.topic.audience) {",
        new: "let is_plain = !session.is_reliable() && !session.is_copy();\n\
              let is_draining = handle.host().attach_copy(&handle.info).is_none();\n\
              if session.profile.has_left(&handle.info, &request.topic.audience) || is_plain && is_draining {",
        caught_by: Test::Row("rolling-restart"),
    },
    Mutant {
        name: "drop-the-queue-before-the-close-frame",
        file: "broker/core/session/src/closing.rs",
        old: "self.is_shut = true;",
        new: "self.is_shut = true;\nself.outbox.close().for_each(drop);",
        caught_by: Test::File("cluster", "drain_under_load::a_drain_writes_a_full_queue"),
    },
    Mutant {
        name: "rename-a-variant-in-a-fence-key",
        file: "broker/api/src/fence_key.rs",
        old: "PermissionAction::Grant => \"Grant\",",
        new: "PermissionAction::Grant => \"Allow\",",
        caught_by: Test::Unit("fence_key"),
    },
    Mutant {
        name: "join-before-the-first-raise",
        file: "broker/consensus/src/lease/leader.rs",
        old: "self.first_raise.raise_if_new(index).await?;",
        new: "drop(self.first_raise.raise_if_new(index));",
        caught_by: Test::File("cluster", "readiness::a_new_cluster_is_ready"),
    },
    Mutant {
        name: "let-two-attempts-overlap",
        file: "broker/core/src/delivery/publish/receiver.rs",
        old: "let turn = outgoing.publication.and_then(|id| id.key).map(",
        new: "let turn = None::<u64>.map(",
        caught_by: Test::Unit("a_second_attempt_is_not_answered"),
    },
    Mutant {
        name: "never-hold-a-publishers-lease",
        file: "broker/core/src/delivery/interest/publisher_leases.rs",
        old: "held.ends_at = Some(asked_at + HELD);",
        new: "held.ends_at = Some(asked_at);",
        caught_by: Test::File("simulation", "busy_publisher"),
    },
];

impl Mutant {
    /// Returns the file with the bug in it, or an error if the bug cannot be planted.
    pub fn plant(&self, root: &Path) -> Result<String, String> {
        let path = root.join(self.file);
        let text = fs::read_to_string(&path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        match text.matches(self.old).count() {
            1 => Ok(text.replacen(self.old, self.new, 1)),
            count => Err(format!(
                "{}: the code to replace occurs {count} times, expected once",
                self.file
            )),
        }
    }
}
