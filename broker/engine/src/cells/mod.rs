//! Forwards backends' calls to other cells. A *cell* is one of several clusters that serve the same
//! APIs, for example one in each region.
//!
//! A backend may call any cell. Suppose it posts at cell 0 to a client of cell 1. The first letter
//! of the connection's ID names cell 1. So this node sends the call over a *link*: a gRPC stream to
//! the API listener of cell 1. That cell performs the call, and never forwards it again.
//!
//! This node has a *main link* to each other cell, for calls to single connections. Each API's
//! calls to groups and users take a separate link, so that a busy API delays no other call.
//!
//! A cell that does not respond may be in one of two states:
//!
//! * *Absent*: no call has succeeded there for a few seconds, so most publishes skip it (see
//!   `core/delivery/cells/calls/liveness`). It may come back, and may still have its clients.
//! * *Retired*: the operator has stated in the settings that it no longer exists.
//!
//! Invariants:
//!
//! * A connection is reported as gone only if its own cell says so, or if that cell is retired.
//! * If the settings have no section `cell`, every connection counts as this cluster's.
//!
//! Links use the API listener, and not the QUIC *fabric* that connects the nodes of one cluster.
//! The fabric would need UDP between all pods, and one certificate authority for all cells.
//!
//! Related code:
//!
//! * Decisions: `core/cluster/cell_link`. The other end of a link: `api/services/cells`.
//! * Groups and users: `core/delivery/cells/forwarding`, `core/delivery/cells/calls`.
//! * Histories: `core/delivery/histories/partitions/origins`,
//!   `core/delivery/histories/client/catch_up`.

mod all;
mod dial;
#[doc(hidden)]
pub mod fuzz;
mod link;
mod links;
pub mod reader;
mod remote;
mod report;
pub mod stage_wire;
pub mod wire;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::{ArcSwap, ArcSwapOption};
use posthorn_cluster::cell_link::LinkCapacity;
use posthorn_config::node::cell::{CellSettings, OtherCell};
use posthorn_consensus::Consensus;
use posthorn_fabric::Fabric;
use posthorn_proto::cluster::v1::cell_call::Action;
use posthorn_proto::cluster::v1::{CellAnswer, CellHello};
use posthorn_proto::v1::{CellLink, CellLinkState};
use posthorn_telemetry::CellMetrics;
use posthorn_tls::BackendTls;
use posthorn_types::ids::{CellId, ConnectionId};
use posthorn_types::message::outcome::{CellFault, DeliverError};
use posthorn_types::message::topic::Topic;

pub use crate::cells::all::{AllCells, RequiredCells};
use crate::cells::dial::{Dialer, Introduction};
use crate::cells::link::OutgoingCall;
use crate::cells::links::LinksToCell;
pub use crate::cells::remote::RemoteConnection;
use crate::cells::report::{CallSubject, CallWaiter, CellReporter};
use crate::cells::wire::{CallContent, stage_scope};
use crate::delivery::await_callback;
use crate::services::{CurrentStages, Services};

/// This node's links to all other cells.
pub struct Cells {
    /// The cell of this node.
    own: CellId,
    /// Whether the settings have the section `cell`. This field and `active_others` are derived
    /// from the settings, so that calls within this cell need no more than an atomic load.
    is_configured: AtomicBool,
    /// The number of other cells that are not retired.
    active_others: AtomicU32,
    /// The other cells that the settings list, including the retired ones.
    others: ArcSwap<BTreeMap<CellId, ListedCell>>,
    /// The absent cells: bit `n` is set if the publishes of some API skip cell `n`.
    absent: AtomicU32,
    /// The source of the *hello*, the first message on a link, with which this node introduces
    /// itself.
    introduction: ArcSwapOption<Introduction>,
    /// The metrics and failures of each cell, by its number. They are created on demand, so that a
    /// cell has no metric series before it is listed or called.
    reporters: [OnceLock<CellReporter>; CellId::MAX as usize + 1],
    consensus: Consensus,
    fabric: Fabric,
    stages: CurrentStages,
}

/// The section `cell` of the node's settings, with the files that it names loaded.
pub struct CellSetup {
    pub settings: Arc<CellSettings>,
    pub tls: Arc<BackendTls>,
    /// A digest of the API definitions, which the hello reports to other cells.
    pub definitions_digest: String,
}

/// The state of another cell that the settings list.
enum ListedCell {
    Linked(Arc<LinksToCell>),
    Retired,
}

impl Cells {
    pub(crate) fn new(services: &Services) -> Cells {
        Cells {
            own: services.fabric.cell(),
            is_configured: AtomicBool::new(false),
            active_others: AtomicU32::new(0),
            others: ArcSwap::default(),
            absent: AtomicU32::new(0),
            introduction: ArcSwapOption::empty(),
            reporters: Default::default(),
            consensus: services.consensus.clone(),
            fabric: services.fabric.clone(),
            stages: services.stages.clone(),
        }
    }

    /// Opens, changes and closes links to match the settings. Calls of this method must not
    /// overlap.
    pub fn configure(&self, setup: Option<&CellSetup>) {
        let others = setup.map(|setup| self.link_all(setup)).unwrap_or_default();
        let active = setup.map_or(0, |setup| setup.settings.urls().count());
        self.active_others.store(active as u32, Ordering::Relaxed);
        self.replace_others(others);
        self.is_configured.store(setup.is_some(), Ordering::Release);
    }

    /// Returns the cell of this node. It is 0 without the section `cell`.
    pub fn local(&self) -> CellId {
        self.own
    }

    /// Returns the cell of this node, or `None` without the section `cell`.
    pub fn configured(&self) -> Option<CellId> {
        if self.is_configured.load(Ordering::Acquire) { Some(self.own) } else { None }
    }

    /// Returns a handle for calls to a connection of another cell. `None` for a connection of this
    /// cell.
    pub fn remote(&self, connection: ConnectionId) -> Option<RemoteConnection<'_>> {
        let cell = connection.cell()?;
        if cell == self.own || self.configured().is_none() {
            return None;
        }
        Some(RemoteConnection { cells: self, cell, connection })
    }

    /// Returns the number of other cells that are not retired, or `None` if that is zero.
    pub fn others(&self) -> Option<u32> {
        Some(self.active_others.load(Ordering::Relaxed)).filter(|count| *count > 0)
    }

    /// Returns the number of cells that the calls for groups and users of a stage, such as
    /// `chat/prod`, do not reach. `None` if the calls reach all cells.
    pub fn unreached(&self, api: &str, stage: &str) -> Option<u32> {
        let others = self.others()?;
        if self.is_spanned_by(api, stage) { None } else { Some(others) }
    }

    /// Whether a stage has the setting `cells: all`, with which its calls for groups and users
    /// reach all cells.
    pub fn is_spanned_by(&self, api: &str, stage: &str) -> bool {
        self.stages.load().spans_cells(api, stage)
    }

    /// The other cells that are not retired.
    pub fn linked(&self) -> Vec<CellId> {
        let others = self.others.load();
        let linked = others.iter().filter(|(_, other)| matches!(other, ListedCell::Linked(_)));
        linked.map(|(cell, _)| *cell).collect()
    }

    /// Makes a call in another cell for the stage of `topic`. Unlike the usual calls to groups and
    /// users, it uses the main link, so that a busy API does not delay it.
    pub(crate) async fn call_stage(
        &self,
        cell: CellId,
        topic: &Topic,
        action: Action,
        deadline: Instant,
    ) -> Result<CellAnswer, DeliverError> {
        let response = await_callback(|respond| {
            let call = OutgoingCall {
                order_key: topic.id().0,
                is_repeatable: matches!(action, Action::Read(_)),
                request: CallContent { action, scope: stage_scope(topic) },
                deadline,
                waiter: CallWaiter { subject: CallSubject::Stage, respond },
            };
            let main_link = None;
            self.submit(cell, main_link, call);
        });

        match response.await.unwrap_or(Err(DeliverError::Unknown)) {
            Ok(response) => stage_wire::without_error(response),
            // `submit` reports a retired cell as `Gone`, which makes sense only for a connection.
            Err(DeliverError::Gone) => {
                Err(DeliverError::cell_unavailable(cell, CellFault::NotListed))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the message with which this node introduces itself to other cells. `None` without
    /// the section `cell`.
    pub fn hello(&self) -> Option<CellHello> {
        // `introduction` stays set if the section is removed, so check the section first.
        self.configured()?;
        Some(self.introduction.load_full()?.hello())
    }

    pub fn metrics(&self, cell: CellId) -> &CellMetrics {
        &self.reporter(cell).metrics
    }

    /// Returns the state of the main link to each listed cell, for operators.
    pub fn status(&self) -> Vec<CellLink> {
        let others = self.others.load();
        let status = others.iter().map(|(cell, other)| match other {
            ListedCell::Linked(links) => {
                CellLink { is_absent: self.is_absent(*cell), ..links.main.status() }
            }
            ListedCell::Retired => CellLink {
                cell_id: cell.number(),
                state: CellLinkState::Retired.into(),
                ..CellLink::default()
            },
        });
        status.collect()
    }

    /// Returns the state of each cell that `setup` lists. Starts the links of new cells, and keeps
    /// those that exist.
    fn link_all(&self, setup: &CellSetup) -> BTreeMap<CellId, ListedCell> {
        let introduction = Arc::new(Introduction {
            consensus: self.consensus.clone(),
            cell: self.own,
            software: self.fabric.software().to_owned(),
            definitions_digest: setup.definitions_digest.clone(),
        });
        self.introduction.store(Some(introduction.clone()));

        let before = self.others.load_full();
        let mut others = BTreeMap::new();
        for (&cell, other) in &setup.settings.others {
            let OtherCell::At(url) = other else {
                others.insert(cell, ListedCell::Retired);
                continue;
            };
            let dialer = Dialer {
                cell,
                url: url.clone(),
                authorization: setup.settings.authorization.clone(),
                tls: setup.tls.clone(),
                introduction: introduction.clone(),
            };
            let links = match before.get(&cell) {
                Some(ListedCell::Linked(links)) => {
                    links.set_dialer(&dialer);
                    links.clone()
                }
                Some(ListedCell::Retired) | None => {
                    LinksToCell::start(dialer, self.reporter(cell).clone())
                }
            };
            others.insert(cell, ListedCell::Linked(links));
        }
        others
    }

    /// Stores the new cells, and closes the links of those that were removed or retired.
    fn replace_others(&self, others: BTreeMap<CellId, ListedCell>) {
        let others = Arc::new(others);
        for (cell, before) in self.others.swap(others.clone()).iter() {
            if let ListedCell::Linked(links) = before
                && !matches!(others.get(cell), Some(ListedCell::Linked(_)))
            {
                links.close();
            }
        }
    }

    fn is_retired(&self, cell: CellId) -> bool {
        matches!(self.others.load().get(&cell), Some(ListedCell::Retired))
    }

    fn is_absent(&self, cell: CellId) -> bool {
        let cell_bit = 1 << cell.number();
        (self.absent.load(Ordering::Relaxed) & cell_bit) != 0
    }

    /// Replaces the set of absent cells, and updates their metrics.
    fn set_absent(&self, absent: impl Iterator<Item = CellId>) {
        let bits = absent.fold(0, |bits, cell| bits | (1 << cell.number()));
        self.absent.store(bits, Ordering::Relaxed);
        for (number, reporter) in self.reporters.iter().enumerate() {
            if let Some(reporter) = reporter.get() {
                reporter.metrics.absent.set((bits >> number) & 1);
            }
        }
    }

    /// Closes the link of an API to a cell, if there is one.
    fn close_link_of_api(&self, cell: CellId, api: &str) {
        if let Some(ListedCell::Linked(links)) = self.others.load().get(&cell) {
            links.close_api(api);
        }
    }

    /// Returns the capacity of the API's fullest link. Absent cells do not count.
    fn capacity(&self, api: &str) -> LinkCapacity {
        let others = self.others.load();
        let links = others.iter().filter_map(|(cell, other)| match other {
            ListedCell::Linked(links) if !self.is_absent(*cell) => links.find(api),
            ListedCell::Linked(_) | ListedCell::Retired => None,
        });
        links.map(|link| link.capacity()).min().unwrap_or(LinkCapacity::Unlimited)
    }

    /// Gives up the calls on an API's link to a cell. Queued calls fail at once, so their waiters
    /// may be called before this returns. A call that was sent ends once the other cell can no
    /// longer read it.
    fn withdraw_calls_of_api(&self, cell: CellId, api: &str) {
        if let Some(ListedCell::Linked(links)) = self.others.load().get(&cell)
            && let Some(link) = links.find(api)
        {
            link.withdraw();
        }
    }

    /// Sends a call on the API's link to a cell. Without an API, the call takes the main link.
    fn submit(&self, cell: CellId, api: Option<&Arc<str>>, call: OutgoingCall) {
        match self.others.load().get(&cell) {
            Some(ListedCell::Linked(links)) => match api {
                Some(api) => links.get_or_start(api).submit(call),
                None => links.main.submit(call),
            },
            Some(ListedCell::Retired) => (call.waiter.respond)(Err(DeliverError::Gone)),
            None => {
                let error = DeliverError::cell_unavailable(cell, CellFault::NotListed);
                self.reporter(cell).finish(call.waiter, Err(error));
            }
        }
    }

    /// Returns the reporter of a cell, and creates it if necessary.
    fn reporter(&self, cell: CellId) -> &CellReporter {
        self.reporters[cell.number() as usize].get_or_init(|| CellReporter::new(cell, &self.stages))
    }
}
