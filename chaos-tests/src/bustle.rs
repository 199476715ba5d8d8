//! Keeps a cluster busy during a fault, at a hub of its own.
//!
//! *Residents* are reliable clients that get every message of one group, and keep returning at other nodes. *Visitors* arrive, use
//! a new history, and leave.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use posthorn_core::protocol::web_pubsub::client_token::AccessKey;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::eventually;
use crate::hub_client::UNRELIABLE;
use crate::hub_key::HUB_KEY;
use crate::load::Listeners;
use crate::members::{Hub, Members, Plan};
use crate::reliable_client::Leave;

/// An entry of `apis`. The nodes also need [`PRINCIPAL`] and fixed ports, and must allow anonymous calls.
pub const API: &str = "  busy:\n    route_selection_expression: $request.body.action\n    \
     stages: { busy: { clients: [hub], connection_copies: 2, history: [{ groups: 'kept-*' }] } }\n";
pub const PRINCIPAL: &str =
    "principals: { busy: { permissions: ['busy/*/*'], hub_keys: [{ key_file: hub.key }] } }\n";
pub const RESIDENTS_PER_NODE: usize = 2;
const PAUSE: Duration = Duration::from_millis(300);
const STAY: Duration = Duration::from_secs(3);
const ATTEMPT_MAX: Duration = Duration::from_secs(20);

/// Dropping it cuts the sockets of its clients.
pub struct Bustle {
    residents: Members,
    seen: Arc<Mutex<Seen>>,
}

/// By node: the visitors that have got their message, and those that have not.
#[derive(Debug, Clone)]
pub struct Seen {
    pub visits: Vec<usize>,
    pub failed_visits: Vec<usize>,
}

impl Bustle {
    pub fn start(cluster: &Cluster) -> Bustle {
        let nodes = cluster.len();
        let mut residents = Members::of(Plan {
            name: "busy",
            nodes: (0..nodes).map(|node| Listeners::of(cluster, node)).collect(),
            token: None,
            key: AccessKey::new(HUB_KEY).expect("the key is long enough"),
            claims: json!({ "sub": "ann" }),
            members: nodes * RESIDENTS_PER_NODE,
            publish_interval: PAUSE,
            handshake_max: ATTEMPT_MAX,
            leave: Leave::After(STAY),
            allows_strays: true,
        });
        let seen = Seen { visits: vec![0; nodes], failed_visits: vec![0; nodes] };
        let seen = Arc::new(Mutex::new(seen));
        for node in 0..nodes {
            residents.tasks.spawn(keep_visiting(residents.hub.clone(), node, seen.clone()));
        }
        Bustle { residents, seen }
    }

    /// Cuts the sockets of all clients.
    pub async fn end(&mut self) {
        self.residents.tasks.shutdown().await;
    }

    /// A node gets a new process.
    pub fn on_restart(&self, node: usize) {
        self.residents.hub.on_restart(node);
    }

    /// How many connections the process of a node has opened for these clients.
    pub fn opened_at(&self, node: usize) -> RangeInclusive<u64> {
        self.residents.hub.opened_at(node)
    }

    pub fn seen(&self) -> Seen {
        self.seen.lock().clone()
    }

    /// Waits until each of these nodes has served a visitor, and each resident has returned and has all messages so far.
    ///
    /// # Panics
    ///
    /// If a resident has lost its connection, or has got a message twice or too late.
    pub async fn goes_on(&self, nodes: &[usize]) {
        let Hub { members, accepted, .. } = &*self.residents.hub;
        let began = Instant::now();
        let before = self.seen();
        members.iter().for_each(|resident| resident.lock().stays = 0);
        let has_served = |node: &usize| self.seen.lock().visits[*node] > before.visits[*node];
        self.until("visits", || nodes.iter().all(has_served)).await;
        self.until("publishes", || accepted.lock().iter().any(|at| *at > began)).await;
        let now = Instant::now();
        for resident in members {
            self.until("a return", || resident.lock().stays > 0).await;
            self.until("accepted messages", || resident.lock().inbox.missing(now) == 0).await;
        }
    }

    /// Call this after faults that may end connections. It waits until each resident has one again.
    pub async fn settle(&self) {
        let residents = &self.residents.hub.members;
        residents.iter().for_each(|resident| resident.lock().stays = 0);
        // The first stay may have begun before the end.
        let are_back = || residents.iter().all(|resident| resident.lock().stays >= 2);
        eventually("all residents", || async { are_back().then_some(()) }).await;
        residents.iter().for_each(|resident| resident.lock().ends.clear());
    }

    async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        eventually(what, || async {
            // First, because the end of a connection also ends the wait for its messages.
            let holds = holds();
            for resident in &self.residents.hub.members {
                let resident = resident.lock();
                assert_eq!(resident.ends, [""; 0]);
                assert_eq!(resident.inbox.disordered, [""; 0], "arrived twice or too late");
            }
            holds.then_some(())
        })
        .await;
    }
}

async fn keep_visiting(hub: Arc<Hub>, node: usize, seen: Arc<Mutex<Seen>>) {
    loop {
        sleep(PAUSE).await;
        match timeout(ATTEMPT_MAX, visit(&hub, node)).await {
            Ok(Some(())) => seen.lock().visits[node] += 1,
            Ok(None) | Err(_) => seen.lock().failed_visits[node] += 1,
        }
    }
}

async fn visit(hub: &Hub, node: usize) -> Option<()> {
    let group = format!("kept-{node}-{}", crate::management::now_ms());
    let mut socket = hub.connect(node, &group, UNRELIABLE).await?;
    hub.publish(&mut hub.sender(node), &group, "0").await?;
    while !socket.next().await?.ok()?.to_text().ok()?.contains(r#""data":"0""#) {}
    socket.close(None).await.ok()
}
