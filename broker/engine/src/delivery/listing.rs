//! Lists connections from this node's replica of the *directory*, which has all connections of the
//! cluster.
//!
//! A page is built from a snapshot, on a blocking thread, and only a few at a time. So listing does
//! not slow down the delivery of messages.

use std::time::Instant;

use posthorn_auth::scope::Scope;
use posthorn_cluster::listing::{self, ConnectionFilter, ConnectionPage, PageLimits, PageStart};
use posthorn_consensus::Consensus;
use posthorn_types::message::outcome::DeliverError;
use tokio::sync::Semaphore;

/// The maximum number of pages that are built at the same time. Further requests wait.
const PAGES_AT_ONCE: usize = 2;
/// Maximum number of entries examined for a page, which takes some hundredths of a second.
const EXAMINED_MAX: usize = 50_000;
/// Maximum size of a page. The default limit of gRPC clients is 4 MiB.
const BYTES_MAX: usize = 1024 * 1024;

/// Builds the pages of lists of connections.
pub struct Listings {
    consensus: Consensus,
    permits: Semaphore,
}

/// A request for a page.
pub struct ListingRequest {
    pub filter: ConnectionFilter,
    /// The APIs and stages whose connections may be listed.
    pub scope: Scope,
    pub from: PageStart,
    pub connections_max: usize,
    /// Whether the page must include everything committed before the request.
    pub is_linearizable: bool,
}

impl Listings {
    pub fn new(consensus: Consensus) -> Listings {
        Listings { consensus, permits: Semaphore::new(PAGES_AT_ONCE) }
    }

    /// Builds one page. Fails as busy if other pages keep it waiting until `deadline`.
    pub async fn page(
        &self,
        request: ListingRequest,
        deadline: Instant,
    ) -> Result<ConnectionPage, DeliverError> {
        let permit = tokio::time::timeout_at(deadline.into(), self.permits.acquire()).await;
        let Ok(Ok(_permit)) = permit else { return Err(DeliverError::BUSY) };
        if request.is_linearizable && self.consensus.barrier().await.is_err() {
            return Err(DeliverError::NO_QUORUM);
        }

        let snapshot = self.consensus.replica().read(Clone::clone);
        let ListingRequest { filter, scope, from, connections_max, is_linearizable: _ } = request;
        let limits =
            PageLimits { connections_max, bytes_max: BYTES_MAX, examined_max: EXAMINED_MAX };
        let building = tokio::task::spawn_blocking(move || {
            let is_visible = |api: &str, stage: &str| scope.covers_stage(api, stage);
            listing::page(&snapshot, &filter, from, limits, is_visible)
        });
        building.await.map_err(|_| DeliverError::BUSY)
    }
}
