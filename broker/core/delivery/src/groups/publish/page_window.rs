//! Selects the members of a large topic that one page of a list must look at, so that a page costs
//! no more than its size.
//!
//! The *window* of a page has this node's members from the beginning of the page, in the order of
//! their IDs. It ends once it has more members to list than fit into the page. It also has the
//! members between these, such as copies and those that the request's filter excludes.
//!
//! The sender cuts the page at the lowest end that any node reports. So nothing beyond the window
//! can affect the page.

use std::sync::Arc;

use posthorn_types::ids::ConnectionId;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::member_page::MemberPage;
use posthorn_types::message::outcome::Reached;

use crate::host::{BoxThen, Host};
use crate::local::LocalConnections;
use crate::local::fan_out::is_recipient;
use crate::local::handle::Handle;

/// The members that one page must look at.
pub(super) struct PageWindow<H: Host> {
    pub(super) members: Vec<Arc<Handle<H>>>,
    /// The last ID of the window, if further members may follow.
    pub(super) end: Option<ConnectionId>,
}

/// The selection of a window, one slice at a time.
pub(super) struct WindowScan<H: Host> {
    local: Arc<LocalConnections<H>>,
    request: AudienceRequest,
    /// The last ID that was passed.
    after: Option<ConnectionId>,
    /// How many further members to list the window needs.
    missing: usize,
    members: Vec<Arc<Handle<H>>>,
}

impl<H: Host> WindowScan<H> {
    /// Returns `None` if the request must look at all members, or if there are only a few.
    pub(super) fn for_request(
        local: &Arc<LocalConnections<H>>,
        request: &AudienceRequest,
    ) -> Option<WindowScan<H>> {
        let Command::List { after, members_max } = request.command else { return None };
        if request.only.is_some() || local.rounds.members_if_few(&request.topic).is_some() {
            return None;
        }
        Some(WindowScan {
            local: local.clone(),
            request: request.clone(),
            after,
            // The further member shows that the page is not the last.
            missing: members_max + 1,
            members: Vec::new(),
        })
    }

    /// Passes the window to `then`. The first slice is visited before this returns.
    pub(super) fn run(mut self, then: BoxThen<PageWindow<H>>) {
        let slices = self.local.slices.clone();
        let count = slices.size;
        if let Some(slice) = self.local.members.next_by_id(&self.request.topic, self.after, count) {
            let is_last = slice.len() < count;
            for handles in slice.chunk_by(|a, b| a.info.connection == b.info.connection) {
                self.members.extend_from_slice(handles);
                self.after = Some(handles[0].info.connection);
                if handles.iter().any(|handle| self.is_listed(handle)) {
                    self.missing -= 1;
                }
                if self.missing == 0 {
                    return then(PageWindow { members: self.members, end: self.after });
                }
            }
            if is_last {
                return then(PageWindow { members: self.members, end: None });
            }
        }
        slices.schedule_slice(Box::new(move |()| self.run(then)));
    }

    /// Whether the page will probably have this member.
    fn is_listed(&self, handle: &Handle<H>) -> bool {
        handle.read(|session| {
            let is_here = !session.is_copy() && !session.has_moved() && !session.is_over();
            is_here && is_recipient(&self.request, handle, session)
        })
    }
}

/// Notes in a response that it covers only the members up to `end`.
pub(super) fn cut_at(reached: &mut Reached, end: ConnectionId) {
    // The sender begins the next page after the last member, so it needs one. If all have left
    // since the window was selected, it must repeat the request.
    let has_members = reached.members.parts().0.next().is_some();
    reached.is_incomplete |= !has_members;
    reached.members.merge(MemberPage::from_parts([], Some(end)));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use posthorn_cluster::directory::DirectoryCommand;
    use posthorn_cluster::directory::update_batcher::{DirectoryChange, UpdateBatcher};
    use posthorn_types::message::topic::Audience;

    use super::*;
    use crate::Delivery;
    use crate::peers::request::{Broadcast, BroadcastOutcome, PeerResponse};
    use crate::tests::*;

    const PAGE: usize = 3;

    #[test]
    fn a_page_looks_only_at_its_own_members() {
        let node = node(&[HERE]);
        let ids: BTreeSet<_> = (0..200).map(|id| open(&node, id, "room").info.connection).collect();
        let (mut listed, mut next) = page(&node, None);
        while next.is_some() {
            // A visit of all members would take many turns.
            let (members, after) = finish(&ask(&node, request(next)));
            listed.extend(members);
            next = after;
        }
        assert_eq!(listed, Vec::from_iter(ids));
    }

    #[test]
    fn pages_follow_joins_and_leaves() {
        let node = node(&[HERE]);
        let mut members: Vec<_> = (0..40).map(|id| open(&node, 2 * id, "room")).collect();
        let leave = |member| node.members().leave(&member, Audience::Group("room".into()));

        // The first changes happen while the index is incomplete.
        let first = ask(&node, request(None));
        for round in 0..2 {
            leave(members.remove(1));
            leave(members.remove(30));
            members.push(open(&node, 41 + 2 * round, "room"));
            let ids: BTreeSet<_> = members.iter().map(|member| member.info.connection).collect();
            assert_eq!(all_pages(&node), Vec::from_iter(ids));
        }
        assert_eq!(first.take().len(), 1);
    }

    #[test]
    fn an_unused_index_is_freed() {
        let node = node(&[HERE]);
        let members: Vec<_> = (0..20).map(|id| open(&node, id, "room")).collect();
        node.host.pass_ms(0);
        let references = || Arc::strong_count(&members[19]);
        let before = references();
        page(&node, None);
        for (ms, expected) in [(59_000, before + 1), (1000, before)] {
            node.host.pass_ms(ms);
            node.members().drop_idle_indexes(&node.local.slices);
            node.host.pass_ms(0);
            assert_eq!(references(), expected);
        }
    }

    #[test]
    fn a_page_whose_members_have_all_left_is_repeated() {
        let node = node(&[HERE, OTHER]);
        let members = open_protected(&node, 20);
        page(&node, None);

        // The node loses the whole window while it proves that it owns these members.
        let results = ask(&node, request(None));
        let mut batcher = UpdateBatcher::default();
        let lost = members[..=PAGE].iter().map(|member| member.info.connection);
        for id in lost.clone() {
            batcher.push(DirectoryChange::TakenOver(id));
        }
        let update = batcher.poll_update().unwrap().clone();
        node.host.commit(&DirectoryCommand::Update { run: OTHER, update });
        while node.host.sent().contains(&"records") {
            let rejected = lost.clone().map(|id| (id, 0)).collect();
            node.host.reply("records", Ok(PeerResponse::Records(rejected)));
        }
        assert!(results.take().remove(0).is_incomplete);
    }

    #[test]
    fn the_second_request_at_a_standby_repeats_the_page() {
        let node = node(&[HERE]);
        for id in 0..20 {
            open(&node, id, "room");
        }
        let first = page(&node, None);
        let second = ask(&node, AudienceRequest { taken_over_after: Some(0), ..request(None) });
        node.host.pass_ms(0);
        assert_eq!(finish(&second), first);
    }

    fn all_pages(node: &Delivery<TestHost>) -> Vec<ConnectionId> {
        let (mut listed, mut next) = page(node, None);
        while next.is_some() {
            let (members, after) = page(node, next);
            listed.extend(members);
            next = after;
        }
        listed
    }

    fn page(
        node: &Delivery<TestHost>,
        after: Option<ConnectionId>,
    ) -> (Vec<ConnectionId>, Option<ConnectionId>) {
        let results = ask(node, request(after));
        node.host.pass_ms(0);
        finish(&results)
    }

    fn request(after: Option<ConnectionId>) -> AudienceRequest {
        AudienceRequest::new(group("room"), Command::List { after, members_max: PAGE })
    }

    fn ask(node: &Delivery<TestHost>, request: AudienceRequest) -> Results<Reached> {
        let results = Results::new();
        let broadcast = Broadcast { request, publication: None, encoded: Default::default() };
        let then = results.map(|total: BroadcastOutcome| total.unwrap());
        node.receiver.on_request(HERE, &broadcast, then);
        results
    }

    /// The members of the page that has arrived, and the ID after which the next one begins.
    fn finish(results: &Results<Reached>) -> (Vec<ConnectionId>, Option<ConnectionId>) {
        let reached = results.take().pop().expect("the page has not arrived");
        let (members, next) = reached.members.finish(PAGE);
        (members.into_iter().map(|(id, _)| id).collect(), next)
    }
}
