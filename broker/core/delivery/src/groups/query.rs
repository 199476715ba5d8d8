//! Lists the groups of a *stage* (an instance of an API) at this node, for operators. A group is
//! listed if it has members, or a *history* of stored messages.
//!
//! The results of all nodes are added up. So this leaves out the copies of connections and
//! histories that this node keeps as a standby for other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_types::message::topic::{Audience, Topic};

use crate::histories::partitions::Partitions;
use crate::histories::partitions::histories::HistorySize;
use crate::host::Host;
use crate::local::topic_members::TopicMembers;

/// Selects the first `groups_max` groups of a stage, in the order of their names, that begin with
/// `prefix` and follow `after`.
pub struct GroupQuery<'a> {
    pub api: &'a str,
    pub stage: &'a str,
    pub prefix: &'a str,
    pub after: &'a str,
    pub groups_max: usize,
}

/// The members and the history of a group at one node.
#[derive(Debug, Default, Clone, Copy)]
pub struct GroupSize {
    pub connections: u64,
    pub history: Option<HistorySize>,
}

impl GroupQuery<'_> {
    /// Returns the selected groups with their sizes. This looks at all topics of this node.
    pub(crate) fn run<H: Host>(
        &self,
        members: &TopicMembers<H>,
        partitions: &Partitions<H>,
    ) -> BTreeMap<Arc<str>, GroupSize> {
        let GroupQuery { api, stage, prefix, after, groups_max } = *self;
        let mut groups = BTreeMap::<Arc<str>, GroupSize>::new();
        let mut add = |topic: &Topic, history: Option<HistorySize>| {
            let Audience::Group(name) = &topic.audience else { return };
            let is_in_stage = *topic.api == *api && *topic.stage == *stage;
            if is_in_stage && name.starts_with(prefix) && **name > *after {
                groups.entry(name.clone()).or_default().history = history;
            }
            if groups.len() > groups_max {
                groups.pop_last();
            }
        };
        members.for_each_topic(|topic| add(topic, None));
        partitions.for_each_size(|topic, size| add(topic, Some(size)));

        for (name, size) in &mut groups {
            let audience = Audience::Group(name.clone());
            let topic = Topic { api: api.into(), stage: stage.into(), audience };
            for handle in members.snapshot(&topic).iter() {
                if handle.read(|session| !session.is_copy()) {
                    size.connections += 1;
                }
            }
        }
        groups
    }
}
