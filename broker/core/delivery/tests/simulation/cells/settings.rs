//! The settings of a cell, which an operator changes while it runs.

use std::collections::{BTreeMap, BTreeSet};

use posthorn_types::ids::CellId;
use posthorn_types::message::history::{HistoryRule, Retention};
use posthorn_types::message::topic::{Audience, Topic};

use crate::cells::{API, GROUPS};
use crate::endings::shared_rules;
use crate::process::SimulatedProcess;

/// A group with a stage of its own, whose definition changes.
pub(super) const NEWS: &str = "news";

/// The settings that all nodes of one cell have.
#[derive(Default)]
pub(super) struct CellSettings {
    /// The ID of this cell.
    pub(super) id: CellId,
    /// The index of each listed cell's world.
    pub(super) linked: BTreeMap<CellId, usize>,
    pub(super) retired: BTreeSet<CellId>,
    pub(super) news: NewsStage,
}

/// The definition of the stage `NEWS`.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewsStage {
    #[default]
    InOneCell,
    InAllCells,
    /// The stage spans cells, and has a history.
    Kept,
}

impl NewsStage {
    pub(super) fn spans(self, topic: &Topic) -> bool {
        *topic.api == *API && (*topic.stage != *NEWS || self != NewsStage::InOneCell)
    }

    /// Loads this definition into a process that has another.
    pub(super) fn load(self, process: &SimulatedProcess) {
        if process.state.lock().news == Some(self) {
            return;
        }
        let topics = GROUPS.into_iter().chain([NEWS]).map(topic_of);
        let of_fleet =
            topics.filter_map(|topic| rule(&topic, || Some(self)).map(|rule| (topic, rule)));
        let rules = of_fleet.chain(shared_rules(process.state.lock().has_orders));
        process.delivery.rules().retain_cell_rules(|topic| self.spans(topic));
        process.delivery.rules().set_local(
            rules,
            |_| false,
            || process.state.lock().news = Some(self),
        );
    }
}

/// Returns the rule for a topic of the fleet's API. `news` returns the process's definition of the
/// stage `NEWS`.
pub(crate) fn rule(topic: &Topic, news: impl FnOnce() -> Option<NewsStage>) -> Option<HistoryRule> {
    let is_short = matches!(&topic.audience, Audience::Group(name) if **name == *"short");
    let messages_max = if is_short { 6 } else { 100_000 };
    let retention = Retention { age_max_s: 1000, messages_max, bytes_max: 1 << 20, keys_max: 0 };
    let is_kept = *topic.api == *API && (*topic.stage != *NEWS || news() == Some(NewsStage::Kept));
    is_kept.then_some(HistoryRule { retention, replay: 0 })
}

pub(super) fn topic_of(group: &str) -> Topic {
    let stage = if group == NEWS { NEWS } else { "stage" };
    Topic { api: API.into(), stage: stage.into(), audience: Audience::Group(group.into()) }
}
