//! Serves the calls of backends for the histories and members of topics, and checks whether a stage
//! exists.
//!
//! A *stage* is one instance of an API, such as `chat/prod`. A *topic* is a group, a user or a
//! whole stage. A topic may have a *history*, which keeps its recent messages. The stage's *rules*
//! say which topics have one.
//!
//! A node cannot always be sure that a stage does not exist. A stage is defined in a node's files,
//! or *deployed* through any node. Deployments are part of the cluster's state, and this node's
//! *replica* of that state may be behind. So [`Topics`] has four checks:
//!
//! * `has_stage` says whether the stage exists, as far as this node knows now. It does not wait, so
//!   `false` may be out of date.
//! * `find_stage` answers the same question, but lets the replica catch up before it returns
//!   `false`. So it may wait, and fails without a quorum.
//! * `confirm_unknown` does not look for the stage. It is for a caller that has not found one, and
//!   fails with a temporary error if this node cannot be sure of that result.
//! * `may_lack_names` is the part of `confirm_unknown` that concerns no particular stage. It says
//!   whether the cluster may have APIs of which this node knows nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::address::Target;
use posthorn_consensus::Consensus;
use posthorn_delivery::groups::query::{GroupQuery, GroupSize};
use posthorn_session::histories::page::{Page, WantedPage};
use posthorn_stages::Stages;
use posthorn_stages::wrong_address::WrongAddress;
use posthorn_telemetry::Metrics;
use posthorn_types::ids::CellId;
use posthorn_types::message::history::Start;
use posthorn_types::message::idempotency::AGE_MAX;
use posthorn_types::message::outcome::{DeliverError, Outcome, Reached};
use posthorn_types::message::topic::{Audience, Topic, TopicId};
use posthorn_types::sync::Mutex;

use crate::cells::Cells;
use crate::cells::stage_wire::{self, StageCall};
use crate::delivery::presence::{MemberWatch, Presence, WatcherClass};
use crate::delivery::{Delivery, await_callback};
use crate::services::{CurrentStages, Services};

/// Reads the members and histories of groups, users and stages.
pub struct Topics {
    consensus: Consensus,
    stages: CurrentStages,
    metrics: Arc<Metrics>,
    delivery: Arc<Delivery>,
    cells: Arc<Cells>,
    presence: Arc<Presence>,
    /// The stages that this node does not serve, but that `find_stage` has recently found to exist.
    /// The value is when that last happened. `find_stage` still reports them as existing until
    /// `AGE_MAX` after that time.
    undefined_found_at: Mutex<BTreeMap<TopicId, Instant>>,
}

impl Topics {
    pub(super) fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        cells: &Arc<Cells>,
        presence: Arc<Presence>,
    ) -> Topics {
        Topics {
            consensus: services.consensus.clone(),
            stages: services.stages.clone(),
            metrics: services.metrics.clone(),
            delivery: delivery.clone(),
            cells: cells.clone(),
            presence,
            undefined_found_at: Mutex::default(),
        }
    }

    /// Whether a stage exists, as far as this node knows now.
    ///
    /// While definitions change, a stage may have connections although this node does not define
    /// it. It then counts as existing, except at a node that is still joining, because that node
    /// lacks the stage's histories.
    pub fn has_stage(&self, api: &str, stage: &str) -> bool {
        let stages = self.stages.load();
        let is_defined_or_deployed =
            stages.named(api, stage).is_some() || stages.deployed.slot(api, stage).is_some();
        if is_defined_or_deployed {
            return true;
        }
        // Only the lease matters here, unlike in `Topics::may_lack_names`. A joining node has none,
        // and must not accept a stage before it has compiled it. A replica that is only behind
        // cannot prove that a stage is missing, but its connections still show that one exists.
        let has_lease = self.consensus.lease().held().is_some();
        if stages.may_lack_names(has_lease) {
            return false;
        }

        // Check whether any node has connections of the stage.
        let topic = Topic { api: api.into(), stage: stage.into(), audience: Audience::Everyone };
        self.consensus
            .replica()
            .read(|directory| directory.runs_with_topic(topic.id()).next().is_some())
    }

    /// Like [`Topics::has_stage`], but returns false only after the replica has caught up.
    ///
    /// A stage stays known after it was last found, for as long as SDKs may retry (`AGE_MAX`). So a
    /// call that has closed the last connections of a removed stage can be repeated, and gets their
    /// count instead of an error.
    pub async fn find_stage(
        &self,
        api: &str,
        stage: &str,
        deadline: Instant,
    ) -> Result<bool, DeliverError> {
        if self.stages.load().named(api, stage).is_some() {
            return Ok(true);
        }
        let mut exists = self.has_stage(api, stage);
        if !exists {
            self.catch_up(deadline).await?;
            exists = self.has_stage(api, stage);
        }

        // This node does not serve the stage, so it may cease to exist with its last connection.
        // Remember that it was found. The result is true if it was found now, or within `AGE_MAX`.
        let id = Topic { api: api.into(), stage: stage.into(), audience: Audience::Everyone }.id();
        let mut undefined = self.undefined_found_at.lock();
        undefined.retain(|_, found_at| found_at.elapsed() < AGE_MAX);
        if exists {
            undefined.insert(id, Instant::now());
        }
        Ok(undefined.contains_key(&id))
    }

    /// Like `synchronize`, but also waits until this node serves all deployments in its replica.
    pub async fn catch_up(&self, deadline: Instant) -> Outcome {
        self.synchronize(deadline).await?;
        let served = self.consensus.replica().wait_all_served();
        tokio::time::timeout_at(deadline.into(), served).await.or(Err(DeliverError::BUSY))
    }

    /// Succeeds once this node's replica has everything that was committed before the call. That
    /// needs a quorum.
    pub async fn synchronize(&self, deadline: Instant) -> Outcome {
        match tokio::time::timeout_at(deadline.into(), self.consensus.barrier()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(DeliverError::NO_QUORUM),
        }
    }

    /// Returns the timeout for a request to a topic, if its caller sets no deadline. It is longer
    /// than `post_timeout`, the timeout for a message to one connection, because the topic may have
    /// all connections of the cluster.
    pub fn timeout(&self, post_timeout: Duration) -> Duration {
        post_timeout + self.delivery.fan_out_time()
    }

    pub fn has_history(&self, topic: &Topic) -> bool {
        self.delivery.rules().rule_for(topic).is_some()
    }

    /// Whether a stage has a history that only other nodes define, as during a rollout.
    pub fn has_foreign_history(&self, api: &str, stage: &str) -> bool {
        self.delivery.rules().has_foreign_in(api, stage)
    }

    /// Makes these stages the current ones, and lets the other nodes know which of their topics
    /// have a history.
    pub(super) fn set_stages(&self, stages: &Arc<Stages>) {
        // The rules of all stages, each with the topics to which it applies.
        let rules = stages.all().flat_map(|stage| {
            stage.topics.histories().map(|(audience, rule)| {
                let api = stage.identity.api_id.clone();
                (Topic { api, stage: stage.identity.name.clone(), audience }, rule)
            })
        });

        // Forget the rules of other cells (linked clusters) for stages that no longer span cells.
        self.delivery
            .rules()
            .retain_cell_rules(|topic| stages.spans_cells(&topic.api, &topic.stage));
        // This node may lack a stage's file, or be unable to compile its deployment. The stage's
        // rules are then missing from `rules`, but must not count as removed.
        let is_unserved = |Topic { api, stage, .. }: &Topic| {
            stages.lacks(&Target { api: api.clone(), stage: stage.clone() })
        };
        // `set_local` stores the stages under the same lock under which it updates the rules of
        // other nodes. Otherwise a rule that this node drops, but other nodes keep, would briefly
        // not be in force.
        self.delivery.rules().set_local(rules, is_unserved, || self.stages.store(stages.clone()));
    }

    pub fn is_history_behind(&self, topic: &Topic) -> bool {
        self.delivery.history().is_behind(topic)
    }

    /// Succeeds if this node is sure that `name` does not exist. `name` is `API/STAGE`, or the name
    /// of a hub (an endpoint for Web PubSub's client libraries). A node is not sure, for example,
    /// after a start with an empty disk.
    pub fn confirm_unknown(&self, name: &str) -> Outcome {
        if self.may_lack_names() {
            return Err(DeliverError::NO_QUORUM);
        }
        // The stage may exist although this node lacks its file or cannot compile its deployment.
        if self.stages.load().lacks_named(name) { Err(DeliverError::BUSY) } else { Ok(()) }
    }

    /// Whether the cluster may have APIs of which this node does not even know the names. Any
    /// deployment may be missing from a replica that is not up to date. So the node must both hold
    /// its *lease* (the leader's permission to act), and keep up with the log.
    pub(crate) fn may_lack_names(&self) -> bool {
        let lease = self.consensus.lease();
        self.stages.load().may_lack_names(lease.held().is_some() && !lease.is_behind())
    }

    /// Shows operators that a backend has sent a message or a change to a stage that does not
    /// exist.
    pub fn on_misdirected(&self, api: &str, stage: &str) {
        let name = format!("{api}/{stage}");
        if self.confirm_unknown(&name).is_err() {
            return;
        }
        self.metrics.publishes.on_unknown_stage();
        let stages = self.stages.load_full();
        let no_host = "";
        let no_hub = None;
        let wrong = WrongAddress::new(&stages, no_host, &name, no_hub);

        // Find the stage that the backend has probably meant. The failure is recorded under the
        // name `api`, so that API's team can read the hint. If the API exists, suggest only its own
        // stages, to reveal no name of another API. Otherwise any stage may be suggested.
        let likely =
            wrong.likely(|candidate| *candidate.identity.api_id == *api || !stages.has_api(api));
        let hint = match likely.first() {
            Some(meant) => {
                format!(". Did you mean {}/{}?", meant.identity.api_id, meant.identity.name)
            }
            None => String::new(),
        };
        let cause =
            if stages.has_api(api) { "the API has no such stage" } else { "there is no such API" };
        wrong.record_call([api, stage], &format!("{cause}{hint}"));
    }

    /// Returns the sizes of this node's groups that match a query. This blocks the thread while it
    /// looks at all topics of this node.
    pub fn count_groups(&self, query: &GroupQuery<'_>) -> BTreeMap<Arc<str>, GroupSize> {
        self.delivery.count_groups(query)
    }

    /// Reads a page of a topic's history in this *cell* (one of several linked clusters). A read of
    /// the newest messages returns only those after the history's last gap.
    pub async fn read_history(
        &self,
        topic: Topic,
        wanted: WantedPage,
        messages_max: u32,
        deadline: Instant,
    ) -> Result<Page, DeliverError> {
        let wanted = WantedPage { avoids_gaps: true, ..wanted };
        let read = |then| self.delivery.history().read(topic, wanted, messages_max, deadline, then);
        await_outcome_until(deadline, await_callback(read)).await
    }

    /// Reads the history that another cell keeps.
    pub async fn read_history_in(
        &self,
        cell: CellId,
        topic: &Topic,
        start: Start,
        messages_max: u32,
        deadline: Instant,
    ) -> Result<Page, DeliverError> {
        let read = StageCall::Read { audience: topic.audience.clone(), start, messages_max };
        let response =
            self.cells.call_stage(cell, topic, stage_wire::encode_call(read), deadline).await?;
        stage_wire::decode_page(response).ok_or(DeliverError::Unknown)
    }

    /// Deletes a topic's history. `key` is the call's idempotency key. Once
    /// [`Topics::finish_change`] has succeeded for it, no later attempt deletes anything.
    pub async fn delete_history(
        &self,
        topic: Topic,
        key: Option<u64>,
        deadline: Instant,
    ) -> Result<Reached, DeliverError> {
        let deleted =
            await_callback(|then| self.delivery.history().delete(topic, key, deadline, then));
        await_outcome_until(deadline, deleted).await
    }

    /// Makes sure that no other attempt of the change with this idempotency key has an effect.
    pub async fn finish_change(&self, api: &str, key: u64, deadline: Instant) -> Outcome {
        let finished =
            await_callback(|then| self.delivery.finished().finish_change(api, key, deadline, then));
        await_outcome_until(deadline, finished).await
    }

    /// Makes sure that no other attempt of the publish with this idempotency key has an effect.
    pub async fn finish_publish(&self, topic: &Topic, key: u64, deadline: Instant) -> Outcome {
        let finished = await_callback(|then| {
            self.delivery.finished().finish_publish(topic, key, deadline, then);
        });
        await_outcome_until(deadline, finished).await
    }

    /// Begins a watch, which lists the connections of a topic, and then reports every change.
    pub async fn watch_members(&self, topic: Topic) -> Result<MemberWatch, DeliverError> {
        // All APIs that do not exist share one limit of watches.
        let api = if self.stages.load_full().has_api(&topic.api) {
            Some(topic.api.clone())
        } else {
            None
        };
        let permit = self.presence.reserve(WatcherClass::Backends(api))?;
        self.presence.watch(topic, permit).await
    }
}

/// Waits for an outcome. It is unknown if the deadline passes or the node stops first.
async fn await_outcome_until<T>(
    deadline: Instant,
    outcome: impl Future<Output = Option<Result<T, DeliverError>>>,
) -> Result<T, DeliverError> {
    match tokio::time::timeout_at(deadline.into(), outcome).await {
        Ok(Some(outcome)) => outcome,
        Ok(None) | Err(_) => Err(DeliverError::Unknown),
    }
}
