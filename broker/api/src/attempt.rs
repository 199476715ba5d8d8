//! One attempt of a call that its caller may repeat. Once it has succeeded, no other attempt has an effect.
//!
//! An attempt sends its command with a key. If it succeeds, it *fences* the other attempts before it answers: it tells all nodes
//! that the key is finished. They then ignore an attempt that arrives late, which could otherwise undo the caller's next call.
//! For a connection of another cell, these are the nodes of that cell.

use std::sync::Arc;
use std::time::Instant;

use axum::http::HeaderMap;
use posthorn_config::api::LegacyBehaviour;
use posthorn_engine::cells::RemoteConnection;
use posthorn_engine::gateway::Gateway;
use posthorn_types::connection::recent::IdempotencyKey;
use posthorn_types::message::command::{Change, Command};
use posthorn_types::message::outcome::{DeliverError, Outcome, Reached};
use posthorn_types::message::post::Post;
use posthorn_types::message::topic::{Audience, Topic};
use posthorn_types::text;

use crate::call_headers::IDEMPOTENCY_KEY;
use crate::fence_key;
use crate::target::Target;

/// Counts from 1. A first attempt has nothing to fence, which saves a request to each node.
const NUMBER: &str = "posthorn-attempt";

#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) key: Option<IdempotencyKey>,
    number: Option<u32>,
    pub(super) deadline: Instant,
}

/// The publish that all nodes must ignore from now on.
struct PublishFence {
    topic: Topic,
    key: u64,
}

impl Attempt {
    pub(super) fn of(caller: &str, headers: &HeaderMap, deadline: Instant) -> Attempt {
        let key = headers.get(IDEMPOTENCY_KEY).filter(|key| !key.is_empty());
        let key = key.map(|key| IdempotencyKey::new(caller, &text::decode(key.as_bytes())));
        let number = headers.get(NUMBER).and_then(|number| number.to_str().ok()?.parse().ok());
        Attempt { key, number, deadline }
    }

    /// Sends a command, and waits for its outcome.
    pub(super) async fn call(
        self,
        gateway: &Gateway,
        target: Target,
        command: Command,
    ) -> Result<Reached, DeliverError> {
        match command {
            Command::Change(change) => self.change(gateway, target, change).await,
            Command::Post(post) => self.post(gateway, target, post).await,
            Command::Get | Command::List { .. } | Command::Keyed(..) => {
                target.call(gateway, command, self.deadline).await
            }
        }
    }

    pub(super) async fn delete_history(
        self,
        gateway: &Gateway,
        topic: Topic,
    ) -> Result<Reached, DeliverError> {
        let api = topic.api.clone();
        let key = self.key_for_change(gateway, &api, Some(&topic.stage));
        let key = key.map(|key| fence_key::of_deletion(key, &topic));
        let reached = gateway.topics.delete_history(topic, key, self.deadline).await?;
        count_if_repeated(gateway, &reached);
        if let Some(key) = key {
            self.fence_change(gateway, &api, key).await?;
        }
        Ok(reached)
    }

    async fn change(
        self,
        gateway: &Gateway,
        target: Target,
        change: Change,
    ) -> Result<Reached, DeliverError> {
        let (api, stage) = match &target {
            Target::Audience { topic, .. } => (topic.api.clone(), Some(&*topic.stage)),
            Target::Connection { api, scope, .. } => (api.clone(), scope.stage()),
        };
        let Some(key) = self.key_for_change(gateway, &api, stage) else {
            return target.call(gateway, Command::Change(change), self.deadline).await;
        };
        let key = fence_key::of_change(key, &target, &change);
        let remote = target.remote(gateway).map(|remote| (remote, stage.map(Arc::from)));
        let reached = target.call(gateway, Command::Keyed(key, change), self.deadline).await?;
        count_if_repeated(gateway, &reached);
        // Otherwise the next attempt must still reach the other connections.
        if reached.nodes_unknown == 0 && reached.rejected == 0 {
            match remote {
                None => self.fence_change(gateway, &api, key).await?,
                Some((remote, stage)) => {
                    let stage = stage.unwrap_or_default();
                    let stage = Topic { api, stage, audience: Audience::Everyone };
                    self.fence_remote_change(remote, &stage, key).await?;
                }
            }
        }
        Ok(reached)
    }

    /// Release 0.4 ignored the keys of changes, so its programs may use one again. They do not number their attempts.
    fn key_for_change(
        self,
        gateway: &Gateway,
        api: &str,
        stage: Option<&str>,
    ) -> Option<IdempotencyKey> {
        let applies_repetitions = || {
            let stages = gateway.stages();
            let stage = stage.and_then(|name| stages.named(api, name));
            stage.is_some_and(|stage| stage.legacy.has(LegacyBehaviour::RepeatedChanges))
        };
        self.key.filter(|_| self.number.is_some() || !applies_repetitions())
    }

    async fn fence_change(self, gateway: &Gateway, api: &str, key: u64) -> Outcome {
        if self.number == Some(1) {
            return Ok(());
        }
        gateway.topics.finish_change(api, key, self.deadline).await
    }

    async fn fence_remote_change(
        self,
        remote: RemoteConnection<'_>,
        stage: &Topic,
        key: u64,
    ) -> Outcome {
        if self.number == Some(1) {
            return Ok(());
        }
        remote.finish_change(stage, key, self.deadline).await
    }

    async fn post(
        self,
        gateway: &Gateway,
        target: Target,
        post: Post,
    ) -> Result<Reached, DeliverError> {
        let fence = self.fence_for(gateway, &target, &post);
        let remote = target.remote(gateway);
        let reached = target.call(gateway, Command::Post(post), self.deadline).await?;
        // Otherwise the next attempt must still reach the other nodes.
        if reached.nodes_unknown == 0
            && let Some(PublishFence { topic, key }) = fence
        {
            match remote {
                None => gateway.topics.finish_publish(&topic, key, self.deadline).await?,
                Some(remote) => remote.finish_publish(&topic, key, self.deadline).await?,
            }
        }
        Ok(reached)
    }

    /// A connection and a history need no fence: each has all its keys at one node.
    fn fence_for(self, gateway: &Gateway, target: &Target, post: &Post) -> Option<PublishFence> {
        let Target::Audience { topic, .. } = target else { return None };
        let key = post.idempotency_key.filter(|_| self.number > Some(1))?;
        let is_for_history = !post.body.is_transient() && gateway.topics.has_history(topic);
        (!is_for_history)
            .then(|| PublishFence { topic: topic.clone(), key: key.within(topic.id().0) })
    }
}

fn count_if_repeated(gateway: &Gateway, reached: &Reached) {
    if reached.is_repeated {
        gateway.metrics().publishes.changes_repeated.increment(1);
    }
}
