//! Checks the last message before a removal or a close, with an *order* such as a shop would have:
//! a backend adds a client to a group with a history, publishes a last message, and then removes or
//! closes the client.
//!
//! After any end, the client has that message, or knows that it has not. In some scenarios, one
//! node lacks the history in its settings.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_auth::scope::Scope;
use posthorn_cluster::directory::assignments::partition_of;
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{
    AudienceRequest, Command, ConnectionChange, ConnectionRequest,
};
use posthorn_types::message::history::{HistoryRule, Retention};
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::{CommandOutcome, DeliverError, Reached};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::message::websocket::Message;
use serde_json::{Value, json};

use crate::clients::{ClientKind, user_of};
use crate::coverage::Happened;
use crate::handshakes::is_visitor;
use crate::histories::topic_of;
use crate::world::World;

/// The start of the name of each order's group.
const PREFIX: &str = "order-";
/// The machine that lacks the history, if the settings differ.
pub(crate) const LACKING: usize = 1;
/// The close code that ends an order. No other backend closes with it.
const CLOSE_CODE: u16 = 4001;
const OPEN_MAX: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(4);
const RULE: HistoryRule = HistoryRule {
    retention: Retention { age_max_s: 1000, messages_max: 10, bytes_max: 1 << 20, keys_max: 0 },
    replay: 0,
};

/// The progress of one order.
pub(crate) struct ShopOrder {
    client: ConnectionId,
    step: OrderStep,
    end: OrderEnd,
    attempt: Option<OrderAttempt>,
    debt: MessageDebt,
    /// Whether the client has the message, or has got `reset`.
    is_settled: bool,
    /// The sequence number of the last message that the client has got.
    last: u64,
}

/// The next thing that the backend does for an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OrderStep {
    Join,
    /// It waits until the client has no socket, or for a random time.
    Linger,
    Publish,
    End,
    Done,
    /// The client's connection is over.
    Gone,
}

/// How the backend ends an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OrderEnd {
    RemoveConnection,
    RemoveUser,
    Close,
}

/// The ends before which the client must get the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MessageDebt {
    None,
    /// The client's node has not responded to the publish. So only an end that the backend asks for
    /// afterwards is certain to come later.
    AtOwnEnd,
    AtAnyEnd,
}

/// A call in flight, and when its caller gives up.
struct OrderAttempt {
    until: Duration,
    outcome: Arc<Mutex<Option<Result<Reached, DeliverError>>>>,
}

/// Returns the rule for the group of an order.
pub(crate) fn rule(topic: &Topic) -> Option<HistoryRule> {
    matches!(&topic.audience, Audience::Group(name) if name.starts_with(PREFIX)).then_some(RULE)
}

/// Returns the rules that a node announces to the others.
pub(crate) fn shared_rules(has_orders: bool) -> impl Iterator<Item = (Topic, HistoryRule)> {
    has_orders.then(|| (topic_of(&format!("{PREFIX}*")), RULE)).into_iter()
}

/// The reconnection token of a connection.
pub(crate) fn token_of(id: ConnectionId) -> Box<str> {
    id.to_string().into()
}

impl ShopOrder {
    fn new(client: ConnectionId, end: OrderEnd) -> ShopOrder {
        ShopOrder {
            client,
            step: OrderStep::Join,
            end,
            attempt: None,
            debt: MessageDebt::None,
            is_settled: false,
            last: 0,
        }
    }

    /// Whether the client still lacks a message that it must get before a close with this code.
    fn is_unpaid(&self, code: u16) -> bool {
        let ends_order = self.end == OrderEnd::Close && code == CLOSE_CODE;
        !self.is_settled
            && (self.debt == MessageDebt::AtAnyEnd
                || self.debt == MessageDebt::AtOwnEnd && ends_order)
    }
}

#[test]
fn a_node_that_lacks_a_history_publishes_to_it_from_its_first_moment() {
    let is_wanted = |world: &World| world.is_gentle && world.has_differing_settings;
    let mut world = (0..).map(|seed| World::new(seed, false)).find(is_wanted).expect("a seed");
    world.is_calm = true;
    (0..1000).for_each(|_| world.step());
    world.crash(LACKING);
    let outcomes = Arc::<Mutex<Vec<_>>>::default();
    for _ in 0..1000 {
        world.step();
        let Some(process) = &world.machines[LACKING].process else { continue };
        let post = Command::Post(Post::new(Message::text("1")).into());
        let request = AudienceRequest::new(topic_of("order-0"), post);
        let outcomes = outcomes.clone();
        let report = move |total: Result<Reached, _>| outcomes.lock().extend(total);
        let deadline = world.start + world.now + TIMEOUT;
        process.delivery.publisher().send(request, deadline, None, Box::new(report));
    }
    let outcomes = outcomes.lock();
    assert!(!outcomes.is_empty());
    assert!(outcomes.iter().all(|reached| reached.position.is_some()), "one has left a hole");
}

/// In the random scenarios, a node hardly ever loses its links to both copies of a history for long
/// enough.
#[test]
fn a_removal_that_cannot_ask_the_history_warns_of_its_last_message() {
    let (mut world, id) = World::calm_with_client(ClientKind::Reliable);
    let reach = |world: &mut World, number: usize, step: OrderStep| {
        let is_reached = (0..5000).any(|_| {
            world.step();
            world.orders[number].step >= step
        });
        assert!(is_reached, "order {number} does not reach {step:?}");
    };
    let mut cut_off = 0;
    for (number, end) in
        [OrderEnd::RemoveConnection, OrderEnd::RemoveUser].repeat(4).into_iter().enumerate()
    {
        world.orders.push(ShopOrder::new(id, end));
        reach(&mut world, number, OrderStep::Linger);
        let topic = topic_of(&format!("{PREFIX}{number}"));
        let assignment = world.truth.assignment(partition_of(topic.id()));
        let copies = [assignment.primary, assignment.standby];
        let copies = copies.map(|run| run.expect("there are two copies").node.0 as usize);
        if !copies.contains(&0) {
            world.fabric.cuts.extend(copies.map(|from| ((from, 0), Duration::MAX)));
            cut_off += 1;
        }
        reach(&mut world, number, OrderStep::Done);
        (0..100).for_each(|_| world.step());
        assert_eq!(world.orders[number].debt, MessageDebt::AtAnyEnd, "order {number}");
        assert!(world.orders[number].is_settled, "order {number} has ended in silence");
        world.fabric.cuts.clear();
    }
    assert!(cut_off > 1, "the client's node has nearly all histories");
}

impl World {
    /// Continues the orders, and begins a new one at random.
    pub(crate) fn turn_orders(&mut self) {
        for number in 0..self.orders.len() {
            self.turn_order(number);
        }

        let open = self.orders.iter().filter(|order| order.step < OrderStep::Done);
        let busy: Vec<_> = open.map(|order| order.client).collect();
        if self.is_calm || busy.len() >= OPEN_MAX || !self.chance.one_in(10) {
            return;
        }
        let is_free = |id: &ConnectionId| !is_visitor(*id) && !busy.contains(id);
        let ids: Vec<_> = self.clients.keys().copied().filter(is_free).collect();
        let Some(client) = self.chance.pick(&ids) else { return };
        let end = match self.chance.below(12) {
            0 => OrderEnd::Close,
            1..5 => OrderEnd::RemoveConnection,
            _ => OrderEnd::RemoveUser,
        };
        self.orders.push(ShopOrder::new(client, end));
    }

    /// Handles the outcome of an order's call, and makes its next call.
    fn turn_order(&mut self, number: usize) {
        let order = &mut self.orders[number];
        if order.step == OrderStep::Gone {
            return;
        }
        let Some(client) = self.clients.get(&order.client) else {
            order.step = OrderStep::Gone;
            self.assert_notified_on_reconnect(number);
            return;
        };
        order.last = client.last;

        if order.step == OrderStep::Linger && (client.at.is_none() || self.chance.one_in(60)) {
            order.step = OrderStep::Publish;
        }

        if let Some(OrderAttempt { until, outcome }) = &order.attempt {
            let outcome = outcome.lock().clone();
            if outcome.is_none() && self.now < *until {
                return;
            }
            order.attempt = None;
            if let Some(Ok(reached)) = outcome {
                self.on_order_response(number, &reached);
            }
        }
        self.attempt_order(number);
    }

    /// Advances an order whose call has succeeded.
    fn on_order_response(&mut self, number: usize, reached: &Reached) {
        let ShopOrder { client, step, end, .. } = self.orders[number];
        self.trace(format_args!("order {number} of {client}: {step:?} ({end:?}) has {reached:?}"));
        let debt = self.debt_to(client, reached);
        let is_closing = self.is_closing(client);
        let order = &mut self.orders[number];
        match step {
            OrderStep::Join => order.step = OrderStep::Linger,
            OrderStep::Publish => {
                order.step = OrderStep::End;
                order.debt = debt;
            }
            OrderStep::End if reached.nodes_unknown == 0 => {
                order.step = OrderStep::Done;
                // A close from before the publish may have come first, and left nothing to remove.
                if end != OrderEnd::Close && order.debt == MessageDebt::AtOwnEnd && !is_closing {
                    order.debt = MessageDebt::AtAnyEnd;
                }
            }
            OrderStep::Linger | OrderStep::End | OrderStep::Done | OrderStep::Gone => (),
        }
    }

    /// Whether a connection is over at some node, and has not moved from there.
    fn is_closing(&self, id: ConnectionId) -> bool {
        let processes = self.machines.iter().flat_map(|machine| &machine.process);
        let mut tasks = processes.filter_map(|process| process.connections.get(&id));
        tasks.any(|task| task.handle.is_over() && !task.handle.has_moved())
    }

    /// Returns the ends before which a client must get the message that was just published.
    fn debt_to(&self, id: ConnectionId, published: &Reached) -> MessageDebt {
        let lives = self.living().any(|handle| handle.info.connection == id);
        if published.position.is_none() || self.is_closing(id) || self.clients[&id].has_ended {
            MessageDebt::None
        } else if published.nodes_unknown == 0
            && (lives || ClientKind::from_id(id) == ClientKind::TwoCopies)
        {
            MessageDebt::AtAnyEnd
        } else {
            MessageDebt::AtOwnEnd
        }
    }

    /// Makes the call for an order's current step at a random node. The backend repeats this until
    /// it succeeds.
    fn attempt_order(&mut self, number: usize) {
        let index = self.chance.below(self.machines.len() as u64) as usize;
        let Some(process) = &self.machines[index].process else { return };
        let order = &mut self.orders[number];
        let name = format!("{PREFIX}{number}");
        let groups = vec![Arc::from(&*name)];
        let (audience, command) = match (order.step, order.end) {
            (OrderStep::Join, _) => (None, Command::Change(ConnectionChange::join(groups))),
            (OrderStep::Publish, _) => {
                let post = Post {
                    idempotency_key: Some(IdempotencyKey::new("orders", &name)),
                    ..Post::new(Message::text(json!({ "group": name }).to_string()))
                };
                (Some(Audience::Group(name.into())), Command::Post(post.into()))
            }
            (OrderStep::End, OrderEnd::Close) => {
                let frame = CloseFrame { code: CLOSE_CODE, reason: "".into() };
                (None, Command::Change(ConnectionChange::Close(frame)))
            }
            (OrderStep::End, end) => {
                let user =
                    (end == OrderEnd::RemoveUser).then(|| Audience::User(user_of(order.client)));
                (user, Command::Change(ConnectionChange::RemoveFromGroups(groups)))
            }
            (OrderStep::Linger | OrderStep::Done | OrderStep::Gone, _) => return,
        };

        let outcome = Arc::<Mutex<_>>::default();
        let deadline = self.start + self.now + TIMEOUT;
        order.attempt = Some(OrderAttempt { until: self.now + TIMEOUT, outcome: outcome.clone() });
        let report = move |total| *outcome.lock() = Some(total);
        if let Some(audience) = audience {
            let request = AudienceRequest::new(Topic { audience, ..topic_of("") }, command);
            process.delivery.publisher().send(request, deadline, None, Box::new(report));
            return;
        }
        let request = ConnectionRequest { connection: order.client, command };
        let report =
            Box::new(move |outcome: CommandOutcome| report(outcome.map(|_| Reached::default())));
        process.delivery.posts().send(request, Scope::everyone(), deadline, report);
    }

    /// Checks a message or a notice that a client has got. Returns false if it is not about an
    /// order.
    pub(crate) fn receive_order_message(&mut self, id: ConnectionId, data: &Value) -> bool {
        let number = data["group"].as_str().and_then(|name| name.strip_prefix(PREFIX));
        let Some(number) = number else { return false };
        self.trace(format_args!("{id} gets {data}"));
        let order = &mut self.orders[number.parse::<usize>().expect("a number")];
        match data["notice"].as_str() {
            None => order.is_settled = true,
            Some("reset") => order.is_settled |= order.step >= OrderStep::Publish,
            Some("left") if order.debt != MessageDebt::None => {
                assert!(order.is_settled, "{id} was removed from order {number} in silence");
                self.coverage.count(Happened::RemovedAfterLastMessage);
            }
            Some(_) => (),
        }
        true
    }

    /// Checks that a client has the messages of its orders. It has read up to a Close frame that
    /// claims to follow all accepted messages.
    pub(crate) fn assert_orders_sent(&self, id: ConnectionId, code: u16) {
        let unpaid =
            self.orders.iter().position(|order| order.client == id && order.is_unpaid(code));
        assert_eq!(unpaid, None, "{id} was closed with {code} before it got this order's message");
    }

    /// Checks that a client which reconnects after a final close would learn that it lacks the
    /// order's message. After such a close, it opens no new connection.
    fn assert_notified_on_reconnect(&mut self, number: usize) {
        let order = &self.orders[number];
        for process in self.machines.iter().flat_map(|machine| &machine.process) {
            let Ok(Some(close)) = process.delivery.closes().get(&token_of(order.client)) else {
                continue;
            };
            if order.is_unpaid(close.frame.code) {
                let is_notified = close.last_owed > Some(order.last);
                assert!(
                    is_notified,
                    "{} lacks order {number}, and is closed for good",
                    order.client
                );
                self.coverage.count(Happened::ToldOnReturn);
            }
        }
    }

    /// Checks that each client with a socket has the messages of its orders, or has got `reset`.
    /// Call this once all faults are over.
    pub(crate) fn assert_orders_settled(&self) {
        for id in self.living().map(|handle| handle.info.connection) {
            let is_unpaid = |order: &ShopOrder| {
                order.client == id && order.debt != MessageDebt::None && !order.is_settled
            };
            let unpaid = self.orders.iter().position(is_unpaid);
            let is_away = self.clients[&id].at.is_none();
            assert!(is_away || unpaid.is_none(), "{id} lacks order {unpaid:?}, and is not told");
        }
    }
}
