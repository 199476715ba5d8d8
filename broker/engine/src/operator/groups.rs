//! Lists the groups of a stage with their sizes, summed over all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_delivery::groups::query::GroupQuery;
use posthorn_fabric::Peer;
use posthorn_proto::cluster::v1::Method;
use posthorn_proto::v1::{Group, HistorySize, ListGroupsRequest, ListGroupsResponse};
use prost::Message as _;

use crate::operator::Operator;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const PAGE_SIZE: usize = 100;

impl Operator {
    /// Returns one page of a stage's groups, ordered by name. Nodes that do not respond are named.
    pub async fn groups(&self, request: &ListGroupsRequest) -> ListGroupsResponse {
        let peers = self.nodes();
        let request = Bytes::from(request.encode_to_vec());
        let responses =
            join_all(peers.values().map(|peer| self.fetch_groups(peer, request.clone()))).await;

        let mut groups = BTreeMap::<String, Group>::new();
        let mut missing_node_ids = Vec::new();
        for (node, response) in peers.keys().zip(responses) {
            let Some(response) = response else {
                missing_node_ids.push(node.0);
                continue;
            };
            for Group { name, connections, history } in response.groups {
                let sum = groups.entry(name.clone()).or_insert(Group { name, ..Group::default() });
                sum.connections += connections;
                // Do not add up the sizes of the group's history: take the first that a node
                // reports.
                sum.history = sum.history.or(history);
            }
        }

        let next_page_token = match groups.keys().nth(PAGE_SIZE - 1) {
            Some(last) if groups.len() > PAGE_SIZE => last.clone(),
            _ => String::new(),
        };
        ListGroupsResponse {
            groups: groups.into_values().take(PAGE_SIZE).collect(),
            next_page_token,
            missing_node_ids,
        }
    }

    /// Returns the groups of one node. `None` if it does not respond.
    async fn fetch_groups(&self, peer: &Peer, request: Bytes) -> Option<ListGroupsResponse> {
        if peer.node == self.consensus.node() {
            return Some(self.local_groups(request).await);
        }
        let response =
            self.fabric.call(peer, Method::Groups as u8, request, RESPONSE_TIMEOUT).await;
        ListGroupsResponse::decode(response.ok()?).ok()
    }

    /// Returns this node's groups. It lists one group more than a page, which shows that there is a
    /// next page.
    pub(super) async fn local_groups(&self, request: Bytes) -> ListGroupsResponse {
        let ListGroupsRequest { api_id, stage, prefix, page_token } =
            ListGroupsRequest::decode(request).unwrap_or_default();
        let engine = self.engine.clone();
        let counted = tokio::task::spawn_blocking(move || {
            engine.topics.count_groups(&GroupQuery {
                api: &api_id,
                stage: &stage,
                prefix: &prefix,
                after: &page_token,
                groups_max: PAGE_SIZE + 1,
            })
        });
        let groups = counted.await.unwrap_or_default().into_iter().map(|(name, size)| Group {
            name: name.to_string(),
            connections: size.connections,
            history: size.history.map(|history| HistorySize {
                messages: history.messages,
                bytes: history.bytes,
                has_ended: history.has_ended,
            }),
        });
        ListGroupsResponse { groups: groups.collect(), ..ListGroupsResponse::default() }
    }
}
