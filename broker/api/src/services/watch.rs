//! `posthorn.v1.GroupService.WatchMembers`: streams the members of a group to the caller, and then
//! every change. They come from a *watch*, which is the engine's subscription to that group.

use std::sync::Arc;
use std::time::Duration;

use posthorn_base::batch::take_turns;
use posthorn_delivery::groups::watches::{MemberNews, WatchOverflow};
use posthorn_engine::delivery::presence::MemberWatch;
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::watch_members_response::News;
use posthorn_proto::v1::{Member as WireMember, MemberList, WatchMembersResponse};
use posthorn_types::message::member_view::{Member, MemberEvent, batch_size};
use tokio::sync::mpsc;

use crate::calls::responses::{self, Responses};
use crate::checks::grpc_status::ApiError;

/// The most responses that are queued for the caller. At this limit, further changes are queued in
/// the watch.
const RESPONSES_MAX: usize = 16;
/// The most members in one response. It has fewer if they are large.
const MEMBERS_MAX: usize = 1000;
/// How long a caller may leave responses unread before the stream is closed.
const UNREAD_TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the stream of a watch's responses. It ends when the caller disconnects or this node
/// shuts down.
pub(super) fn stream_members(
    engine: Arc<Engine>,
    mut watch: MemberWatch,
) -> Responses<WatchMembersResponse> {
    let (sender, queue) = mpsc::channel(RESPONSES_MAX);
    responses::spawn_producer(queue, async move {
        tokio::select! {
            error = forward_members(&mut watch, &sender, engine.cells.others()) => Err(error.into()),
            () = sender.closed() => Ok(()),
            () = engine.draining().leaving() => Err(ApiError::draining().into()),
        }
    })
}

/// Passes the watch's members and changes to the caller. Returns only with the error that ends the
/// stream. `unreached_cells` is the number of linked clusters whose members the watch does not
/// show.
async fn forward_members(
    watch: &mut MemberWatch,
    responses: &mpsc::Sender<WatchMembersResponse>,
    unreached_cells: Option<u32>,
) -> ApiError {
    loop {
        let updates: Box<dyn Iterator<Item = News> + Send> = match watch.next().await {
            Ok(MemberNews::All(members)) => Box::new(split_into_lists(members, unreached_cells)),
            Ok(MemberNews::Changes(events)) => {
                Box::new(events.into_iter().filter_map(|event| to_wire_event(&event)))
            }
            Err(WatchOverflow) => return ApiError::unread(),
        };
        for news in updates {
            take_turns().await;
            let response = responses.send(WatchMembersResponse { news: Some(news) });
            // The stream also ends if the caller has disconnected.
            if !matches!(tokio::time::timeout(UNREAD_TIME_MAX, response).await, Ok(Ok(()))) {
                return ApiError::unread();
            }
        }
    }
}

/// Splits all members into lists that each fit into one response. There is at least one list, which
/// may be empty.
fn split_into_lists(
    members: Vec<Member>,
    unreached_cells: Option<u32>,
) -> impl Iterator<Item = News> {
    let mut rest = members.into_iter();
    let mut has_more = true;
    std::iter::from_fn(move || {
        if !has_more {
            return None;
        }
        let count = batch_size(rest.as_slice().iter().take(MEMBERS_MAX));
        let members = rest.by_ref().take(count).map(|member| to_wire_member(&member)).collect();
        has_more = rest.len() > 0;
        Some(News::Members(MemberList { members, has_more, unreached_cells }))
    })
}

/// Converts a member's event to its protobuf form, or returns `None` if backends do not get it.
fn to_wire_event(event: &MemberEvent) -> Option<News> {
    match event {
        MemberEvent::Joined(member) => Some(News::Joined(to_wire_member(member))),
        // A member's state has changed. Only clients see these states, not backends.
        MemberEvent::Changed(_) => None,
        MemberEvent::Left(member) => Some(News::Left(to_wire_member(member))),
    }
}

fn to_wire_member(Member { connection, user, .. }: &Member) -> WireMember {
    let user_id = user.as_ref().map(ToString::to_string);
    WireMember { connection_id: connection.to_string(), user_id }
}
