//! Derives from the observations of clients and backends what nodes may and must count.
//!
//! The history may be unfinished. Whatever has no result yet may already be counted with any
//! outcome.

use std::collections::BTreeMap;

use super::{ANY, CLIENT, Case, FAILED, Outcomes, Place, SERVED};
use crate::swarm::check::errors::was_away;
use crate::swarm::check::facts::{CallFacts, Connection, Facts};
use crate::swarm::check::reach::Reach;
use crate::swarm::history::{
    COUNTING_MAX, Effect, Event, Failure, Invocation, Kind, Mistakes, NEVER, Operation, Record,
    SECOND, Seen, Time,
};
use crate::swarm::plan::Feature;
use crate::swarm::workload::{CLOSE_CODE, UNWELCOME};

/// A node finishes a request within this time after its sender has given up. It exceeds
/// `api.post_timeout_ms`.
const ABANDONED_MAX: Time = 12 * SECOND;
/// The reason in `$disconnect` for a lost socket, and for each connection of a failed node.
const LOST: &str = "Connection closed abnormally";

struct Cases<'a> {
    facts: &'a Facts<'a>,
    all: Vec<Case>,
}

pub(super) fn from_history(facts: &Facts<'_>) -> Vec<Case> {
    let mut cases = Cases { facts, all: Vec::new() };
    for connection in facts.connections.values() {
        cases.add_handshake(connection);
        cases.add_end(connection);
        if connection.is_reliable() {
            cases.add_moves(connection);
        }
    }

    // For each connection, when its client has learned that a later message was handled.
    let mut next_success = BTreeMap::new();
    for call in facts.calls.values().rev() {
        let Some(client) = call.client else {
            if call.is_post() {
                cases.add_post(call);
            }
            continue;
        };
        let connection = &facts.connections[&client];
        if call.has(Feature::ClientStreams) {
            cases.add_piece(connection, call, next_success.get(&client).copied());
        } else {
            cases.add_message(connection, call);
        }
        if call.has_succeeded() {
            next_success.insert(client, call.ended);
        }
    }

    for Record { at, event } in facts.records {
        if let Event::Mistakes(mistakes) = event {
            cases.add_mistakes(mistakes, *at);
        }
    }
    cases.all
}

impl Cases<'_> {
    /// Adds a connection's first handshake. Those that resume it have no outcome.
    fn add_handshake(&mut self, connection: &Connection<'_>) {
        let Facts { causes, plan, .. } = self.facts;
        let node = connection.login.node;
        let from = connection.name;
        let place = Place::Node(node);
        let at = connection.opened.min(connection.ended);
        let is_restarting = causes.has(Effect::Restart(node), from, at);
        let mut closes = connection.closes.iter().map(|name| &self.facts.calls[name]);
        let is_revoked = closes.any(|call| matches!(call.operation, Operation::Revoke { .. }));

        let case = match rejection_of(connection) {
            _ if connection.opened != NEVER => self.seen(Kind::Handshake, place, SERVED, from, at),
            Some(failure) if failure.is_response() => {
                let outcomes = match &*failure.status {
                    status if status == UNWELCOME.to_string() => CLIENT,
                    // Only bans and the authorizer cause these.
                    "401" | "403" => CLIENT,
                    // A node that drains or is crowded sends the client to another one.
                    "503" if is_restarting || plan.has(Feature::Balance) => CLIENT | FAILED,
                    // After a revocation during its handshake, a client without a token must try
                    // again. It counts as banned.
                    "503" if connection.login.token.is_none() && is_revoked => CLIENT | FAILED,
                    _ => FAILED,
                };
                // A node that starts does not know a deployed stage at once.
                let may_lack_stage = plan.has(Feature::Deployments)
                    && failure.is_temporary()
                    && (is_restarting || causes.has(Effect::Crash(node), from, at));
                let case = self.seen(Kind::Handshake, place, outcomes, from, at);
                Case { is_certain: !may_lack_stage, ..case }
            }
            Some(_) | None => self.unseen(Kind::Handshake, place, ANY, from, at),
        };
        self.all.push(case);
    }

    fn add_end(&mut self, connection: &Connection<'_>) {
        let node = connection.login.node;
        // The connection was still open when these calls began.
        let last_message = connection.messages.keys().last().copied().unwrap_or_default();
        let from = connection.name.max(connection.accepting).max(last_message);

        if connection.opened == NEVER {
            // The node may have accepted a client that has not got the response.
            if connection.connect().is_some_and(|(_, connect)| connect.status == 200)
                && !rejection_of(connection).is_some_and(Failure::is_response)
            {
                let case = self.unseen(Kind::End, Place::Node(node), ANY, from, connection.ended);
                self.all.push(case);
            }
            return;
        }

        let reported = connection.disconnects().next();
        let reported = reported.filter(|(_, event)| is_from_owner(connection, event));
        let case = if let Some((at, event)) = reported {
            let outcomes = self.end_by_reason(connection, &event.reason, at);
            let outcomes = self.with_discarded_messages(connection, outcomes);
            // During a move, the old owner may end the connection without the latest calls.
            let from = if connection.is_reliable() { connection.name } else { from };
            self.seen(Kind::End, self.place_of(connection, Some(event)), outcomes, from, at)
        } else if connection.is_reliable() {
            // The connection may have been lost with its node.
            let over = connection.ended.max(connection.disconnected());
            self.unseen(Kind::End, Place::Cell(connection.cell), ANY, connection.name, over)
        } else {
            // The last reading waits until the nodes have no connections.
            let finished = self.facts.finished;
            let until = if connection.ended < finished { finished } else { NEVER };
            let outcomes = self.end_by_close_code(connection, from);
            let outcomes = self.with_discarded_messages(connection, outcomes);
            Case { until, ..self.seen(Kind::End, Place::Node(node), outcomes, from, NEVER) }
        };
        self.all.push(bound_to_process(case, connection));
    }

    /// Adds the outcome that an end has if it discards accepted messages. A plain client that has
    /// got a Close frame has got all of them, but an absent reliable client may lack some.
    fn with_discarded_messages(&self, connection: &Connection<'_>, outcomes: Outcomes) -> Outcomes {
        if connection.close_code.is_some() && !connection.is_reliable() {
            return outcomes;
        }
        let mut all = outcomes;
        if connection.has_left() {
            all = all | CLIENT;
        }
        // A client may leave just when the node closes its connection.
        let Facts { plan, causes, .. } = self.facts;
        let restart = Effect::Restart(connection.login.node);
        let may_be_planned = !connection.has_left()
            || plan.has(Feature::ShortLifetime)
            || plan.has(Feature::Balance)
            || causes.has(restart, connection.name, connection.ended);
        let is_normal = outcomes.0 & SERVED.0 != 0;
        if !connection.closes.is_empty() || is_normal && may_be_planned {
            all = all | FAILED;
        }
        all
    }

    /// The outcomes that fit the reason in a `$disconnect` that has arrived at this time.
    fn end_by_reason(&self, connection: &Connection<'_>, reason: &str, at: Time) -> Outcomes {
        match reason {
            "Client-side close frame status not set" | "Going away" => SERVED,
            "Service restart" => self.end_with_1012(connection, connection.name, at),
            "Too many unacknowledged messages" | "Client reads too slowly" | "Missed messages" => {
                FAILED
            }
            // The socket is lost, or a backend has closed the connection with its own code.
            _ => CLIENT,
        }
    }

    /// The outcomes that fit what the client has seen. It was still connected at the time `alive`.
    fn end_by_close_code(&self, connection: &Connection<'_>, alive: Time) -> Outcomes {
        let node = connection.login.node;
        match connection.close_code {
            Some(1001) => SERVED,
            Some(1012) => self.end_with_1012(connection, alive, connection.ended),
            Some(CLOSE_CODE | 4401 | 4403) => CLIENT,
            // The node has not closed a client that has left, unless it was fenced meanwhile. But
            // it may have noticed the socket's end before the client's Close frame.
            None if connection.has_left()
                && !self.may_be_fenced(node, alive, connection.ended + ABANDONED_MAX)
                && !self.facts.plan.has(Feature::Histories) =>
            {
                SERVED | CLIENT
            }
            Some(_) | None => ANY,
        }
    }

    /// A drain and a fenced node close with the same code.
    fn end_with_1012(&self, connection: &Connection<'_>, from: Time, until: Time) -> Outcomes {
        let node = connection.login.node;
        if connection.is_reliable() {
            SERVED | FAILED
        } else if !self.facts.causes.has(Effect::Restart(node), from, until) {
            FAILED
        } else if self.may_be_fenced(node, from, until) {
            SERVED | FAILED
        } else {
            SERVED
        }
    }

    /// Adds the ends that a reliable connection may have at the nodes that it leaves.
    ///
    /// Clients do not see moves. A node can get the connection and lose it again once for each
    /// change of the client's socket, and once for each fault.
    fn add_moves(&mut self, connection: &Connection<'_>) {
        let nodes = self.facts.plan.nodes_of(connection.cell);
        if nodes.len() == 1 {
            return;
        }
        let from = connection.name;
        let over = connection.ended.max(connection.disconnected());
        let changes = connection.seen.iter().filter(|(_, seen)| {
            matches!(seen, Seen::Lost(_) | Seen::Resumed(_) | Seen::Refused(_))
        });
        if connection.opened == NEVER && rejection_of(connection).is_some_and(Failure::is_response)
        {
            return;
        }
        let moves_max = changes.count() + self.facts.causes.around(from, over).count();
        for node in nodes {
            let moved = self.unseen(Kind::End, Place::Node(node), SERVED, from, over);
            self.all.extend(std::iter::repeat_n(moved, moves_max));
            // An owner may end the connection before it learns that another node has taken it over.
            if self.may_be_fenced(node, from, over) {
                self.all.push(Case { outcomes: ANY, ..moved });
            }
        }
    }

    /// Adds a message for a route, or a hub client's request for a group.
    fn add_message(&mut self, connection: &Connection<'_>, call: &CallFacts<'_>) {
        let Facts { causes, plan, .. } = self.facts;
        let from = call.name;
        let place = if connection.is_reliable() && call.arrived != NEVER {
            let mut events = connection.invocations.iter().map(|(_, event)| *event);
            self.place_of(connection, events.find(|event| event.origin == Some(call.name)))
        } else {
            self.place_of(connection, None)
        };
        let is_disturbed = |until| {
            let reach = Reach::of_connection(self.facts, connection, from, until);
            causes.may_disturb(&reach, from, until)
        };

        let case = if call.has_succeeded() {
            self.seen(Kind::Message, place, SERVED, from, call.ended)
        } else if let Some(&(at, failure)) = call.failures.first() {
            if failure.status == "Forbidden" {
                self.seen(Kind::Message, place, CLIENT, from, at)
            } else if connection.is_reliable()
                && (was_away(connection, from, at) || is_disturbed(at))
            {
                // A new owner sends errors for all open requests, whatever the old one has done.
                self.unseen(Kind::Message, place, ANY, from, at)
            } else if connection.login.kind.uses_hub() && plan.has(Feature::SmallQueues) {
                // An error also replaces a hub's response for which the queue has no capacity.
                self.seen(Kind::Message, place, ANY, from, at)
            } else {
                self.seen(Kind::Message, place, FAILED, from, at)
            }
        } else if call.handled != NEVER {
            // Only the backend knows the result. An answer to a later message shows that the node
            // has got it, and so does `$disconnect`.
            let answered = if call.ended < connection.ended { call.ended } else { NEVER };
            let known = answered.min(connection.disconnected()).min(call.handled + ABANDONED_MAX);
            let known = known.max(call.handled);
            // A fault at another node matters only if that may have a copy of the connection.
            let may_be_lost = causes.has(Effect::BackendDown, from, known)
                || plan.has(Feature::SmallQueues)
                || self.may_be_fenced(connection.login.node, from, known)
                || connection.is_reliable() && is_disturbed(known);
            let outcomes = match call.status {
                200 if may_be_lost => SERVED | FAILED,
                200 => SERVED,
                _ => FAILED,
            };
            self.seen(Kind::Message, place, outcomes, from, known)
        } else {
            // The message may never have reached the node. Only a backend can serve one for a route.
            let is_missing = call.is_request() && call.arrived == NEVER;
            let outcomes = if is_missing { FAILED } else { ANY };
            self.unseen(Kind::Message, place, outcomes, from, connection.disconnected())
        };
        self.all.push(bound_to_process(case, connection));
    }

    /// Adds a piece of a client's stream. Its frames count only if the node drops them, because it
    /// closes the connection or the socket. `next_success` is when the client has learned that a
    /// later message was handled.
    fn add_piece(
        &mut self,
        connection: &Connection<'_>,
        piece: &CallFacts<'_>,
        next_success: Option<Time>,
    ) {
        if next_success.is_some_and(|at| !was_away(connection, piece.name, at)) {
            return;
        }
        let until = next_success.unwrap_or(connection.disconnected());
        let place = self.place_of(connection, None);
        let dropped = self.unseen(Kind::Message, place, FAILED, piece.name, until);
        // The second case stands for the frame that opens or ends the stream.
        self.all.extend([bound_to_process(dropped, connection); 2]);
    }

    /// Adds each attempt of a backend's post.
    fn add_post(&mut self, post: &CallFacts<'_>) {
        let mut from = post.name;
        for &(at, failure) in &post.failures {
            let place = Place::Node(failure.node);
            // Only the failure of a whole stream has details. The node may not have read its posts.
            let is_of_stream = post.stream.is_some() && !failure.detail.is_empty();
            self.all.push(if !failure.is_response() || is_of_stream {
                self.unseen(Kind::Post, place, ANY, from, at)
            } else if failure.status == "CONNECTION_GONE" {
                self.seen(Kind::Post, place, CLIENT, from, at)
            } else {
                self.seen(Kind::Post, place, FAILED, from, at)
            });
            from = at;
        }
        if post.has_succeeded() {
            let place = Place::Node(post.reply.node);
            self.all.push(self.seen(Kind::Post, place, SERVED, from, post.ended));
        } else if post.ended == NEVER {
            self.all.push(self.unseen(Kind::Post, Place::Cell(post.cell), ANY, from, NEVER));
        }
    }

    /// Adds the requests of one round of mistakes, which has ended at the time `at`.
    fn add_mistakes(&mut self, mistakes: &Mistakes, at: Time) {
        let Mistakes { node, called, began, .. } = *mistakes;
        // The connection was still open when the node read the large message, after the post.
        let is_complete = mistakes.close_code == Some(1009);
        let is_hidden = is_complete && mistakes.post_status == "CONNECTION_GONE";
        for (kind, node, outcomes, is_as_planned) in [
            (Kind::Handshake, node, FAILED, mistakes.is_handshake_rejected),
            (Kind::Handshake, node, SERVED, is_complete),
            (Kind::Post, called, FAILED, is_hidden),
            (Kind::End, node, FAILED, is_complete),
        ] {
            self.all.push(if is_as_planned {
                self.seen(kind, Place::Node(node), outcomes, began, at)
            } else {
                self.unseen(kind, Place::Node(node), ANY, began, at)
            });
        }
    }

    /// A case that begins at the time `from`, and whose result was observed at the time `at`.
    fn seen(&self, kind: Kind, place: Place, outcomes: Outcomes, from: Time, at: Time) -> Case {
        let until = self.facts.causes.after_running(at, COUNTING_MAX);
        Case { kind, place, outcomes, is_certain: true, from, until, arrived_by: at }
    }

    /// A case that a node may have missed, and for which nobody waits after the time `at`.
    fn unseen(&self, kind: Kind, place: Place, outcomes: Outcomes, from: Time, at: Time) -> Case {
        let until = self.facts.causes.after_running(at, ABANDONED_MAX);
        Case { kind, place, outcomes, is_certain: false, from, until, arrived_by: at }
    }

    /// The node that owns a connection. For a reliable client, only the run in an event names it.
    fn place_of(&self, connection: &Connection<'_>, event: Option<&Invocation>) -> Place {
        if !connection.is_reliable() {
            return Place::Node(connection.login.node);
        }
        match event.and_then(Invocation::node_id) {
            Some(id) => Place::Node(self.facts.plan.nodes_of(connection.cell)[id]),
            None => Place::Cell(connection.cell),
        }
    }

    /// Whether a node's process may have outlived its run, or its ownership of a connection.
    fn may_be_fenced(&self, node: usize, from: Time, until: Time) -> bool {
        let causes = &self.facts.causes;
        causes.failure_of(node, from, until).is_some()
            || causes.has(Effect::Silence(node), from, until)
    }
}

/// The failure of a connection's first handshake.
fn rejection_of<'a>(connection: &Connection<'a>) -> Option<&'a Failure> {
    match connection.seen.first() {
        Some(&(_, Seen::Refused(failure))) => Some(failure),
        _ => None,
    }
}

/// Whether a `$disconnect` comes from the node that has ended the connection, and not from the
/// successor of a failed one. A reliable connection may have left the run of its `$connect`.
fn is_from_owner(connection: &Connection<'_>, event: &Invocation) -> bool {
    event.reason != LOST
        || !connection.is_reliable()
            && !event.run.is_empty()
            && connection.owner() == Some(&*event.run)
}

/// Only a reliable connection outlives the process that has accepted it.
fn bound_to_process(case: Case, connection: &Connection<'_>) -> Case {
    if connection.is_reliable() { case } else { Case { arrived_by: connection.opened, ..case } }
}
