//! A cluster on simulated hosts, under load and checked by an oracle, for testing faults.

mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use posthorn_proto::v1::ListConnectionsRequest;

use crate::authorized;
use crate::cells::{TOKEN, backend_principal};
use crate::checked_load::CheckedLoad;
use crate::cluster::{Cluster, ClusterBuilder};
use crate::detour::Trick;
use crate::history::{self, Event, History, Kind, Record};
use crate::hosts::{Cut, Host, Hosts};
use crate::load::{Listeners, Load, Plan};
use crate::oracle::{self, Counted, End, Violation};
use crate::recorder::Recorder;
use crate::schedule::Storm;
use crate::swarm::history::Effect;

/// A measured time to report.
pub type Figure = (&'static str, Duration);

pub struct World {
    pub cluster: Cluster,
    pub hosts: Arc<Hosts>,
    pub history: Arc<History>,
    pub recorder: Arc<Recorder>,
    pub load: Load,
    /// Reliable clients at another API. Both histories begin at the same moment.
    pub reliable: CheckedLoad,
    layout: Layout,
    /// When each node's process was started, on the clock of the history.
    started_at: Vec<u64>,
}

/// The size and the timing of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    Three,
    /// The fourth node has no vote.
    Four,
    Five,
    /// Three nodes with longer timeouts, for a slow network.
    Far,
}

impl Layout {
    pub const ALL: [Layout; 4] = [Layout::Three, Layout::Four, Layout::Five, Layout::Far];

    pub fn nodes(self) -> u32 {
        match self {
            Layout::Three | Layout::Far => 3,
            Layout::Four => 4,
            Layout::Five => 5,
        }
    }

    fn cluster(self) -> ClusterBuilder {
        let voters = if self == Layout::Five { 5 } else { 3 };
        let keys = match self {
            Layout::Far => concat!(
                "  heartbeat_ms: 1000\n  election_timeout_ms: 5000\n",
                "  lease_renew_interval_ms: 1500\n  lease_ms: 6000\n  node_timeout_ms: 10000\n",
            ),
            _ => "",
        };
        Cluster::of(self.nodes() as usize).voters(voters).cluster_keys(keys)
    }
}

/// A temporary fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Kills the processes. They restart with their data directories at the end of the fault.
    Kill(Vec<usize>),
    /// Shuts the process down gracefully. It restarts with its data directory at the end.
    Drain(usize),
    /// Kills the processes. At the end, they restart with their data directories and the same names, but at
    /// other addresses: each at the address of the next node, and the last one at an unused address.
    Move(Vec<usize>),
    /// The names of nodes do not resolve.
    Nameless,
    /// Pauses the process until the end of the fault.
    Pause(usize),
    Cut(Vec<Cut>),
    /// Drops this percentage of datagrams between nodes.
    Loss(u8),
    /// Drops longer datagrams between nodes.
    Mtu(u16),
    /// Limits the bandwidth between two nodes. Excess datagrams are dropped.
    Narrow {
        one: usize,
        other: usize,
        kbytes_per_s: u32,
    },
    /// Applies another fault to datagrams between nodes.
    Play(Trick),
    /// Sends unexpected traffic to the fabrics of the nodes.
    Flood,
    /// Disconnects a host's network cable.
    Unplug(usize),
}

/// How some connections ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ends {
    /// The close codes that clients received. None without a Close frame.
    pub codes: Vec<Option<u16>>,
    /// How many are still open.
    pub open: usize,
}

/// How long the cluster took to recover.
#[derive(Debug, Clone, Copy)]
pub struct Peace {
    /// Until every node was ready.
    pub serving: Duration,
    /// Until every client was connected to its home node, and every node's directory had exactly the clients'
    /// connections and no pending `$disconnect` calls.
    pub settled: Duration,
}

/// An upper bound for recovery, even on a busy machine.
pub const PEACE_WITHIN: Duration = Duration::from_secs(60);
pub const LEASE: Duration = Duration::from_secs(3);
pub const PATIENCE: Duration = Duration::from_secs(5);

impl World {
    /// Starts a cluster and a moderate load. The plan needs the token [`TOKEN`].
    pub async fn start(hosts: Arc<Hosts>, layout: Layout, plan: &Plan) -> World {
        let history = Arc::new(History::default());
        let outside = hosts.address(Host::Outside);
        let mut reliable = CheckedLoad::new(workload::plan(layout), outside).await;
        let recorder = Arc::new(Recorder::start((outside, 0).into(), history.clone()).await);
        let logged = "dev: { access_log_settings: { destination: access.log, \
             format: $context.requestId $context.eventType $context.connectionId } }";
        let apis = crate::backend::backend_api(&recorder.url()).replace("dev: {}", logged)
            + &reliable.workload.api();
        let settings = "edge: { listen: \"{ip}:8080\", insecure: true, ping_interval_s: 4, pong_timeout_s: 4 }\n\
             api: { listen: \"{ip}:8081\", insecure: true, post_timeout_ms: 3000 }\n";
        let settings = [settings, &backend_principal()].concat();
        let cluster = layout.cluster().on(&hosts).apis(apis).settings(settings).start().await;
        let listeners = (0..cluster.len()).map(|node| Listeners::of(&cluster, node)).collect();
        let load = Load::start(listeners, history.clone(), recorder.clone(), plan);
        let started_at = vec![0; cluster.len()];
        reliable.start(&cluster).await;
        let world = World { cluster, hosts, history, recorder, load, reliable, layout, started_at };
        world.peace().await;
        world
    }

    pub async fn begin(&mut self, fault: &Fault) {
        self.begin_as(fault, workload::effects(fault, self.layout)).await;
    }

    /// Begins a fault that may have only these effects on reliable clients.
    pub async fn begin_as(&mut self, fault: &Fault, effects: Vec<Effect>) {
        for effect in effects {
            self.reliable.begin(&format!("{fault:?}"), effect);
        }
        match fault {
            Fault::Kill(nodes) | Fault::Move(nodes) => {
                return self.stop(nodes, Signal::SIGKILL, fault).await;
            }
            Fault::Drain(node) => return self.stop(&[*node], Signal::SIGTERM, fault).await,
            Fault::Nameless => self.cluster.know_names(false),
            Fault::Pause(node) => {
                self.cluster.node(*node).pause().await;
                self.history.record(Event::Frozen { node: *node });
            }
            Fault::Cut(cuts) => self.hosts.cut(cuts),
            Fault::Loss(percent) => self.hosts.lose(*percent),
            Fault::Mtu(bytes) => self.hosts.shorten(*bytes),
            Fault::Narrow { one, other, kbytes_per_s } => {
                self.hosts.narrow(Host::Node(*one), Host::Node(*other), *kbytes_per_s);
            }
            Fault::Play(trick) => self.hosts.play(*trick),
            Fault::Flood => self.hosts.flood(),
            Fault::Unplug(node) => self.hosts.set_link(Host::Node(*node), false),
        }
        self.say_begun(fault);
    }

    pub async fn end(&mut self, fault: &Fault) {
        match fault {
            Fault::Kill(nodes) => self.spawn(nodes).await,
            Fault::Drain(node) => self.spawn(&[*node]).await,
            Fault::Move(nodes) => {
                self.cluster.move_nodes(nodes);
                self.spawn(nodes).await;
            }
            Fault::Nameless => self.cluster.know_names(true),
            Fault::Pause(node) => self.cluster.node(*node).signal(Signal::SIGCONT),
            Fault::Cut(_)
            | Fault::Loss(_)
            | Fault::Mtu(_)
            | Fault::Narrow { .. }
            | Fault::Play(_) => self.hosts.heal(),
            Fault::Flood => self.hosts.ebb(),
            Fault::Unplug(node) => self.hosts.set_link(Host::Node(*node), true),
        }
        self.announce_end(&format!("{fault:?}"));
    }

    /// Call this before a scenario begins a fault by its own means. Returns the time.
    pub fn announce(&self, name: &str, effect: Effect) -> u64 {
        self.reliable.begin(name, effect);
        self.history.record(Event::FaultBegin { fault: name.to_owned() })
    }

    pub fn announce_end(&self, name: &str) -> u64 {
        self.reliable.end(name);
        self.history.record(Event::FaultEnd { fault: name.to_owned() })
    }

    async fn stop(&mut self, nodes: &[usize], signal: Signal, fault: &Fault) {
        let processes: Vec<_> = nodes.iter().map(|node| self.cluster.take(*node)).collect();
        for process in &processes {
            process.signal(signal);
        }
        self.say_begun(fault);
        for process in processes {
            process.wait().await;
        }
    }

    async fn spawn(&mut self, nodes: &[usize]) {
        for node in nodes {
            self.started_at[*node] = self.history.now();
            self.cluster.spawn(*node).await;
        }
    }

    /// Applies overlapping faults at their times.
    pub async fn weather(&mut self, storm: &Storm) {
        let begins = storm.iter().map(|(begins, _, fault)| (*begins, true, fault));
        let ends = storm.iter().map(|(_, ends, fault)| (*ends, false, fault));
        let mut turns: Vec<_> = begins.chain(ends).collect();
        turns.sort_by_key(|(at, ..)| *at);
        let began = Instant::now();
        for (at, begins, fault) in turns {
            tokio::time::sleep_until((began + at).into()).await;
            match begins {
                true => self.begin(fault).await,
                false => self.end(fault).await,
            }
        }
    }

    fn say_begun(&self, fault: &Fault) {
        self.history.record(Event::FaultBegin { fault: format!("{fault:?}") });
    }

    /// Waits until every node is ready.
    pub async fn ready(&self) {
        for node in 0..self.cluster.len() {
            self.until("the node to be ready", async || {
                (self.metric(node, "posthorn_ready").await? == 1.0).then_some(())
            })
            .await;
        }
    }

    /// Waits until the cluster has recovered completely. Earlier faults excuse nothing afterwards.
    ///
    /// # Panics
    ///
    /// If it does not recover.
    pub async fn peace(&self) -> Peace {
        let began = Instant::now();
        self.ready().await;
        let serving = began.elapsed();
        self.until("clients to return to their home nodes", async || {
            // Clients that had to connect to another node.
            self.load.go_home();
            self.load.is_at_home().then_some(())
        })
        .await;
        for node in 0..self.cluster.len() {
            // Clients come and go all the time. So only a connection that differs at every look counts.
            let mut suspects: Option<BTreeSet<String>> = None;
            self.until("the directory to match the clients", async || {
                let held: BTreeSet<_> =
                    self.load.sitting().into_iter().map(|own| own.connection).collect();
                let all = ListConnectionsRequest {
                    page_size: 1000,
                    api_id: "dev".to_owned(),
                    ..Default::default()
                };
                let all = authorized(TOKEN, all);
                let entries = self.cluster.grpc(node).await.list_connections(all).await;
                let entries = entries.ok()?.into_inner().connections.into_iter();
                let listed: BTreeSet<_> = entries.map(|own| own.connection_id).collect();
                let differing = &listed ^ &held;
                let suspects = suspects.get_or_insert_with(|| differing.clone());
                suspects.retain(|id| differing.contains(id));
                let orphans = self.metric(node, "posthorn_directory_orphans").await?;
                (suspects.is_empty() && orphans == 0.0).then_some(())
            })
            .await;
        }
        let settled = began.elapsed();
        self.reliable.recover(&self.cluster).await;
        self.history.record(Event::Recovered);
        Peace { serving, settled }
    }

    /// Disconnects all clients, waits until no `$disconnect` is pending, and checks the whole history.
    ///
    /// # Panics
    ///
    /// If a guarantee was violated.
    pub async fn finish(mut self, name: &str) {
        self.reliable.finish().await;
        self.load.end().await;
        for node in 0..self.cluster.len() {
            self.until("the directory to be empty", async || {
                let entries = self.metric(node, "posthorn_directory_entries").await?;
                (entries == 0.0).then_some(())
            })
            .await;
        }
        self.check(name, End::InPeace);
        self.check_counters(name).await;
    }

    /// Checks that the nodes' counters match what others observed.
    async fn check_counters(&self, name: &str) {
        let mut records = self.history.records();
        records.extend(workload::counted(self.reliable.records()));
        let mut violations = Vec::new();
        for (node, since) in self.started_at.iter().copied().enumerate() {
            let (_, metrics) = self.cluster.get(node, "/metrics").await.expect("the node answers");
            let counted = Counted { node, since, metrics };
            violations.extend(oracle::check_counters(&records, &counted));
        }
        self.demand_none(name, &records, &violations);
    }

    /// Checks the history so far.
    ///
    /// # Panics
    ///
    /// If a guarantee was violated. The history is saved.
    pub fn check(&self, row: &str, end: End) {
        let records = self.history.records();
        self.demand_none(row, &records, &oracle::check(&records, end));
    }

    fn demand_none(&self, row: &str, records: &[Record], violations: &[Violation]) {
        if violations.is_empty() {
            return;
        }
        let kept = self.keep(row, records);
        let said: Vec<_> = violations.iter().take(20).map(ToString::to_string).collect();
        panic!(
            "{row}: {} guarantees violated, history in {}\n{}",
            violations.len(),
            kept.display(),
            said.join("\n")
        );
    }

    /// Saves a history and the nodes' logs for later analysis. Returns the folder.
    fn keep(&self, row: &str, records: &[Record]) -> PathBuf {
        let folder = crate::failures::folder().join(format!("{row}-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder next to the binary can be created");
        history::save(records, &folder.join("history.jsonl")).expect("a history can be saved");
        for node in 0..self.cluster.len() {
            let log = self.cluster.config_path(node).with_extension("log");
            // A node that never started has no log.
            let _ = std::fs::copy(log, folder.join(format!("node-{node}.log")));
        }
        folder
    }

    /// A metric of a node. None if the node does not answer: it may be paused.
    pub async fn metric(&self, node: usize, series: &str) -> Option<f64> {
        let asked = self.cluster.metric(node, series);
        tokio::time::timeout(Duration::from_secs(2), asked).await.ok().flatten()
    }

    /// The node that reports itself as the leader.
    pub async fn leader(&self) -> usize {
        self.until("a leader", async || {
            for node in self.cluster.running() {
                let leads = self.metric(node, "posthorn_raft_is_leader").await;
                if leads == Some(1.0) {
                    return Some(node);
                }
            }
            None
        })
        .await
    }

    /// Waits until one of these nodes accepts a new connection. Returns how long that took.
    pub async fn connects_at(&self, nodes: &[usize]) -> Duration {
        let began = Instant::now();
        self.until("a new connection", async || {
            for node in nodes {
                if self.load.visit(*node).await.is_ok() {
                    return Some(());
                }
            }
            None
        })
        .await;
        began.elapsed()
    }

    /// Waits until `$disconnect` was called for all of these connections. Returns the time of the last call,
    /// relative to `since`. Clients that left by themselves before that do not count.
    pub async fn reported(&self, connections: &[String], since: u64) -> Duration {
        let left = self.history.left_before(since);
        let connections: Vec<_> = connections.iter().filter(|id| !left.contains(*id)).collect();
        self.until("$disconnect calls", async || {
            let mut first = BTreeMap::new();
            for record in self.history.since(since) {
                if let Event::Called { kind: Kind::Disconnect, connection, .. } = record.event {
                    first.entry(connection).or_insert(record.at);
                }
            }
            let reported: Option<Vec<_>> = connections.iter().map(|id| first.get(*id)).collect();
            let last = reported?.into_iter().max().copied().unwrap_or(since);
            Some(Duration::from_micros(last - since))
        })
        .await
    }

    /// The connections of a node.
    pub fn connections_of(&self, node: usize) -> Vec<String> {
        let sitting = self.load.sitting().into_iter();
        sitting.filter(|sitting| sitting.node == node).map(|sitting| sitting.connection).collect()
    }

    /// The close codes that clients of these connections received after this time. Clients that left by
    /// themselves do not count.
    pub fn let_go(&self, connections: &[String], since: u64) -> Ends {
        let mut of_client = BTreeMap::new();
        let mut open: BTreeSet<_> = connections.iter().cloned().collect();
        let mut codes = Vec::new();
        for Record { at, event } in self.history.records() {
            match event {
                Event::Opened { client, connection } => {
                    of_client.insert(client, connection);
                }
                Event::CloseBegin { client } => {
                    let left = of_client.get(&client).is_some_and(|left| open.remove(left));
                    // The client closed the connection itself.
                    if left {
                        of_client.remove(&client);
                    }
                }
                Event::Closed { client, code }
                    if at >= since
                        && of_client.get(&client).is_some_and(|ended| open.remove(ended)) =>
                {
                    codes.push(code);
                }
                _ => (),
            }
        }
        Ends { codes, open: open.len() }
    }

    /// # Panics
    ///
    /// If the check does not succeed within [`PEACE_WITHIN`]. The history is saved.
    pub async fn until<T>(&self, what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
        let found = async {
            loop {
                if let Some(found) = check().await {
                    return found;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        match tokio::time::timeout(PEACE_WITHIN, found).await {
            Ok(found) => found,
            Err(_) => {
                let kept = self.keep("late", &self.history.records());
                panic!(
                    "timed out after {PEACE_WITHIN:?} waiting for {what}; history in {}",
                    kept.display()
                );
            }
        }
    }
}
