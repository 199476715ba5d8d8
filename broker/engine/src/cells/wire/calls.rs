//! Encodes the calls that one *cell* (cluster) sends to another.
//!
//! A call has an action, and a scope: the APIs and stages that its caller may reach. Consecutive
//! calls usually have the same scope, so a stream sends a scope only when it changes.

use std::sync::Arc;

use posthorn_auth::scope::{Scope, ScopeParts};
use posthorn_cluster::cell_link::CallBatch;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::cell_scope::Names;
use posthorn_proto::cluster::v1::{
    AudienceCommand, CellCall, CellCalls, CellScope, OwnerRequest, audience_request, owner_request,
};
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::topic::Topic;
use prost::Message as _;

use crate::delivery::wire::for_cells::decode_for_audience;

/// The content of a call.
#[derive(Clone)]
pub(in crate::cells) struct CallContent {
    pub(in crate::cells) action: Action,
    pub(in crate::cells) scope: Scope,
}

/// Encodes the messages of one stream.
#[derive(Default)]
pub(in crate::cells) struct CallEncoder {
    last_scope: Option<Scope>,
}

impl CallEncoder {
    pub(in crate::cells) fn encode(&mut self, batch: CallBatch<Arc<CallContent>>) -> CellCalls {
        let calls = batch.calls.into_iter().map(|sent| {
            let CallContent { action, scope } = &*sent.request;
            let mut changed_scope = None;
            if self.last_scope.as_ref() != Some(scope) {
                self.last_scope = Some(scope.clone());
                changed_scope = Some(encode_scope(scope));
            }
            CellCall {
                sequence: sent.sequence,
                timeout_ms: sent.time_left.as_millis() as u32,
                scope: changed_scope,
                action: Some(action.clone()),
            }
        });
        CellCalls {
            hello: None,
            calls: calls.collect(),
            ping: batch.has_ping,
            is_replaced: batch.is_replaced,
            sent_at_us: Some(batch.sent_at.as_micros() as u64),
        }
    }
}

/// The scope that covers only the topic's stage.
pub(in crate::cells) fn stage_scope(topic: &Topic) -> Scope {
    Scope::everyone().within_stage(topic.api.clone(), topic.stage.clone())
}

pub(in crate::cells) fn encode_scope(scope: &Scope) -> CellScope {
    let ScopeParts { api, stage, apis, permitted } = scope.parts();
    CellScope {
        api,
        stage,
        apis: apis.map(|names| Names { all: names }),
        permitted: permitted.map(|names| Names { all: names }),
    }
}

/// Returns None if the scope is malformed.
pub fn decode_scope(CellScope { api, stage, apis, permitted }: CellScope) -> Option<Scope> {
    let apis = apis.map(|names| names.all);
    let permitted = permitted.map(|names| names.all);
    Scope::from_parts(ScopeParts { api, stage, apis, permitted })
}

/// Decodes the command if it is a publish with `wait_for`, whose caller waits until the message has
/// reached clients. Returns `None` for other commands, without decoding them fully, because that
/// would copy their payload.
pub fn awaited_publish(command: &AudienceCommand) -> Option<AudienceRequest> {
    let request = OwnerRequest::decode(command.request.clone()).ok()?;
    let owner_request::Command::Audience(audience) = request.command? else { return None };
    let audience_request::Command::Publish(publish) = audience.command? else { return None };
    // `progress` is the encoding of `wait_for`, and zero is its default.
    if publish.progress == 0 {
        return None;
    }
    decode_for_audience(&command.request)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use posthorn_cluster::cell_link::SentCall;

    use super::*;

    #[test]
    fn a_stream_repeats_a_scope_only_after_another() {
        let chat = Scope::everyone().within_api("chat".into());
        let scopes = [Scope::everyone(), Scope::everyone(), chat.clone(), chat, Scope::everyone()];
        let mut encoder = CallEncoder::default();
        let encoded = scopes.map(|scope| {
            let request = Arc::new(CallContent { action: Action::Command("".into()), scope });
            let sent = SentCall { sequence: 0, time_left: Duration::from_secs(1), request };
            let batch = CallBatch {
                calls: vec![sent],
                has_ping: false,
                is_replaced: false,
                sent_at: Duration::ZERO,
            };
            let call = encoder.encode(batch).calls.remove(0);
            call.scope.map(|scope| scope.api.unwrap_or_default())
        });
        let expected = [Some(""), None, Some("chat"), None, Some("")];
        assert_eq!(encoded.each_ref().map(Option::as_deref), expected);
    }
}
