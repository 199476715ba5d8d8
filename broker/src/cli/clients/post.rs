//! `posthorn post`: sends one message to one client.

use bytes::Bytes;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::post_to_connection_request::Payload;
use posthorn_proto::v1::{PostToConnectionRequest, WaitFor as Wire};
use serde_json::json;

use crate::cli::{Exit, PostArguments, WaitFor, print};

pub(crate) async fn post(arguments: PostArguments) -> Result<(), Exit> {
    let PostArguments { api, connection_id, message, binary, wait_for, json } = arguments;
    let access = api.connect().await?;

    let payload =
        if binary { Payload::Binary(Bytes::from(message)) } else { Payload::Text(message) };
    let request = access.request(PostToConnectionRequest {
        connection_id: connection_id.clone(),
        payload: Some(payload),
        wait_for: wait_for.to_proto().into(),
        idempotency_key: String::new(),
    });
    let response = ConnectionServiceClient::new(access.channel).post_to_connection(request).await;
    response.map_err(|status| api.report_error(&status))?;

    let outcome = wait_for.as_past();
    if json {
        print::json(&json!({ "connection_id": connection_id, "done": outcome }))
    } else {
        print::line(outcome)
    }
}

impl WaitFor {
    pub(crate) fn to_proto(self) -> Wire {
        match self {
            WaitFor::Accepted => Wire::Accepted,
            WaitFor::Written => Wire::Written,
            WaitFor::Answered => Wire::Answered,
        }
    }

    /// Returns the word that reports a successful post.
    fn as_past(self) -> &'static str {
        match self {
            WaitFor::Accepted => "accepted",
            WaitFor::Written => "written",
            WaitFor::Answered => "answered",
        }
    }
}
