//! Parses the options in the URL of a new client: the encoding of its messages, and the earlier
//! messages that it wants replayed from a history.
//!
//! It also validates the mode `sendToGroup` of a hub, in which all messages go to one group.

use posthorn_api_gateway::route::table::RouteKey;
use posthorn_engine::entry_points::{Engine, StageAddress};
use posthorn_session::encodings::envelope::EnvelopeFormat;
use posthorn_session::encodings::web_pubsub::subprotocol::Subprotocol;
use posthorn_session::profile::ConnectOptions;
use posthorn_session::protocol::Protocol;
use posthorn_stages::Stage;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::http_fields::HttpFields;
use posthorn_types::message::history::Replay;
use posthorn_types::message::names;
use posthorn_types::spelling::is_near;

use crate::request::{HandshakeHead, HandshakeKind};

const MODE: &str = "webpubsub_mode";
const NO_ECHO: &str = "noEcho";
/// Libraries that avoid the header `Last-Event-ID` send its value in one of these parameters.
const ID_PARAMETERS: [&str; 2] = ["lastEventId", "lastEventID"];

/// Parses the options of a client's request, and warns about parameters that look misspelled. The
/// error says which parameter is invalid.
pub(super) fn parse_connect_options(
    engine: &Engine,
    head: &HandshakeHead,
    address: StageAddress<'_>,
    stage: &Stage,
    info: &ConnectionInfo,
) -> Result<ConnectOptions, &'static str> {
    let is_of_hub = address.hub.is_some();
    let query = HttpFields::from_query(head.query.as_deref().unwrap_or_default());

    // A similar name may be a parameter of the application, so it only causes a warning.
    let warn_if_misspelled = |expected: &str| {
        if let Some(actual) = misspelled(&query, expected).next() {
            let warning = format!("the URL has the unknown parameter {actual}: write {expected}");
            stage.warn(info, RouteKey::CONNECT, &warning);
        }
    };

    // The mode applies only to a hub's clients that offer none of Web PubSub's subprotocols.
    if is_of_hub && !head.subprotocols.iter().any(|name| Subprotocol::named(name).is_some()) {
        match query.all_ignoring_case(MODE).first() {
            Some(mode) => check_mode(mode, &query)?,
            None => warn_if_misspelled(MODE),
        }
    }

    // A *foreign* history is defined only at other nodes so far, as during a rollout.
    let has_events_or_histories = !stage.topics.is_empty()
        || stage.accepts_sse_clients
        || engine.topics.has_foreign_history(&info.endpoint.api_id, &info.endpoint.stage);
    // Without these features, parameters with the names below belong to the application.
    if !has_events_or_histories {
        return Ok(ConnectOptions::default());
    }

    warn_if_misspelled("history_after");
    warn_if_misspelled("history_last");
    if !is_of_hub {
        warn_if_misspelled("envelope");
    }

    // An *envelope* wraps each message with its group and its position in the history. Hubs have
    // their own encodings. Any kind of request but `WebSocket` asks for server-sent events.
    let envelope = if is_of_hub { None } else { query.last("envelope") };
    let encoding: Option<&'static dyn Protocol> = match (envelope, head.kind) {
        (None, HandshakeKind::WebSocket) => None,
        (None, _) => Some(&EnvelopeFormat::Event),
        (Some("json"), HandshakeKind::WebSocket) => Some(&EnvelopeFormat::Json),
        (Some("json"), _) => Some(&EnvelopeFormat::JsonEvent),
        (Some(_), _) => return Err("envelope: must be json"),
    };

    // A browser that reconnects for server-sent events sends the ID of its last event, which has
    // its positions in the histories. An invalid ID is ignored. It may be from a server that had
    // this URL before, and an error would stop the browser for good.
    let last_seen = last_event_id(head).and_then(|id| Replay::parse_positions(&id).ok());
    // The browser reuses the URL, so the positions in its event ID are newer than those in the URL.
    // They come first in the list.
    let mut after = last_seen.unwrap_or_default();
    let from_url = Replay::parse_positions(&query.all("history_after").join(","))
        .map_err(|_| "history_after: must be at most 100 positions between commas")?;
    after.extend(from_url);

    let last = query.last("history_last").map(str::parse).transpose();
    let last = last.map_err(|_| "history_last: must be a number")?;
    Ok(ConnectOptions { encoding, replay: Replay { after, last } })
}

/// Returns the ID of the last event that the client has received. The header takes precedence over
/// the URL's parameters, because a browser reconnects with the same URL.
pub(super) fn last_event_id(head: &HandshakeHead) -> Option<String> {
    if head.kind != HandshakeKind::Events {
        return None;
    }
    let query = HttpFields::from_query(head.query.as_deref().unwrap_or_default());
    let parameters = ID_PARAMETERS.into_iter().filter_map(|name| query.last(name));
    let mut ids = head.header("last-event-id").into_iter().chain(parameters);
    ids.find(|id| !id.is_empty()).map(str::to_owned)
}

/// Validates `webpubsub_mode`, and the parameters `group` and `noEcho` that belong to it.
///
/// Mistakes are errors, because the client's messages would otherwise go to the backend instead of
/// the group, or back to the client.
fn check_mode(mode: &str, query: &HttpFields<'_>) -> Result<(), &'static str> {
    if mode.is_empty() || mode.eq_ignore_ascii_case("sendEvent") {
        return Ok(());
    }
    if !mode.eq_ignore_ascii_case("sendToGroup") {
        return Err("webpubsub_mode: must be sendEvent or sendToGroup");
    }

    if !query.all_ignoring_case("group").first().is_some_and(|group| names::is_group(group)) {
        return Err("group: must have 1 to 1024 characters, not only spaces");
    }

    let is_off = |value: &str| value.eq_ignore_ascii_case("false") || value == "0";
    let is_valid = match query.all_ignoring_case(NO_ECHO).first() {
        Some(value) => is_off(value) || value.eq_ignore_ascii_case("true"),
        // A misspelled `noEcho` has no effect. That is harmless only if its value is off.
        None => misspelled(query, NO_ECHO).all(|written| query.last(written).is_some_and(is_off)),
    };
    if !is_valid {
        return Err("noEcho: must have this name, and be true or false");
    }
    Ok(())
}

/// Returns the parameter names that look like a misspelling of `expected`. There are none if the
/// query also has `expected` itself.
fn misspelled<'q>(query: &'q HttpFields<'q>, expected: &'q str) -> impl Iterator<Item = &'q str> {
    let is_absent = query.all(expected).is_empty();
    query.iter().map(|(name, _)| name).filter(move |name| is_absent && is_near(name, expected))
}
