//! Checks the size of a backend's reply, and gives it its data type, such as text or JSON.

use posthorn_integration::{CallError, IntegrationResponse};
use posthorn_stages::Route;
use posthorn_types::message::content::DataType;
use posthorn_types::message::websocket::Message;

use crate::backends::in_flight::InFlight;

/// The size limits of replies. A larger reply is not sent: the client gets an error instead.
pub struct ReplyLimits {
    pub bytes_max: usize,
    /// The limit for a reply to a hub's event, or from a webhook.
    pub hub_bytes_max: usize,
}

impl ReplyLimits {
    pub(super) fn check(
        &self,
        in_flight: &InFlight,
        route: &Route,
        body: Option<&Message>,
    ) -> Result<(), CallError> {
        let bytes = body.map_or(0, |body| body.payload.len());
        let is_hub_reply = in_flight.event.is_some() || route.integration.is_webhook();
        let bytes_max = if is_hub_reply { self.hub_bytes_max } else { self.bytes_max };
        if bytes > bytes_max {
            let error = format!("the response has {bytes} bytes; at most {bytes_max} are allowed");
            return Err(CallError::BadAnswer(error));
        }
        Ok(())
    }
}

/// Returns the response of a two-way route with its data type. Fails if its body cannot be passed
/// on.
pub(super) fn with_data_type(
    in_flight: &InFlight,
    response: IntegrationResponse,
) -> Result<IntegrationResponse, CallError> {
    response.require_plain_body()?;
    let mut response = response.typed()?;

    // The reply to a named event travels in one of Web PubSub's protocols, which have no null. So
    // it is sent without data.
    if in_flight.event.is_some() && response.data_type == Some(DataType::Json) {
        response.body.take_if(|body| body.payload.trim_ascii() == b"null");
    }
    Ok(response)
}
