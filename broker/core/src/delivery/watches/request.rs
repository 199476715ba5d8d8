//! The requests between a node that watches a topic and the runs that feed it.

use crate::ids::NodeRun;
use crate::message::member_view::MemberUpdate;
use crate::message::topic::Topic;

#[derive(Debug, Clone)]
pub enum WatchRequest {
    /// Feed this watcher with the members of a topic, or no longer if it `ends`.
    Watch { topic: Topic, watcher: Watcher, ends: bool },
    /// Members of `run`, for the watch with this number.
    Update { watch: u64, run: NodeRun, update: MemberUpdate },
}

/// A watch of a node's run, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watcher {
    pub run: NodeRun,
    pub watch: u64,
}

impl WatchRequest {
    /// The number of the watch at its node.
    pub fn watch(&self) -> u64 {
        match self {
            WatchRequest::Watch { watcher, .. } => watcher.watch,
            WatchRequest::Update { watch, .. } => *watch,
        }
    }
}
