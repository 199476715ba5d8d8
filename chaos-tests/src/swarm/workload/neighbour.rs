//! A client of the other API. Its stage, user and groups have the same names as those of the plan.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Shared;
use super::api::post_at;
use super::socket::{Frame, Socket};
use crate::authorized;
use crate::cells::TOKEN;
use crate::swarm::config::{NAME, NEIGHBOUR};
use crate::swarm::history::{ClientKind, Event};
use crate::swarm::plan::{PLAIN_GROUPS, USERS};

const PAUSE: Duration = Duration::from_secs(1);
const ATTEMPT_MAX: Duration = Duration::from_secs(10);

/// Never returns. Failures are not recorded, because the plan's own clients show those.
pub(super) async fn run(shared: Arc<Shared>, node: usize) {
    tokio::join!(listen(&shared, node), publish(&shared, node));
}

async fn listen(shared: &Shared, node: usize) {
    let edge = shared.node(node).listeners.edge;
    let user = USERS[node % USERS.len()];
    let groups = shared.plan.groups().join(",");
    let path = format!("/{NEIGHBOUR}/{NAME}?user={user}&groups={groups}");
    loop {
        let opened = timeout(ATTEMPT_MAX, Socket::open(edge, &path, ClientKind::Plain)).await;
        if let Ok(Ok(socket)) = opened {
            read(shared, socket).await;
        }
        sleep(PAUSE).await;
    }
}

async fn read(shared: &Shared, mut socket: Socket) {
    loop {
        match socket.next().await {
            Frame::Text(text) => _ = shared.history.record(Event::Neighbour(text.trim().into())),
            Frame::Control => (),
            Frame::End(..) => return socket.send([]).await,
        }
    }
}

/// These messages show that the clients are members. For the plan's clients, they are invalid.
async fn publish(shared: &Shared, node: usize) {
    let node = shared.node(node);
    let path = format!("/{NEIGHBOUR}/{NAME}/@groups/{}", PLAIN_GROUPS[0]);
    loop {
        sleep(PAUSE).await;
        let request = authorized(TOKEN, NEIGHBOUR.to_owned());
        let _ = timeout(ATTEMPT_MAX, post_at(&node, &path, request)).await;
    }
}
