//! The addresses at which clients reach a stage: its own URL, for WebSockets and for server-sent
//! events, and its hub.

use std::sync::Arc;

use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_authorization::clients::AcceptedClient;
use posthorn_authorization::hubs::HubRequest;
use posthorn_authorization::refusal::RejectedHandshake;
use posthorn_consensus::Consensus;
use posthorn_stages::wrong_address::WrongAddress;
use posthorn_stages::{Stage, Stages};
use posthorn_telemetry::Newcomer;
use posthorn_types::connection_info::ConnectionInfo;

/// The address that a request names. It may belong to no stage.
#[derive(Clone, Copy)]
pub struct StageAddress<'a> {
    pub host: &'a str,
    pub path: &'a str,
    /// The name in the URL of a hub's client.
    pub hub: Option<&'a str>,
    /// Whether the client asks for server-sent events.
    pub is_sse: bool,
}

impl<'a> StageAddress<'a> {
    /// A stage's own URL, for a WebSocket.
    pub fn plain(host: &'a str, path: &'a str) -> StageAddress<'a> {
        StageAddress { host, path, hub: None, is_sse: false }
    }

    /// A hub, whose name is enough to find its stage.
    pub fn of_hub(name: &'a str) -> StageAddress<'a> {
        StageAddress { hub: Some(name), ..StageAddress::plain("", "") }
    }

    pub(super) fn find(self, stages: &Stages) -> Option<&Arc<Stage>> {
        match self.hub {
            None => stages.for_plain_client(self.host, self.path, self.is_sse),
            // Hubs have no server-sent events.
            Some(_) if self.is_sse => None,
            Some(hub) => stages.for_hub_client(hub),
        }
    }

    /// Whether the address may belong to an API that this node cannot load.
    pub(super) fn is_unserved(self, stages: &Stages) -> bool {
        stages.why_unserved(self.host, self.path, self.hub).is_some()
    }

    /// Shows operators that a client has found no stage at this address.
    pub(super) fn record_wrong(self, stages: &Arc<Stages>, client: Newcomer<'_>) {
        WrongAddress::new(stages, self.host, self.path, self.hub)
            .record_client(client, self.is_sse);
    }

    /// Checks a client's credentials. At a hub, they can also be a token that an access key signed.
    pub(super) async fn authenticate(
        self,
        consensus: &Consensus,
        stages: &Stages,
        stage: &Stage,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
    ) -> Result<AcceptedClient, RejectedHandshake> {
        let hub = self.hub.map(|name| HubRequest {
            name,
            names: &stages.hub_names,
            keys: &stages.hub_keys,
            cluster_id: consensus.cluster_id(),
        });
        stage.clients.authorize(info, parts, hub).await
    }
}
