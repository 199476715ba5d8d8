//! Decides where messages and commands go, and moves connections between nodes.
//!
//! A [`Delivery`] is one node's part of that work. It creates the components below, and routes
//! requests and timers to them. It does all I/O through its [`Host`], so the simulation runs the
//! same code as a node. An operation that must wait takes a callback, usually named `then` (see
//! [`host::Then`]).
//!
//! A node acts as a [`NodeRun`]. A *topic* is the target of a publish: a group, a user or a whole
//! stage (one instance of an API, such as `chat/prod`). A topic may have a *history*, which stores
//! its recent messages. A *standby* is a node that has a *copy* of another node's connection or
//! history, and can take it over. A *cell* is one of several linked clusters. A *session* is the
//! state of one connection.
//!
//! A component calls only those below it in this table, which a test checks.
//!
//! | component | job |
//! |---|---|
//! | `groups::user_limits` | closes the connections of a user who has too many |
//! | `groups::watches` | shows the members of a topic at all nodes |
//! | `histories::partitions` | stores histories, as their primary or standby |
//! | `cells::forwarding` | sends a command for a topic to all other cells |
//! | `groups::publish` | sends a command to all members of a topic |
//! | `posts` | sends a command to one connection |
//! | `bans` | closes banned connections, and confirms that all nodes have closed theirs |
//! | `commands` | opens and changes this node's connections |
//! | `resuming::standby` | copies connections to other nodes, and takes them over |
//! | `resuming::absences` | decides when a client's reconnect timeout begins |
//! | `histories::client` | appends to histories and reads them, at any node |
//! | `groups::interest` | knows which runs have members of a topic |
//! | `finished` | notifies all nodes of calls that have succeeded, and of final closes |
//! | `local` | holds this node's connections, and fans messages out to them |
//! | `histories::receipts` | notifies publishers that a client has acknowledged their message |
//! | `cells::calls` | calls other cells, and notices unreachable ones |
//! | `histories::rules` | decides which topics have a history, also while the settings of nodes differ |
//! | `peers` | calls other runs, and notices silent ones |
//!
//! [`groups::admission`] and [`busiest`] are not components: the node drives them directly.
//!
//! No lock covers the whole node. [`LockRank`](posthorn_types::sync::LockRank) has the order of
//! locks, which debug builds check.
//!
//! Each request to another node is a `PeerRequest`, sent by `Host::send`. Each request to another
//! cell is a `CellCall`, sent by `CellLinks::send`.

mod bans;
pub mod busiest;
pub mod cells;
mod commands;
mod finished;
pub mod groups;
mod histories;
pub mod host;
mod local;
mod peers;
mod posts;
mod resuming;
mod settings;
mod tally;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use posthorn_cluster::bans::BanKey;
use posthorn_session::messages::budget::Budget;
use posthorn_types::ids::NodeRun;
use posthorn_types::message::outcome::DeliverError;

pub use crate::bans::BanEnforcer;
use crate::bans::confirmation::{BanConfirmation, BanRound};
use crate::cells::calls::Cells;
pub use crate::cells::forwarding::Forwarding;
pub use crate::commands::{Commands, client_joins, joining};
pub use crate::finished::calls::FinishedCalls;
pub use crate::finished::closes::{FinalClose, FinalCloses, StillFetching};
pub use crate::groups::interest::Interest;
pub use crate::groups::interest::early_joins::EarlyJoins;
pub use crate::groups::interest::publisher_leases::PublisherLeases;
pub use crate::groups::publish::Publisher;
use crate::groups::publish::missed_owners;
use crate::groups::publish::receiver::BroadcastReceiver;
use crate::groups::query::{GroupQuery, GroupSize};
pub use crate::groups::user_limits::UserLimits;
use crate::groups::watches::Watches;
pub use crate::histories::client::HistoryClient;
use crate::histories::client::newest::NewestPositions;
use crate::histories::client::readers::Readers;
pub use crate::histories::client::stage_deletions::StageDeletions;
pub use crate::histories::partitions::Partitions;
pub use crate::histories::partitions::histories::HistorySize;
pub use crate::histories::receipts::Receipts;
pub use crate::histories::rules::HistoryRules;
use crate::host::{BoxThen, Host, Then};
pub use crate::local::backlog::BacklogGuard;
use crate::local::owner_check::OwnerCheck;
use crate::local::registry::ConnectionRegistry;
use crate::local::topic_members::TopicMembers;
pub use crate::local::{LocalConnections, handle, owner_check, registry, topic_members};
pub use crate::peers::monitor::PeerMonitor;
pub use crate::peers::request;
use crate::peers::request::{PeerRequest, PeerResponse};
use crate::peers::rpc::{Envelope, Reply, Rpc, Verdict, unpack};
use crate::peers::{PeerEvent, Peers};
pub use crate::posts::retry::Retry;
pub use crate::posts::{Location, Posts};
pub use crate::resuming::absences::Absences;
pub use crate::resuming::standby::Standbys;
pub use crate::resuming::standby::copies::Copies;
use crate::resuming::standby::fail_over::FailOver;
use crate::resuming::standby::flush::Flushes;
use crate::resuming::standby::gate::PublishGate;
pub use crate::resuming::standby::leaving::LeavingStandby;
use crate::resuming::standby::progress;
use crate::resuming::standby::repairs::StandbyRepairs;
use crate::resuming::standby::stranded::StrandedCleanup;
pub use crate::resuming::standby::successors::Successors;
pub use crate::resuming::standby::swaps::{PreparedSwap, Swap, Swaps};
pub use crate::settings::{
    ClusterSizes, DeliverySettings, FindProtocol, HISTORY_UNUSED_MAX, REVIEW_INTERVAL, SLICE,
};

/// The components of one node. Callers reach them by methods, as in
/// `delivery.posts().send(…)`. Each type has its own description.
pub struct Delivery<H: Host> {
    local: Arc<LocalConnections<H>>,
    finished: Arc<FinishedCalls<H>>,
    closes: Arc<FinalCloses<H>>,
    interest: Arc<Interest<H>>,
    history: Arc<HistoryClient<H>>,
    forwarding: Arc<Forwarding<H>>,
    stage_deletions: Arc<StageDeletions<H>>,
    absences: Arc<Absences<H>>,
    standbys: Arc<Standbys<H>>,
    copies: Arc<Copies<H>>,
    swaps: Arc<Swaps<H>>,
    leaving: Arc<LeavingStandby<H>>,
    successors: Arc<Successors<H>>,
    commands: Arc<Commands<H>>,
    bans: Arc<BanEnforcer<H>>,
    posts: Arc<Posts<H>>,
    publisher: Arc<Publisher<H>>,
    partitions: Arc<Partitions<H>>,
    watches: Arc<Watches<H>>,
    user_limits: Arc<UserLimits<H>>,
    host: Arc<H>,
    peers: Arc<Peers<H>>,
    readers: Arc<Readers<H>>,
    newest: Arc<NewestPositions<H>>,
    repairs: Arc<StandbyRepairs<H>>,
    flushes: Arc<Flushes<H>>,
    gate: Arc<PublishGate<H>>,
    fail_over: Arc<FailOver<H>>,
    receiver: Arc<BroadcastReceiver<H>>,
}

impl<H: Host> Delivery<H> {
    /// Creates all components of a node, and connects them with each other.
    pub fn new(host: Arc<H>, budget: &Arc<Budget>, settings: DeliverySettings) -> Arc<Delivery<H>> {
        let DeliverySettings { node, disk, find_protocol, .. } = settings;
        // `Peers` is the lowest component, but its events concern higher ones. So it reports them
        // to the `Delivery` that is being built here, through a weak reference.
        Arc::new_cyclic(|delivery: &Weak<Self>| {
            let delivery = delivery.clone();
            let listener = move |event| {
                if let Some(delivery) = delivery.upgrade() {
                    delivery.on_peer_event(event);
                }
            };
            let peers = Peers::new(&host, node, settings.sizes, Arc::new(listener));

            let local = LocalConnections::new(&host, budget, &peers, settings);
            let registry = local.registry.clone();
            let members = local.members.clone();
            let interest = Interest::new(&host, &members, &peers);
            let history = HistoryClient::new(&host, &peers, &local.rules, disk);
            let readers = Readers::new(&host, &local, &history);
            let newest = NewestPositions::new(&host, &local, &history, &readers);

            let gate = PublishGate::new(&host, &peers);
            let flushes = Flushes::new(&host, &peers, &local, &interest, &gate);
            let standbys = Standbys::new(&host, &peers, &local, &flushes, &gate);
            let stranded = StrandedCleanup::new(&host, &peers, &local, &flushes);
            let copies = Copies::new(&local, &interest, &newest, &gate, stranded, find_protocol);
            let fail_over = FailOver::new(&host, &peers, &local, &interest, &copies);

            let finished = FinishedCalls::new(&host, &peers, &local);
            let closes = FinalCloses::new(&host, &peers);
            let commands = Commands::new(&host, &local, &interest, &newest, &finished, &closes);
            let posts = Posts::new(&host, &peers, &registry, &copies, &commands, disk);
            let receiver =
                BroadcastReceiver::new(&host, &local, &readers, &copies, &commands, &gate);
            let publisher =
                Publisher::new(&host, &peers, &interest, &history, &fail_over, &receiver);
            let partitions =
                Partitions::new(&host, &peers, &interest, &history, &publisher, settings);
            let watches = Watches::new(&host, &peers, &members, &interest);

            Delivery {
                bans: BanEnforcer::new(&host, &local, &copies, &commands),
                absences: Absences::new(&host, &peers, &local, settings.recovery_timeout),
                successors: Successors::new(&peers, &standbys, local.moves_in_flight_max()),
                swaps: Swaps::new(&local, &standbys, &copies),
                leaving: LeavingStandby::new(&host, &peers, &standbys, &copies),
                repairs: StandbyRepairs::new(&host, &peers, &local, &standbys),
                user_limits: UserLimits::new(&host, &members, &posts, &publisher),
                forwarding: Forwarding::new(&host, &history),
                stage_deletions: StageDeletions::new(&host, &peers),
                host,
                local,
                finished,
                closes,
                interest,
                history,
                standbys,
                copies,
                commands,
                posts,
                publisher,
                partitions,
                watches,
                peers,
                readers,
                newest,
                flushes,
                gate,
                fail_over,
                receiver,
            }
        })
    }

    /// Handles a request that another node has sent to the run `to`, and calls `then` with the
    /// response.
    pub fn on_request(&self, to: NodeRun, request: PeerRequest<'_>, then: impl Then<PeerResponse>) {
        match request {
            PeerRequest::Connection(request) => {
                let then = Box::new(|outcome| then(PeerResponse::Connection(outcome)));
                self.posts.on_request(to, &request, then);
            }
            PeerRequest::Broadcast(broadcast) => {
                let then = Box::new(|total| then(PeerResponse::Broadcast(total)));
                self.receiver.on_request(to, &broadcast, then);
            }
            PeerRequest::Watch(request) => {
                then(PeerResponse::Watch(self.watches.on_request(to, request.into_owned())));
            }
            PeerRequest::Records(owner, records) => {
                self.copies.on_records(owner, records.into_owned(), |rejected| {
                    then(PeerResponse::Records(rejected));
                });
            }
            PeerRequest::Flush(from) => {
                self.publisher.lost_responses.on_flush(from);
                self.flushes.on_flush(from, |is_done| then(PeerResponse::Flush(is_done)));
            }
            PeerRequest::Rpc(Envelope { from, rpc }) => {
                let then = |reply| then(PeerResponse::Rpc(reply));
                match rpc {
                    Some(rpc) => self.on_rpc(unpack(from), to, rpc, Box::new(then)),
                    // The request is malformed, or only a later release knows it.
                    None => then(Verdict::Refused.into()),
                }
            }
            PeerRequest::Probe => then(PeerResponse::Probe),
        }
    }

    /// Does the periodic work of all components.
    ///
    /// Call this when a run joins or is evicted, when this node has regained an expired lease, and
    /// every [`REVIEW_INTERVAL`].
    pub fn review(&self) {
        self.local.rules.review();
        self.local.receipts.review();
        self.closes.review();
        self.repairs.review();
        self.copies.review();
        self.bans.review();
        self.gate.review();
        self.fail_over.review();
        // Orphans are the connections of evicted runs that this node has yet to take over.
        if self.copies.has_orphans() {
            self.absences.on_taking_over();
        }
        self.absences.review();
        self.interest.review();
        self.history.cells.review();
        self.partitions.review();
        self.readers.review();
        self.local.review(&self.copies.by_id);
        self.local.members.drop_idle_indexes(&self.local.slices);
        self.watches.review();
    }

    /// Waits until all runs apply a committed change of the ban `key`, and calls `then` with the
    /// number of connections that they have closed.
    pub fn confirm_ban(
        &self,
        key: BanKey,
        deadline: Instant,
        then: BoxThen<Result<u64, DeliverError>>,
    ) {
        let confirmation =
            BanConfirmation { host: self.host.clone(), peers: self.peers.clone(), key, deadline };
        Arc::new(confirmation).begin_round(BanRound::default(), then);
    }

    /// Returns the check that must pass before the backend's `$disconnect` route is called for a
    /// connection that has ended. The check allows the call for as long as `run` may act, which its
    /// lease from the cluster's leader limits.
    pub fn check_for_disconnect(&self, run: NodeRun) -> OwnerCheck<H> {
        OwnerCheck::for_disconnect(self.host.clone(), run)
    }

    /// The time that a request for a topic may take beyond its usual limit, because of the size of
    /// the cluster.
    pub fn fan_out_time(&self) -> Duration {
        self.host.directory(settings::fan_out_time)
    }

    /// Returns the sizes of the groups that match `query`. It scans all topics of this node.
    pub fn count_groups(&self, query: &GroupQuery<'_>) -> BTreeMap<Arc<str>, GroupSize> {
        query.run(&self.local.members, &self.partitions)
    }

    /// Number of connections of this node, including those that are opening, closing or moving
    /// here.
    pub fn connections(&self) -> usize {
        self.copies.arriving() + self.local.registry.len()
    }

    /// Counts everything that this node holds or waits for, by name. All counts are zero at an idle
    /// node without connections.
    pub fn counters(&self) -> [(&'static str, usize); 12] {
        [
            ("connections", self.connections()),
            ("topics", self.local.members.topic_count()),
            ("copies", self.copies.count()),
            ("bytes", self.local.budget.bytes() as usize),
            ("posts", self.posts.len()),
            ("publishes", self.publisher.len() + self.local.rounds.len() + self.local.log.len()),
            (
                "records",
                self.local.replicator.len()
                    + self.local.acknowledgements.len()
                    + self.local.backlogs.len(),
            ),
            ("standbys", self.standbys.len() + self.repairs.len() + self.gate.busy_lane_count()),
            ("swaps", self.swaps.len()),
            ("leases", self.interest.leases.len() + self.peers.monitor.len()),
            ("early joins", self.interest.early_joins.unsettled_run_count()),
            (
                "calls for histories",
                self.partitions.waiting()
                    + self.history.len()
                    + self.readers.len()
                    + self.newest.len()
                    + self.local.receipts.len(),
            ),
        ]
    }

    fn on_peer_event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Silent => {
                // Only repair the partitions of histories. Do not move any to even out the load.
                let moves_max = 0;
                self.partitions.reconcile_all(moves_max);
            }
            PeerEvent::Loopback { from, to, rpc, then } => self.on_rpc(from, to, rpc, then),
        }
    }

    /// Passes an RPC from the run `from` to the component that handles it, and calls `then` with
    /// the response.
    fn on_rpc(&self, from: NodeRun, to: NodeRun, rpc: Rpc, then: BoxThen<Reply>) {
        let Interest { leases, early_joins, .. } = &*self.interest;
        match rpc {
            // The first group of requests is handled even if it was sent to another run of this
            // node.

            // `from` has its first members of these topics.
            Rpc::Announce(topics) => {
                leases.on_announced(from, &topics.ids);
                then(Verdict::Done.into());
            }
            Rpc::Finished(call) => {
                self.finished.on_finished(&call);
                then(Verdict::Done.into());
            }
            Rpc::Closed(closes) => {
                self.closes.on_closed(closes.all);
                then(Verdict::Done.into());
            }
            // Some node has rejected the clients of these connections.
            Rpc::Rejected(connections) => {
                self.absences.on_reported(&connections);
                then(Verdict::Done.into());
            }
            Rpc::Receipts(receipts) => {
                self.local.receipts.on_receipts(receipts);
                then(Verdict::Done.into());
            }
            Rpc::WantsReceipt(position) => {
                then(self.local.receipts.on_request(from, position.into()).into());
            }
            Rpc::Rules(rules) => then(self.local.rules.on_rules(from, rules)),

            // All others must be addressed to this node's current run.
            _ if self.host.lease_status().run != Some(to) => then(Verdict::Refused.into()),
            Rpc::ClosesFrom(first) => then(self.closes.page_from(first)),
            Rpc::Ban(name) => self.bans.on_request(to, name, then),
            // `from` asks this node to announce its new topics to it for a while. This lease is
            // unrelated to the lease from the cluster's leader.
            Rpc::Lease(()) => {
                leases.grant(from);
                then(Verdict::Done.into());
            }
            Rpc::Leaving(()) => {
                self.partitions.on_leaving(from);
                let may_leave = self.repairs.on_leaving(from);
                let verdict = if may_leave { Verdict::Done } else { Verdict::Refused };
                then(verdict.into());
            }
            // A node that is shutting down asks whether more clients may resume here. The response
            // waits until they may.
            Rpc::Room(()) => {
                self.local.backlogs.resumes.when_capacity(|()| then(Verdict::Done.into()));
            }
            Rpc::Joined(joined) => then(early_joins.on_joined(from, joined).into()),
            Rpc::Settle(()) => early_joins.on_settle_request(from, to, then),
            Rpc::FailOver(request) => self.fail_over.on_request(&request, then),
            // `from` asks for a promise that no publish of this node skips it for a while.
            Rpc::Promise(request) => then(self.fail_over.promise(from, request)),
            Rpc::Stranded(publishes) => {
                self.copies.stranded.on_report(&publishes.all);
                then(Verdict::Done.into());
            }
            Rpc::WaitFor(request) => {
                progress::on_request(&self.copies, self.local.clone(), &request, then);
            }
            Rpc::ListStranded(id) => then(self.copies.list_stranded(&id)),
            Rpc::Missed(publish) => {
                missed_owners::on_notified(&self.local, &self.gate, &publish, then);
            }
            // A retry of a backend's call that has already succeeded must have no second effect.
            Rpc::Call(call) if self.finished.has_succeeded(&call.topic.api, call.key) => {
                then(Reply { is_repeated: true, ..Verdict::Done.into() });
            }
            Rpc::Call(call) => self.partitions.on_call(to, call, then),
            Rpc::StageDeletion(request) => self.partitions.on_stage_deletion(to, &request, then),
            Rpc::Record(record) => then(self.partitions.on_record(to, &record).into()),
        }
    }
}

/// The components that the node calls.
impl<H: Host> Delivery<H> {
    pub fn budget(&self) -> &Arc<Budget> {
        &self.local.budget
    }

    pub fn registry(&self) -> &Arc<ConnectionRegistry<H>> {
        &self.local.registry
    }

    pub fn members(&self) -> &Arc<TopicMembers<H>> {
        &self.local.members
    }

    pub fn local(&self) -> &Arc<LocalConnections<H>> {
        &self.local
    }

    pub fn rules(&self) -> &Arc<HistoryRules<H>> {
        &self.local.rules
    }

    pub fn receipts(&self) -> &Arc<Receipts<H>> {
        &self.local.receipts
    }

    pub fn finished(&self) -> &Arc<FinishedCalls<H>> {
        &self.finished
    }

    pub fn closes(&self) -> &Arc<FinalCloses<H>> {
        &self.closes
    }

    pub fn interest(&self) -> &Arc<Interest<H>> {
        &self.interest
    }

    pub fn history(&self) -> &Arc<HistoryClient<H>> {
        &self.history
    }

    pub fn cells(&self) -> &Arc<Cells<H>> {
        &self.history.cells
    }

    pub fn forwarding(&self) -> &Arc<Forwarding<H>> {
        &self.forwarding
    }

    pub fn stage_deletions(&self) -> &Arc<StageDeletions<H>> {
        &self.stage_deletions
    }

    pub fn absences(&self) -> &Arc<Absences<H>> {
        &self.absences
    }

    pub fn standbys(&self) -> &Arc<Standbys<H>> {
        &self.standbys
    }

    pub fn copies(&self) -> &Arc<Copies<H>> {
        &self.copies
    }

    pub fn swaps(&self) -> &Arc<Swaps<H>> {
        &self.swaps
    }

    pub fn leaving(&self) -> &Arc<LeavingStandby<H>> {
        &self.leaving
    }

    pub fn successors(&self) -> &Arc<Successors<H>> {
        &self.successors
    }

    pub fn commands(&self) -> &Arc<Commands<H>> {
        &self.commands
    }

    pub fn bans(&self) -> &Arc<BanEnforcer<H>> {
        &self.bans
    }

    pub fn posts(&self) -> &Arc<Posts<H>> {
        &self.posts
    }

    pub fn publisher(&self) -> &Arc<Publisher<H>> {
        &self.publisher
    }

    pub fn partitions(&self) -> &Arc<Partitions<H>> {
        &self.partitions
    }

    pub fn watches(&self) -> &Arc<Watches<H>> {
        &self.watches
    }

    pub fn user_limits(&self) -> &Arc<UserLimits<H>> {
        &self.user_limits
    }

    pub fn monitor(&self) -> &Arc<PeerMonitor<H>> {
        &self.peers.monitor
    }
}

#[cfg(test)]
mod tests;
