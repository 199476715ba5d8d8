//! Sends the calls for clients of other cells there. The first letter of a connection's ID names its cell.
//!
//! Invariants:
//!
//! * Only the owning cell says that a connection is gone, or the operator, by marking that cell as retired.
//! * Without the section `cell`, every connection counts as this cluster's.

mod dial;
mod link;
mod remote;
mod report;
pub mod wire;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, ArcSwapOption};
use posthorn_config::cell::{CellSettings, OtherCell};
use posthorn_consensus::Consensus;
use posthorn_fabric::Fabric;
use posthorn_proto::cluster::v1::CellHello;
use posthorn_proto::v1::{CellLink, CellLinkState};
use posthorn_runtime::telemetry::CellMetrics;
use posthorn_runtime::tls::BackendTls;
use posthorn_types::ids::{CellId, ConnectionId};
use posthorn_types::message::outcome::{CellFault, DeliverError};

use crate::cells::dial::{Dialer, Introduction};
use crate::cells::link::{Link, Outgoing};
pub use crate::cells::remote::RemoteConnection;
use crate::cells::report::Reporter;
use crate::services::{CurrentStages, Services};

pub struct Cells {
    own: CellId,
    /// These two repeat the settings, so that calls within this cell need no more than a load.
    is_configured: AtomicBool,
    active_others: AtomicU32,
    others: ArcSwap<BTreeMap<CellId, Other>>,
    introduction: ArcSwapOption<Introduction>,
    /// By number. A cell has no series before it is listed or called.
    reporters: [OnceLock<Reporter>; CellId::MAX as usize + 1],
    consensus: Consensus,
    fabric: Fabric,
    stages: CurrentStages,
}

/// The section `cell`, with its files loaded.
pub struct CellSetup {
    pub settings: Arc<CellSettings>,
    pub tls: Arc<BackendTls>,
    pub definitions_digest: String,
}

enum Other {
    Linked(Arc<Link>),
    Retired,
}

impl Cells {
    pub(crate) fn new(services: &Services) -> Cells {
        Cells {
            own: services.fabric.cell(),
            is_configured: AtomicBool::new(false),
            active_others: AtomicU32::new(0),
            others: ArcSwap::default(),
            introduction: ArcSwapOption::empty(),
            reporters: Default::default(),
            consensus: services.consensus.clone(),
            fabric: services.fabric.clone(),
            stages: services.stages.clone(),
        }
    }

    /// Opens, changes and closes links. Calls must not overlap.
    pub fn configure(&self, setup: Option<&CellSetup>) {
        let others = setup.map(|setup| self.link_all(setup)).unwrap_or_default();
        let active = setup.map_or(0, |setup| setup.settings.urls().count());
        self.active_others.store(active as u32, Ordering::Relaxed);
        self.replace(others);
        self.is_configured.store(setup.is_some(), Ordering::Release);
    }

    /// 0 without the section `cell`.
    pub fn own(&self) -> CellId {
        self.own
    }

    /// None without the section `cell`.
    pub fn configured(&self) -> Option<CellId> {
        self.is_configured.load(Ordering::Acquire).then_some(self.own)
    }

    /// None for a connection of this cell.
    pub fn remote(&self, connection: ConnectionId) -> Option<RemoteConnection<'_>> {
        let cell = connection.cell().filter(|cell| *cell != self.own)?;
        self.configured().map(|_| RemoteConnection { cells: self, cell, connection })
    }

    /// The number of cells that a call for a user, a group or a stage leaves out. None if there are none.
    pub fn unreached(&self) -> Option<u32> {
        Some(self.active_others.load(Ordering::Relaxed)).filter(|count| *count > 0)
    }

    /// None without the section `cell`.
    pub fn hello(&self) -> Option<CellHello> {
        self.configured().and(self.introduction.load_full()).map(|own| own.hello())
    }

    pub fn metrics(&self, cell: CellId) -> &CellMetrics {
        &self.reporter(cell).metrics
    }

    pub fn status(&self) -> Vec<CellLink> {
        let others = self.others.load();
        let status = others.iter().map(|(cell, other)| match other {
            Other::Linked(link) => link.status(),
            Other::Retired => CellLink {
                cell_id: cell.number(),
                state: CellLinkState::Retired.into(),
                ..CellLink::default()
            },
        });
        status.collect()
    }

    fn link_all(&self, setup: &CellSetup) -> BTreeMap<CellId, Other> {
        let introduction = Arc::new(Introduction {
            consensus: self.consensus.clone(),
            cell: self.own,
            software: self.fabric.software().to_owned(),
            definitions_digest: setup.definitions_digest.clone(),
        });
        self.introduction.store(Some(introduction.clone()));
        let before = self.others.load_full();
        let others = setup.settings.others.iter().map(|(&cell, other)| {
            let OtherCell::At(url) = other else { return (cell, Other::Retired) };
            let dialer = Dialer {
                cell,
                url: url.clone(),
                authorization: setup.settings.authorization.clone(),
                tls: setup.tls.clone(),
                introduction: introduction.clone(),
            };
            let link = match before.get(&cell) {
                Some(Other::Linked(link)) => link.with_dialer(dialer),
                Some(Other::Retired) | None => Link::start(dialer, self.reporter(cell).clone()),
            };
            (cell, Other::Linked(link))
        });
        others.collect()
    }

    fn replace(&self, others: BTreeMap<CellId, Other>) {
        let others = Arc::new(others);
        for (cell, before) in self.others.swap(others.clone()).iter() {
            if let Other::Linked(link) = before
                && !matches!(others.get(cell), Some(Other::Linked(_)))
            {
                link.close();
            }
        }
    }

    fn is_retired(&self, cell: CellId) -> bool {
        matches!(self.others.load().get(&cell), Some(Other::Retired))
    }

    fn submit(&self, cell: CellId, call: Outgoing) {
        match self.others.load().get(&cell) {
            Some(Other::Linked(link)) => link.submit(call),
            Some(Other::Retired) => (call.waiter.respond)(Err(DeliverError::Gone)),
            None => {
                let error = DeliverError::of_cell(cell, CellFault::NotListed);
                self.reporter(cell).finish(call.waiter, Err(error));
            }
        }
    }

    fn reporter(&self, cell: CellId) -> &Reporter {
        self.reporters[cell.number() as usize].get_or_init(|| Reporter::new(cell, &self.stages))
    }
}
