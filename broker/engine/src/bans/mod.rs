//! Commits and lists the bans of this *cell* (one of several linked clusters). The core's delivery
//! enforces them.
//!
//! A *ban* blocks a network or a user at a *stage* (one instance of an API, such as `chat/prod`),
//! or revokes a user's tokens. To remove a ban is to *lift* it. Bans are stored in the *directory*,
//! the state that Raft replicates to all nodes of the cell.

mod other_cells;
mod restore;

use std::sync::Arc;
use std::time::Instant;

use posthorn_api_gateway::failures::FailureReason;
use posthorn_authorization::refusal::ClientRejection;
use posthorn_base::clock::epoch_ms;
use posthorn_base::ids;
pub use posthorn_cluster::bans::TokenAge;
use posthorn_cluster::bans::agreement::BanEffect;
use posthorn_cluster::bans::{Ban, BanClose, BanKey, BanSubject, Banned, ClientIdentity};
use posthorn_cluster::directory::{Applied, BanChange};
use posthorn_consensus::Consensus;
use posthorn_telemetry::Metrics;
use posthorn_types::ids::CellId;
use posthorn_types::message::idempotency::IdempotencyKey;
use posthorn_types::message::outcome::DeliverError;

pub use crate::bans::other_cells::BanRequest;
use crate::delivery::{Delivery, await_callback};
use crate::services::{CurrentStages, Services};

/// Makes, lifts and lists the bans of this cell.
pub struct BanService {
    consensus: Consensus,
    stages: CurrentStages,
    delivery: Arc<Delivery>,
    metrics: Arc<Metrics>,
}

/// Why a ban was not changed, or may not have been.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BanError {
    #[error("the API has reached its limit of bans: lift some, or give them a shorter time")]
    Full,
    #[error(
        "the API has reached its limit of bans in cell {0}, so the ban may hold only in others: lift some"
    )]
    FullInCell(CellId),
    #[error(transparent)]
    Failed(#[from] DeliverError),
}

impl BanService {
    pub(crate) fn new(services: &Services, delivery: &Arc<Delivery>) -> BanService {
        let Services { consensus, stages, metrics, .. } = services.clone();
        BanService { consensus, stages, delivery: delivery.clone(), metrics }
    }

    /// Makes or lifts a ban. Returns once all nodes of this cell apply the change, and have closed
    /// the banned connections.
    ///
    /// If `request.is_check` is set, this changes nothing. It only returns whether the requested
    /// ban or lift is still in effect.
    pub async fn perform(
        &self,
        request: &BanRequest,
        deadline: Instant,
    ) -> Result<BanEffect, BanError> {
        let key = request.key.clone();
        let ban = request.ban.as_ref().map(|(ban, _)| ban);
        if request.is_check {
            let holds = self
                .consensus
                .replica()
                .read(|directory| directory.bans().holds(&key, ban, epoch_ms() / 1000));
            return Ok(BanEffect { holds, ..BanEffect::default() });
        }

        // A node may change the directory only under its run, and only while the leader grants it a
        // lease.
        let run = self.consensus.lease().held().ok_or(DeliverError::NO_QUORUM)?;
        let change = match request.ban.clone() {
            Some((ban, frame)) => {
                let id =
                    revocation_id(request).unwrap_or_else(|| u64::from_le_bytes(ids::random()));
                // `close` orders each node to close the banned connections. `id` distinguishes this
                // ban from earlier ones with the same key.
                let close = Some(BanClose::new(id, frame));
                BanChange::Put(key.clone(), Ban { close, ..ban })
            }
            None => BanChange::Lift(key.clone()),
        };
        let applied = match self.consensus.change_bans(run, change).await {
            // `Fenced` means that this node was evicted from the cluster, so its change was
            // ignored.
            Some(Applied::Fenced) | None => return Err(DeliverError::NO_QUORUM.into()),
            Some(applied) => applied,
        };
        if let (Applied::Full, Some(ban)) = (applied, ban) {
            self.on_full(&key, ban);
            return Err(BanError::Full);
        }

        // Wait until all nodes enforce the change, and count the connections that they closed.
        let confirmed = await_callback(|then| self.delivery.confirm_ban(key, deadline, then)).await;
        let closed = confirmed.ok_or(DeliverError::Unknown)??;
        let is_lift = ban.is_none();
        let existed = is_lift && applied == Applied::Updated;
        // `holds` is set only in the response to a check.
        Ok(BanEffect { closed, existed, holds: false })
    }

    /// Returns up to `count` bans that follow the key `last` and have not ended. `is_listed` is
    /// called with one key for each stage, and returns whether to list that stage's bans.
    pub async fn list_after(
        &self,
        last: &BanKey,
        is_listed: impl Fn(&BanKey) -> bool + Send,
        count: usize,
    ) -> Result<Vec<(BanKey, Ban)>, BanError> {
        // Wait until this node's replica has every ban that is committed.
        self.consensus.barrier().await.map_err(|_| DeliverError::NO_QUORUM)?;
        let bans = self.consensus.replica().read(|directory| directory.bans().clone());

        let first_stage = BanKey::before_stage(&last.api, &last.stage);
        let mut stages = bans.stages();
        stages.retain(|stage| *stage >= first_stage && is_listed(stage));

        let now_s = epoch_ms() / 1000;
        // Continue after `last` in its own stage, and from the beginning in later stages.
        let following = stages.iter().flat_map(|stage| bans.after(stage.max(last)));
        let current = following.filter(|(_, ban)| now_s < ban.until_s);
        Ok(current.take(count).map(|(key, ban)| (key.clone(), ban.clone())).collect())
    }

    /// One key for each stage that has bans.
    pub fn stages(&self) -> Vec<BanKey> {
        self.consensus.replica().read(|directory| directory.bans().stages())
    }

    pub fn has_any(&self, api: &str, stage: &str) -> bool {
        let first = BanKey::before_stage(api, stage);
        self.consensus.replica().read(|directory| directory.bans().after(&first).next().is_some())
    }

    /// Records that a ban was rejected, because its API has too many.
    fn on_full(&self, key: &BanKey, ban: &Ban) {
        self.metrics.callers.bans_rejected.increment(1);
        if let Some(stage) = self.stages.load().named(&key.api, &key.stage) {
            let error = format!("principal `{}` could not ban: {}", ban.made_by, key.subject);
            stage.on_failure(None, FailureReason::TooManyBans, &error);
        }
    }
}

/// Returns the ID of a call that revokes tokens with an idempotency key. `None` for other calls.
///
/// All attempts of one revocation share this ID. So a late attempt does not close a connection for
/// which the user has logged in again.
fn revocation_id(request: &BanRequest) -> Option<u64> {
    let (BanSubject::Tokens(user), Some((ban, _))) = (&request.key.subject, &request.ban) else {
        return None;
    };
    // `for_topic` mixes a number into a key. So the ID depends on the stage, the user, the time up
    // to which tokens are revoked, and the caller's key.
    let revocation = IdempotencyKey::new(&request.key.stage, user).for_topic(ban.issued_before_s);
    Some(request.idempotency_key?.for_topic(revocation))
}

/// Describes for operators why a client is banned. The users come last, because a long text is cut.
pub(crate) fn describe_ban(cause: Banned, client: &ClientIdentity<'_>) -> String {
    let users =
        client.users.map(|user| user.map(|user| format!(", user `{user}`")).unwrap_or_default());
    format!("{cause}: from {}{}", client.address, users.concat())
}

/// Returns the rejection for the handshake of a banned client.
pub(crate) fn rejection_for(cause: Banned, client: &ClientIdentity<'_>) -> ClientRejection {
    let rejection = match cause {
        Banned::Address | Banned::User => ClientRejection::BLOCKED,
        // The user's tokens were revoked, but this client has shown none. Only the backend knows
        // whether its login is still valid, so the client should try again.
        Banned::Token if client.token == TokenAge::Absent => ClientRejection {
            status: 503,
            message: "Service Unavailable".into(),
            ..ClientRejection::REVOKED
        },
        Banned::Token | Banned::UndatedToken => ClientRejection::REVOKED,
    };
    ClientRejection { reason: Some(describe_ban(cause, client)), ..rejection }
}
