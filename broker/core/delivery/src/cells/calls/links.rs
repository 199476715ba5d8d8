//! The interface to other *cells* (clusters that are linked to this one), and the calls that travel
//! there. A node implements `CellLinks` with gRPC streams, and the simulation with queues.
//!
//! Calls go to other cells for each *stage* (an instance of an API) with the setting `cells: all`.
//! Several calls concern a *history*: the stored messages of a topic, of which each cell keeps its
//! own instance.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use posthorn_types::ids::CellId;
use posthorn_types::message::command::{AudienceRequest, Command};
use posthorn_types::message::history::{Position, Start};
use posthorn_types::message::topic::{Audience, Topic};

use crate::cells::calls::outcome::RequiredCells;
use crate::host::BoxThen;
use crate::peers::request::BroadcastOutcome;

/// This node's links to the other cells. Each API has its own link to each cell.
pub trait CellLinks: Send + Sync {
    /// The ID of this node's cell.
    fn local(&self) -> CellId;

    /// The other cells, without the retired ones.
    fn linked(&self) -> Vec<CellId>;

    /// The cells that the settings declare to be gone for good.
    fn retired(&self) -> Vec<CellId>;

    /// The APIs that have a stage with `cells: all`.
    fn spanning_apis(&self) -> BTreeSet<Arc<str>>;

    /// Whether this cluster is a cell, and the topic's stage has `cells: all`.
    fn spans(&self, topic: &Topic) -> bool;

    /// Sends a call to a cell. Calls `then` with the outcome, by the call's deadline and perhaps
    /// before this returns. The outcome for a retired cell is `Gone`.
    fn send(&self, cell: CellId, call: &CellCall, then: BoxThen<BroadcastOutcome>);

    /// Whether publishes of the API must wait for capacity on a link.
    fn is_full(&self, api: &str) -> bool;

    /// Gives up the API's open calls to a cell that has become unreachable. Each call ends only
    /// once that cell can no longer read it.
    fn withdraw(&self, cell: CellId, api: &Arc<str>);

    /// Reports an event for the metrics or the log. This may be called under a lock.
    fn on_event(&self, cell: CellId, api: &Arc<str>, event: CellEvent);

    /// Reports, for each other cell, how many of this node's histories have messages that the cell
    /// has not confirmed.
    fn on_unconfirmed_histories(&self, histories: &BTreeMap<CellId, usize>);
}

/// A request for another cell.
#[derive(Clone)]
pub struct CellCall {
    pub topic: Topic,
    pub request: CellRequest,
    /// The cells without which the call fails.
    pub required_cells: RequiredCells,
    pub deadline: Instant,
}

/// The content of a call to another cell.
#[derive(Clone)]
pub enum CellRequest {
    /// A command for the members of a topic.
    Command(Arc<AudienceRequest>),
    Stage(StageCall),
    /// Checks that the cell is reachable, and asks which topics have a history there. It succeeds
    /// only if the cell has a quorum. Its topic names only the API.
    Probe,
}

/// A call other than a command, for topics of one stage.
#[derive(Debug, Clone)]
pub enum StageCall {
    /// Reports that the call with this idempotency key has succeeded, so that its other attempts
    /// have no effect.
    Finished { audience: Audience, key: u64, is_publish: bool },
    /// Deletes a history. `key` is the call's idempotency key.
    Deletion { audience: Audience, key: Option<u64> },
    /// Reads a page of a history.
    Read { audience: Audience, start: Start, messages_max: u32 },
    /// Waits at most `wait` until a client in that cell has acknowledged the message at this
    /// position. `has_members` says whether the topic may have members there.
    Awaited { position: Position, has_members: bool, wait: Duration },
    /// A step of a *catch-up*, which copies the messages that a history lacks. `exchange` is an
    /// encoded `peers::rpc::Exchange`.
    Exchange { audience: Audience, exchange: Bytes },
}

/// Something that has happened between this cell and another, for one API. Below, "the cell" is the
/// other one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellEvent {
    /// The cell has become unreachable.
    Absent,
    /// The cell is reachable again.
    Returned,
    /// The cell has turned out not to replicate histories, so it gets no calls.
    Incompatible,
    /// A call has gone on without the cell.
    Skipped,
    /// The API no longer needs its link.
    Unused,
    /// A history here may permanently lack messages that the cell has accepted.
    Gap,
}

impl CellCall {
    /// Whether the cell must read this call after the earlier calls for its topic.
    pub fn is_ordered(&self) -> bool {
        matches!(
            self.request,
            CellRequest::Command(_)
                | CellRequest::Stage(StageCall::Finished { .. } | StageCall::Deletion { .. })
        )
    }

    /// Whether this call may be sent again although the cell may have read it.
    pub fn is_repeatable(&self) -> bool {
        match &self.request {
            CellRequest::Command(request) => match &request.command {
                Command::Get | Command::List { .. } => true,
                Command::Post(post) => post.idempotency_key.is_some(),
                // The first attempt could take effect after a later change.
                Command::Change(_) | Command::Keyed(..) => false,
            },
            CellRequest::Stage(StageCall::Deletion { .. }) => false,
            CellRequest::Stage(_) | CellRequest::Probe => true,
        }
    }
}
