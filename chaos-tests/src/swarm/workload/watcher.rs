//! Follows the members of a group with `WatchMembers`, at one node of cell 0 after the other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use posthorn_proto::v1::WatchMembersRequest;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::watch_members_response::News;

use super::Shared;
use crate::audiences::audience_in;
use crate::authorized;
use crate::cells::TOKEN;
use crate::swarm::config::NAME;
use crate::swarm::history::Event;

pub(super) async fn run(shared: Arc<Shared>, group: &'static str) {
    for node in shared.plan.nodes_of(0).into_iter().cycle() {
        watch(&shared, node, group).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn watch(shared: &Shared, node: usize, group: &str) -> Option<()> {
    let audience = Some(audience_in(NAME, NAME, Some(Members::Group(group.to_owned()))));
    let request = authorized(TOKEN, WatchMembersRequest { audience });
    let mut service = GroupServiceClient::new(shared.node(node).channel);
    let mut changes = service.watch_members(request).await.ok()?.into_inner();
    let mut ids = BTreeSet::new();
    loop {
        let news = changes.message().await.ok()??.news?;
        let is_new = match news.clone() {
            News::Members(all) => all.members.into_iter().all(|one| ids.insert(one.connection_id)),
            News::Joined(one) => ids.insert(one.connection_id),
            News::Left(one) => ids.remove(&one.connection_id),
        };
        if !is_new {
            shared.history.record(Event::Broken(format!("a watch has repeated {news:?}")));
        }
        let members = ids.iter().cloned().collect();
        shared.history.record(Event::Watched { group: group.to_owned(), members });
    }
}
