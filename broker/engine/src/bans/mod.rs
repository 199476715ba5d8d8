//! Makes and lifts bans for the whole cluster, and checks clients against them.
//!
//! A change succeeds only once each run has it in its replica, or is evicted. A handshake is checked for the last time after its
//! connection can be found. So either the check sees the ban, or the close that follows the ban finds the connection.

mod other_cells;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_base::clock::epoch_ms;
use posthorn_cluster::bans::{Applicant, Ban, BanKey, Banned, Network, Subject, Token};
use posthorn_cluster::directory::{Applied, BanChange, VERSION_5};
use posthorn_consensus::{Consensus, Replica};
use posthorn_fabric::Fabric;
use posthorn_proto::cluster::v1::{EnforceBanAnswer, EnforceBanRequest, Method};
use posthorn_routing::auth::refusal::Refusal;
use posthorn_routing::stages::Stage;
use posthorn_runtime::telemetry::Metrics;
use posthorn_types::connection::{CloseCause, CloseFrame};
use posthorn_types::connection_info::{Authorized, ConnectionInfo};
use posthorn_types::ids::{CellId, NodeRun};
use posthorn_types::message::outcome::DeliverError;
use prost::Message as _;

pub use crate::bans::other_cells::{BanEffect, BanOrder};
use crate::delivery::{ConnectionHandle, Delivery, for_each_connection};
use crate::services::Services;

/// The default close code of a block. Posthorn's library does not connect again after it.
pub const BLOCKED_CODE: u16 = 4403;
/// For one attempt, which may be a scan of a large node. A run is asked again until it answers or is evicted.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub struct Bans {
    consensus: Consensus,
    fabric: Fabric,
    delivery: Arc<Delivery>,
    metrics: Arc<Metrics>,
}

/// Checks clients against this node's replica.
#[derive(Clone)]
pub struct BanCheck {
    replica: Replica,
}

/// A ban applies to a client.
pub(crate) struct KeptOut {
    pub(crate) cause: Banned,
    /// For operators: the cause, the client's address and its user.
    pub(crate) details: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BanError {
    #[error("the API has reached its limit of bans: lift some, or give them a shorter time")]
    Full,
    #[error(
        "the API has reached its limit of bans in cell {0}, so the ban may hold only in others: lift some"
    )]
    FullInCell(CellId),
    #[error("bans need all nodes to be upgraded")]
    NotUpgraded,
    #[error(transparent)]
    Failed(#[from] DeliverError),
}

impl Bans {
    pub(crate) fn new(services: &Services, delivery: &Arc<Delivery>) -> Bans {
        Bans {
            consensus: services.consensus.clone(),
            fabric: services.fabric.clone(),
            delivery: delivery.clone(),
            metrics: services.metrics.clone(),
        }
    }

    /// Returns once all nodes apply the ban. For a network, they also close its connections, and the result is their number.
    pub async fn impose(&self, key: BanKey, ban: Ban, close: &CloseFrame) -> Result<u64, BanError> {
        let mut request = EnforceBanRequest::default();
        if let Subject::Network(network) = key.subject {
            request.api = key.api.to_string();
            request.stage = key.stage.to_string();
            request.network = network.to_string();
            request.close_code = close.code.into();
            request.close_reason = close.reason.to_string();
        }
        if self.commit(BanChange::Put(key, ban)).await? == Applied::Full {
            self.metrics.callers.bans_rejected.increment(1);
            return Err(BanError::Full);
        }
        self.enforce_everywhere(request).await
    }

    /// Returns once no node applies the ban. False if there was none.
    pub async fn lift(&self, key: BanKey) -> Result<bool, BanError> {
        let applied = self.commit(BanChange::Lift(key)).await?;
        self.enforce_everywhere(EnforceBanRequest::default()).await?;
        Ok(applied == Applied::Updated)
    }

    /// Whether a ban, or else its lift, holds after all changes that have succeeded.
    pub fn holds(&self, key: &BanKey, change: Option<&Ban>) -> bool {
        let now_s = epoch_ms() / 1000;
        self.consensus.replica().read(|directory| directory.bans().holds(key, change, now_s))
    }

    /// The bans that follow a key and have not ended. `is_listed` gets one key for each stage.
    pub async fn after(
        &self,
        last: &BanKey,
        is_listed: impl Fn(&BanKey) -> bool + Send,
        count: usize,
    ) -> Result<Vec<(BanKey, Ban)>, BanError> {
        self.consensus.barrier().await.map_err(|_| DeliverError::NO_QUORUM)?;
        let bans = self.consensus.replica().read(|directory| directory.bans().clone());
        let first_stage = BanKey::before_stage(&last.api, &last.stage);
        let mut stages = bans.stages();
        stages.retain(|stage| *stage >= first_stage && is_listed(stage));
        let now_s = epoch_ms() / 1000;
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

    pub fn check(&self) -> BanCheck {
        BanCheck::new(&self.consensus)
    }

    /// Answers the request of another node.
    pub(crate) async fn answer(&self, request: Bytes) -> Option<Bytes> {
        let closed = self.enforce(&EnforceBanRequest::decode(request).ok()?).await;
        Some(EnforceBanAnswer { closed }.encode_to_vec().into())
    }

    async fn commit(&self, change: BanChange) -> Result<Applied, BanError> {
        let run = self.consensus.lease().held().ok_or(DeliverError::NO_QUORUM)?;
        if *self.consensus.replica().watch_version().borrow() < VERSION_5 {
            return Err(BanError::NotUpgraded);
        }
        match self.consensus.change_bans(run, change).await {
            Some(Applied::Fenced) | None => Err(DeliverError::NO_QUORUM.into()),
            Some(applied) => Ok(applied),
        }
    }

    /// A run that joins later is ready only after it has applied its own entry, which follows the change.
    async fn enforce_everywhere(&self, mut request: EnforceBanRequest) -> Result<u64, BanError> {
        self.consensus.barrier().await.map_err(|_| DeliverError::NO_QUORUM)?;
        let replica = self.consensus.replica();
        request.index = replica.applied_index().unwrap_or_default();
        let runs: Vec<_> = replica.read(|all| all.current_runs().map(|(run, _)| run).collect());
        let closed = join_all(runs.into_iter().map(|run| self.enforce_at(run, &request))).await;
        Ok(closed.into_iter().sum())
    }

    async fn enforce_at(&self, run: NodeRun, request: &EnforceBanRequest) -> u64 {
        if run.node == self.consensus.node() {
            return self.enforce(request).await;
        }
        tokio::select! {
            closed = self.ask(run, request.encode_to_vec().into()) => closed,
            () = self.eviction(run) => 0,
        }
    }

    async fn eviction(&self, run: NodeRun) {
        let replica = self.consensus.replica();
        let mut epoch = replica.watch_epoch();
        while replica.read(|directory| directory.is_current(run)) && epoch.changed().await.is_ok() {
        }
    }

    async fn ask(&self, run: NodeRun, encoded: Bytes) -> u64 {
        while let Some(peer) = self.consensus.peer(run) {
            let method = Method::EnforceBan as u8;
            let answer = self.fabric.call(&peer, method, encoded.clone(), ANSWER_TIMEOUT).await;
            if let Some(answer) = answer.ok().and_then(|own| EnforceBanAnswer::decode(own).ok()) {
                return answer.closed;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        0
    }

    async fn enforce(&self, request: &EnforceBanRequest) -> u64 {
        self.consensus.replica().wait_applied(request.index).await;
        let Ok(network) = request.network.parse::<Network>() else { return 0 };
        let code = u16::try_from(request.close_code).unwrap_or(BLOCKED_CODE);
        let frame = Arc::new(CloseFrame { code, reason: request.close_reason.as_str().into() });
        let request = request.clone();
        let closed = Arc::new(AtomicU64::new(0));
        let counter = closed.clone();
        let close = move |handle: Arc<ConnectionHandle>| {
            let ConnectionInfo { endpoint, source_ip, .. } = &handle.info;
            let is_blocked = network.contains(*source_ip)
                && *endpoint.api_id == request.api
                && *endpoint.stage == request.stage;
            if is_blocked && handle.close(CloseCause::ByBackend(frame.clone())) {
                counter.fetch_add(1, Ordering::Relaxed);
            }
        };
        for_each_connection(&self.delivery, close).await;
        closed.load(Ordering::Relaxed)
    }
}

impl BanCheck {
    pub(crate) fn new(consensus: &Consensus) -> BanCheck {
        BanCheck { replica: consensus.replica().clone() }
    }

    /// For a client that returns, and may have another address by now.
    pub fn of_address(&self, stage: &Stage, address: IpAddr) -> Result<(), Refusal> {
        let client = Applicant {
            api: &stage.identity.api_id,
            stage: &stage.identity.name,
            address,
            user: None,
            token: Token::Absent,
        };
        self.of(client).map_err(|kept_out| {
            stage.on_failure(Some("$connect"), FailureReason::Banned, &kept_out.details);
            kept_out.refusal()
        })
    }

    pub(crate) fn of_connection(
        &self,
        info: &ConnectionInfo,
        user: Option<&str>,
        token: Token,
    ) -> Result<(), KeptOut> {
        let api = &info.endpoint.api_id;
        let stage = &info.endpoint.stage;
        self.of(Applicant { api, stage, address: info.source_ip, user, token })
    }

    /// The scan of the former owner may have missed a connection that this node has taken over.
    pub(crate) fn close_if_blocked(&self, handle: &Arc<ConnectionHandle>) {
        if self.of_connection(&handle.info, handle.user_id().as_deref(), Token::Absent).is_err() {
            let frame = CloseFrame { code: BLOCKED_CODE, reason: "Blocked".into() };
            handle.close(CloseCause::ByBackend(Arc::new(frame)));
        }
    }

    fn of(&self, client: Applicant<'_>) -> Result<(), KeptOut> {
        let now_s = epoch_ms() / 1000;
        let checked = self.replica.read(|directory| directory.bans().check(client, now_s));
        checked.map_err(|cause| {
            // The user comes last, because a long text is cut.
            let user = client.user.map(|user| format!(", user `{user}`")).unwrap_or_default();
            KeptOut { cause, details: format!("{cause}: from {}{user}", client.address) }
        })
    }
}

impl KeptOut {
    pub(crate) fn refusal(self) -> Refusal {
        let refusal = match self.cause {
            Banned::Address | Banned::User => Refusal::BLOCKED,
            Banned::Token | Banned::UndatedToken => Refusal::REVOKED,
        };
        Refusal { reason: Some(self.details), ..refusal }
    }
}

/// A token's claims have its time. An authorizer can name it in its context.
pub(crate) fn token_of(parts: &HandshakeParts, authorized: Option<&Authorized>) -> Token {
    let Some(authorized) = authorized else { return Token::Absent };
    let claims = parts.claims.iter().map(|(name, value)| (&**name, &**value));
    let context = authorized.context.iter().map(|(name, value)| (&**name, &**value));
    let issued_at = claims.chain(context).find(|(name, _)| *name == "iat");
    let issued_at = issued_at.and_then(|(_, text)| text.parse::<f64>().ok());
    issued_at.map_or(Token::Undated, |seconds| Token::IssuedAt(seconds as u64))
}
