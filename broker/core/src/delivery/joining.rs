//! Joins a connection to its user and its groups, whether credentials, `$connect` or a call name them.
//!
//! * A join succeeds once every later message reaches the connection, and the connection has a position in each history.
//! * It never waits for the client. Earlier messages and notices follow when the client has room for them.

use std::sync::Arc;

use crate::cluster::directory::VERSION_3;
use crate::cluster::update_batcher::{Change, ChangeNumber};
use crate::delivery::Delivery;
use crate::delivery::early_joins::EarlyJoins;
use crate::delivery::handle::Handle;
use crate::delivery::host::{Host, Then};
use crate::delivery::members::Joins;
use crate::delivery::question::Joined;
use crate::delivery::tally::Tally;
use crate::message::history::Replay;
use crate::message::outcome::{Answered, DeliverError, Outcome};
use crate::message::topic::Audience;

/// Every node stores the user, so a longer one is left out.
const STORED_USER_BYTES_MAX: usize = 8 * 1024;

/// A connection during its handshake. It is a member of what its credentials name, but has no position in a history yet.
#[must_use]
pub struct Joining<H: Host> {
    pub handle: Arc<Handle<H>>,
    delivery: Arc<Delivery<H>>,
    /// Named by the credentials, and not joined. They count with those of `$connect`.
    refused: Vec<Audience>,
}

/// The parts of the reply to `$connect` that change a connection.
#[derive(Debug, Clone, Default)]
pub struct Grant {
    /// Replaces the user of the credentials. Empty for none.
    pub user: Option<String>,
    pub groups: Vec<Arc<str>>,
    pub replay: Replay,
}

/// A handshake has not joined everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Incomplete {
    pub error: DeliverError,
    /// The client must be rejected, because it could miss messages of a history without being told.
    pub is_fatal: bool,
}

impl<H: Host> Joining<H> {
    pub(super) fn begin(
        delivery: &Arc<Delivery<H>>,
        handle: Arc<Handle<H>>,
        audiences: impl Iterator<Item = Audience>,
    ) -> Joining<H> {
        let is_refused = |audience: &Audience| {
            delivery.members.join(&handle, [audience.clone()], &Replay::default()).has_failed()
        };
        let refused = audiences.filter(is_refused).collect();
        Joining { handle, delivery: delivery.clone(), refused }
    }

    /// The backend has accepted the client.
    pub fn finish(self, grant: Grant, then: impl Then<Result<(), Incomplete>>) {
        let Grant { user, groups, replay } = grant;
        let (amended, mut joined) = self.store_user(user.as_deref());
        let user = user.and_then(|user| self.set_user(&user));
        let Joining { handle, delivery, refused } = self;
        let groups = refused.into_iter().chain(groups.into_iter().map(Audience::Group));
        let audiences: Vec<_> = user.into_iter().chain(groups).collect();
        let has_follows = handle.with(|session, _| session.profile.prefer(&replay));
        let has_history = |own: &Audience| delivery.host.history(&handle.topic(own.clone()));
        let is_fatal = has_follows || audiences.iter().any(|own| has_history(own).is_some());
        let then =
            move |joined: Outcome| then(joined.map_err(|error| Incomplete { error, is_fatal }));
        joined.topics = audiences.iter().map(|own| handle.topic(own.clone()).id().0).collect();
        let mut joins = delivery.members.join(&handle, audiences, &replay);
        joins.last = joins.last.max(amended);
        let Some(last) = joins.last else {
            return complete(&delivery, &handle, joins, |_| true, then);
        };
        EarlyJoins::tell(&delivery.clone(), (handle.owner, last), &joined, move |is_told| {
            joins.last.take_if(|_| is_told);
            complete(&delivery, &handle, joins, |_| true, then);
        });
    }

    /// Writes the user from `$connect` to the directory, for a `$disconnect` that another node calls.
    fn store_user(&self, user: Option<&str>) -> (Option<ChangeNumber>, Joined) {
        let (host, info) = (&self.delivery.host, &self.handle.info);
        let is_new = |user: &&str| *user != info.user_id().unwrap_or_default();
        let user = user.filter(is_new).filter(|user| user.len() <= STORED_USER_BYTES_MAX);
        let Some(user) = user.filter(|_| host.directory(|all| all.version()) >= VERSION_3) else {
            return (None, Joined::default());
        };
        let amended = Change::Amended(info.connection, info.encode_with_user(Some(user)).into());
        let (connection, user) = (info.connection.as_bytes().to_vec(), user.to_owned());
        (host.change(self.handle.owner, amended), Joined { topics: Vec::new(), connection, user })
    }

    /// Replaces the user of the credentials. Returns the topic that the connection must join instead.
    fn set_user(&self, user: &str) -> Option<Audience> {
        let (handle, before) = (&self.handle, self.handle.user_id());
        if before.as_deref() == Some(user) {
            return None;
        }
        if let Some(before) = before {
            self.delivery.members.leave(handle, Audience::User(before.into()));
        }
        handle.with(|session, _| session.profile.set_user(user));
        (!user.is_empty()).then(|| Audience::User(user.into()))
    }
}

/// Joins as many as possible, and takes a position in the histories that `is_read` selects. Continues when that holds at any
/// node that may continue the connection.
pub(super) fn join<H: Host>(
    delivery: &Arc<Delivery<H>>,
    handle: &Arc<Handle<H>>,
    (audiences, replay): (Vec<Audience>, &Replay),
    is_read: impl Fn(&Audience) -> bool + Send + 'static,
    then: impl Then<Outcome>,
) {
    complete(delivery, handle, delivery.members.join(handle, audiences, replay), is_read, then);
}

/// The same, for joins that have begun.
pub(super) fn complete<H: Host>(
    delivery: &Arc<Delivery<H>>,
    handle: &Arc<Handle<H>>,
    joins: Joins,
    is_read: impl Fn(&Audience) -> bool + Send + 'static,
    then: impl Then<Outcome>,
) {
    let joined = Tally::new(Ok(()), then);
    let copied = joined.split();
    // Also if only some have succeeded.
    let copied = Box::new(|answer: Answered| copied.add(|all| *all = answer.and(*all)));
    handle.with(|session, out| session.confirm(copied, out));
    let (reader, own) = (delivery.clone(), handle.clone());
    delivery.when_joined(handle, joins, move |outcome| {
        let then = move |read: Outcome| joined.add(|all| *all = all.and(outcome).and(read));
        reader.begin_reading(&own, is_read, then);
    });
}
