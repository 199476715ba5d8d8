//! Performs the request `refreshToken`, with which a client replaces its token. That extends the
//! *login* of a connection that would end when its token expires.
//!
//! The client is notified of a success only once the connection's standby has the new expiry.
//!
//! A refresh changes only the token's times, not its claims. The claims are stored in the cluster's
//! replicated list of connections, so new ones would cost a Raft commit for each client and token.

use std::sync::Arc;

use posthorn_api_gateway::failures::FailureReason;
use posthorn_authorization::clients::RefreshedToken;
use posthorn_base::clock::epoch_ms;
use posthorn_cluster::bans::{ClientIdentity, TokenAge};
use posthorn_session::encodings::web_pubsub::downstream::refresh::{RefreshError, response};
use posthorn_session::requests::login::Login;
use posthorn_stages::{Stage, Stages};
use posthorn_types::message::outcome::CommandOutcome;
use posthorn_types::message::websocket::Message;

use crate::backends::in_flight::InFlight;
use crate::backends::inbound::show_received;
use crate::backends::throttling::RateLimits;
use crate::bans::describe_ban;
use crate::delivery::{ConnectionHandle, Delivery, await_callback};

/// Checks the rate limits, and replaces the token in a new task. The client gets the result.
pub(super) fn refresh(
    stages: &Stages,
    delivery: &Arc<Delivery>,
    in_flight: InFlight,
    token: Box<str>,
) {
    let handle = &in_flight.handle;
    // Operators who observe the connection see the request without its token.
    show_received(handle, &Message::text(r#"{"type":"refreshToken"}"#), None);
    let Some(login) = handle.read(|session| session.profile.login().cloned()) else {
        // The connection does not end with its token. This reply costs nothing that other clients
        // share, so only the client's own limits apply.
        let limits = stages.of(&handle.info).map(|stage| RateLimits::of_client(stage));
        if limits.is_some_and(|limits| !limits.is_granted(handle, "refreshToken")) {
            send_result(handle, Err(RefreshError::TooManyRequests));
        } else {
            let expires_in_ms = None;
            send_result(handle, Ok(expires_in_ms));
        }
        return;
    };
    let Some(stage) = stages.of(&handle.info).cloned() else {
        send_result(handle, Err(RefreshError::Unavailable));
        return;
    };
    if !RateLimits::of_request(Some(&stage), stages.account()).is_granted(handle, "refreshToken") {
        send_result(handle, Err(RefreshError::TooManyRequests));
        return;
    }
    let delivery = delivery.clone();
    tokio::spawn(async move {
        let handle = &in_flight.handle;
        let refreshed = replace(handle, &stage, &delivery, &token, &login).await;
        send_result(handle, refreshed.map(|login| Some(login.left_ms(epoch_ms()))));
    });
}

/// Verifies a new token and checks the bans. Then extends the connection's login, and waits until
/// its standby has that change. Returns the new login.
async fn replace(
    handle: &Arc<ConnectionHandle>,
    stage: &Stage,
    delivery: &Delivery,
    new_token: &str,
    current_login: &Login,
) -> Result<Login, RefreshError> {
    let report = |reason: FailureReason, error: &str| {
        stage.on_rejected(&handle.info, "refreshToken", reason, error);
    };
    let report_invalid = |error: &RefreshError| {
        if let RefreshError::Invalid(error) = error {
            report(FailureReason::Credentials, error);
        }
    };

    let refreshed = stage.clients.refresh((new_token, current_login), epoch_ms() / 1000).await;
    let RefreshedToken { login: later_login, issued_at_s } =
        refreshed.inspect_err(report_invalid)?;

    let token = TokenAge::new(issued_at_s, epoch_ms() / 1000);
    let allowed = handle.read(|session| {
        let client = ClientIdentity { token, ..session.profile.identity(&handle.info) };
        delivery.bans().authorize(&client).map_err(|cause| (cause, describe_ban(cause, &client)))
    });
    if let Err((cause, details)) = allowed {
        report(FailureReason::Banned, &details);
        return Err(RefreshError::Invalid(cause.to_string()));
    }

    let login = handle.with(|session, _| {
        let client = session.profile.client_mut().ok_or(RefreshError::Unavailable)?;
        let login = client.login.as_mut().ok_or(RefreshError::Unavailable)?;
        login.refresh(&later_login)?;
        client.token = token;
        Ok::<_, RefreshError>(login.clone())
    });
    let login = login.inspect_err(report_invalid)?;

    let confirmed: Option<CommandOutcome> =
        await_callback(|then| handle.with(|session, out| session.confirm(then, out))).await;
    match confirmed {
        Some(Ok(_)) => Ok(login),
        Some(Err(_)) | None => Err(RefreshError::Unavailable),
    }
}

/// Sends the result of a refresh: the milliseconds until the connection expires, or `None` if it
/// does not. A client that has lost its socket misses the result, and asks again.
pub(super) fn send_result(
    handle: &Arc<ConnectionHandle>,
    result: Result<Option<u64>, RefreshError>,
) {
    let _ = handle.send_protocol_message(response(result));
}
