//! Lets the clients of hubs join and leave groups.
//!
//! A client may join if one of its roles allows that, or with the *consent* of its backend, which
//! the route `$mayJoin` asks for. A client can also be a member because its token or a backend has
//! put it into the group. A leave undoes only the client's own join.
//!
//! Each request has an `ack`, which sends the client its result, and an `in_flight` guard, which
//! counts it against the client's limit of unfinished requests. Callbacks own both, and drop them
//! explicitly when the request is finished.

use std::sync::Arc;

use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_delivery::client_joins::{self, ClientJoin, Consent, JoinError};
use posthorn_delivery::host::Then;
use posthorn_session::encodings::web_pubsub::downstream::AckError;
use posthorn_stages::{Route, Stage};
use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::permissions::Permission::JoinLeaveGroup;

use crate::backends::in_flight::InFlight;
use crate::backends::may_join::{ConsentRequest, NoConsent};
use crate::backends::throttling::RateLimits;
use crate::delivery::online::OnlineLists;
use crate::delivery::{ConnectionHandle, Delivery};
use crate::web_pubsub::client::{PendingReply, has_permission};

const NO_ROLE: &str = "the API has no route $mayJoin, and the client has no role to join the group";

/// Performs the requests `joinGroup` and `leaveGroup`.
#[derive(Clone)]
pub(super) struct Joins {
    pub(super) delivery: Arc<Delivery>,
    pub(super) online: Arc<OnlineLists>,
}

impl Joins {
    /// Performs a client's request to join a group. `stage` is `None` if it was removed from the
    /// configuration.
    pub(super) fn join(
        &self,
        stage: Option<&Arc<Stage>>,
        ack: PendingReply,
        in_flight: InFlight,
        join: ClientJoin,
    ) {
        let handle = &in_flight.handle;
        let has_role = has_permission(handle, JoinLeaveGroup, &join.group);
        let may_join_route = stage.and_then(|stage| Some((stage, stage.routes.may_join()?)));
        if !has_role && may_join_route.is_none() {
            if let Some(stage) = stage {
                let error = format!("{NO_ROLE}: {}", join.group);
                stage.on_rejected(&handle.info, "joinGroup", FailureReason::Credentials, &error);
            }
            ack.send(Err(AckError::Forbidden));
            return;
        }
        // The client may ask for the messages after a position, which must be one of this group's
        // history.
        if !join.has_valid_position(handle) {
            let error = AckError::ForeignPosition;
            if let Some(stage) = stage {
                stage.on_rejected(
                    &handle.info,
                    "joinGroup",
                    FailureReason::InvalidParameter,
                    &error.to_string(),
                );
            }
            ack.send(Err(error));
            return;
        }

        match may_join_route {
            Some((stage, route)) if !has_role => {
                self.ask_backend(stage, route, ack, in_flight, join);
            }
            _ => {
                let consent = None;
                self.perform(stage, ack, in_flight, join, consent);
            }
        }
    }

    /// Calls the route `$mayJoin` in a new task, and performs the join if the backend consents.
    fn ask_backend(
        &self,
        stage: &Arc<Stage>,
        route: &Route,
        ack: PendingReply,
        in_flight: InFlight,
        join: ClientJoin,
    ) {
        // The request has already passed all rate limits except that of the route.
        if !RateLimits::of_question(stage, route).is_granted(&in_flight.handle, RouteKey::MAY_JOIN)
        {
            ack.send(Err(AckError::TooManyRequests));
            return;
        }
        let Some(mut may_join) = ConsentRequest::new(stage, route, &in_flight, &join.group) else {
            // Dropping `ack` sends the client an error.
            return;
        };

        let joins = self.clone();
        let stage = stage.clone();
        tokio::spawn(async move {
            let error = match may_join.ask().await {
                Ok(consent) => {
                    joins.perform(Some(&stage), ack, in_flight, join, Some(consent));
                    return;
                }
                Err(NoConsent::Refused) => {
                    joins.reject(ack, in_flight, &join.group);
                    return;
                }
                Err(NoConsent::Cancelled) => AckError::JoinCancelled,
                Err(NoConsent::Throttled) => AckError::TooManyRequests,
                Err(NoConsent::Failed) => AckError::InternalServerError,
            };
            ack.send(Err(error));
            // Until now, the join could be cancelled, and counted as in flight.
            drop((may_join, in_flight));
        });
    }

    /// Adds the client to the group, and acknowledges its request. `consent` is `None` if a role
    /// allows the join.
    fn perform(
        &self,
        stage: Option<&Arc<Stage>>,
        ack: PendingReply,
        in_flight: InFlight,
        join: ClientJoin,
        consent: Option<Consent>,
    ) {
        let handle = in_flight.handle.clone();
        let in_flight = Arc::new(in_flight);
        let group = join.group.clone();
        let was_member = handle.read(|session| session.profile.groups().contains(&group));

        let guard = in_flight.clone();
        let commands = self.delivery.commands();
        let listing_stage = stage.cloned();
        join.perform(commands, &handle, consent, move |joined: Result<(), JoinError>| {
            if let (Err(JoinError::Failed(error)), Some(stage)) = (&joined, &listing_stage)
                && *error != DeliverError::Gone
            {
                let info = &guard.handle.info;
                stage.on_rejected(info, "joinGroup", FailureReason::Dropped, &error.to_string());
            }
            ack.send(joined.map_err(|error| match error {
                JoinError::Cancelled => AckError::JoinCancelled,
                JoinError::Failed(DeliverError::TooManyGroups) => AckError::TooManyGroups,
                JoinError::Failed(DeliverError::History(_)) => AckError::NotForHistory,
                JoinError::Failed(_) => AckError::InternalServerError,
            }));
            drop((ack, guard));
        });
        if was_member && consent.is_some() {
            // The new consent may have changed the member's presence role to one that gets the list
            // of online users.
            self.online.on_joined(&handle, &group);
        }
        wait_for_notifications(stage, in_flight);
    }

    /// Rejects a join that the backend has denied. The denial also undoes an earlier join with
    /// consent, because the client may never have learned that the earlier join succeeded.
    fn reject(&self, ack: PendingReply, in_flight: InFlight, group: &Arc<str>) {
        let handle = in_flight.handle.clone();
        if !has_joined_itself(&handle, group) {
            ack.send(Err(AckError::JoinRefused));
            return;
        }
        self.undo_join(&handle, group, move |left: Result<bool, DeliverError>| {
            let error =
                if left.is_ok() { AckError::JoinRefused } else { AckError::InternalServerError };
            ack.send(Err(error));
            drop((ack, in_flight));
        });
    }

    /// Performs a client's request to leave a group. The request is rejected if the client stays a
    /// member, because its token or a backend has put it into the group.
    pub(super) fn leave(
        &self,
        stage: Option<&Arc<Stage>>,
        ack: PendingReply,
        in_flight: InFlight,
        group: &Arc<str>,
    ) {
        let handle = in_flight.handle.clone();
        let in_flight = Arc::new(in_flight);
        let has_may_join_route = stage.is_some_and(|stage| stage.routes.may_join().is_some());
        let is_member = handle.read(|session| session.profile.groups().contains(group));
        // A client that is no member, and has no way to join, gets an error.
        if !is_member && !has_may_join_route && !has_permission(&handle, JoinLeaveGroup, group) {
            ack.send(Err(AckError::Forbidden));
            return;
        }

        let guard = in_flight.clone();
        self.undo_join(&handle, group, move |has_left: Result<bool, DeliverError>| {
            ack.send(match has_left {
                Ok(true) => Ok(()),
                Ok(false) => Err(AckError::Forbidden),
                Err(_) => Err(AckError::InternalServerError),
            });
            drop((ack, guard));
        });
        wait_for_notifications(stage, in_flight);
    }

    /// Undoes the client's own join of a group. `then` gets false if the client stays a member for
    /// another reason.
    fn undo_join(
        &self,
        handle: &Arc<ConnectionHandle>,
        group: &Arc<str>,
        then: impl Then<Result<bool, DeliverError>>,
    ) {
        let had_role = handle.read(|session| session.profile.presence_role(group).is_some());
        client_joins::leave(self.delivery.commands(), handle, group, then);
        if had_role && handle.read(|session| session.profile.groups().contains(group)) {
            // The client stays with the group's default presence role, which may get the list of
            // online users.
            self.online.on_joined(handle, group);
        }
    }
}

/// Whether the client is a member of the group by its own request.
fn has_joined_itself(handle: &ConnectionHandle, group: &str) -> bool {
    handle.read(|session| {
        session.profile.client().is_some_and(|client| client.consents.is_given(group))
    })
}

/// Keeps a request in flight until the backend has been notified of the join or leave (`$joined`,
/// `$left`), so that a client cannot cause calls faster than they are made.
///
/// A connection's ordered calls of the backend take turns. So this reserves the turn after that of
/// the notification, and waits for it.
fn wait_for_notifications(stage: Option<&Arc<Stage>>, in_flight: Arc<InFlight>) {
    let keys = [RouteKey::JOINED, RouteKey::LEFT];
    if stage.is_some_and(|stage| keys.iter().any(|key| stage.routes.notification(key).is_some())) {
        let mut turn = in_flight.take_place();
        tokio::spawn(async move {
            turn.begin().await;
            drop((turn, in_flight));
        });
    }
}
