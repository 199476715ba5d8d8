//! The options in a client's request: an encoding, and earlier messages.

use posthorn_api_gateway::event::fields::Fields;
use posthorn_routing::stages::Stage;
use posthorn_session::encodings::envelope::Envelope;
use posthorn_session::profile::ConnectOptions;
use posthorn_session::protocol::Protocol;
use posthorn_types::message::history::Replay;

use crate::event_stream::last_event_id;
use crate::request::{Head, Kind};

/// The error says which part is wrong.
pub(super) fn connect_options_of(
    head: &Head,
    stage: &Stage,
    is_of_hub: bool,
) -> Result<ConnectOptions, &'static str> {
    // Elsewhere, these parameters belong to the application.
    if stage.topics.is_empty() && !stage.accepts_sse_clients {
        return Ok(ConnectOptions::default());
    }
    let query = Fields::of_query(head.query.as_deref().unwrap_or_default());
    let encoding: Option<&'static dyn Protocol> =
        match (query.last("envelope").filter(|_| !is_of_hub), head.kind) {
            (None, Kind::WebSocket) => None,
            (None, _) => Some(&Envelope::Event),
            (Some("json"), Kind::WebSocket) => Some(&Envelope::Json),
            (Some("json"), _) => Some(&Envelope::JsonEvent),
            (Some(_), _) => return Err("envelope: must be json"),
        };
    // The ID may be from a server that had this URL before. An error would stop the browser for good.
    let after = last_event_id(head).and_then(|id| Replay::parse_positions(&id).ok());
    // A browser returns with the same URL, so its event ID comes first.
    let mut after = after.unwrap_or_default();
    let asked = Replay::parse_positions(&query.all("history_after").join(","));
    after.extend(asked.map_err(|_| "history_after: must be at most 100 positions between commas")?);
    let last = query.last("history_last").map(str::parse).transpose();
    let last = last.map_err(|_| "history_last: must be a number")?;
    Ok(ConnectOptions { encoding, replay: Replay { after, last } })
}
