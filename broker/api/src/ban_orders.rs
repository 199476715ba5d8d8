//! Makes or lifts a ban in each cell that it is for, and closes the connections of a banned user.
//!
//! Two changes of one ban may reach the cells in different orders. So each call checks afterwards that its change holds in all cells
//! or in none, and otherwise makes it again. The call that ends last sees all changes.

use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use posthorn_api_gateway::failures::FailureReason;
use posthorn_base::ids;
use posthorn_cluster::bans::Subject;
use posthorn_engine::bans::{BanEffect, BanError, BanOrder};
use posthorn_engine::gateway::Gateway;
use posthorn_types::ids::CellId;
use posthorn_types::message::command::{Change, Command};
use posthorn_types::message::outcome::{DeliverError, Reached};
use posthorn_types::message::topic::{Audience, Topic};

use crate::attempt::Attempt;
use crate::target::{Extent, Target};

/// How often a change is made while others undo it in some cells.
const ROUNDS_MAX: usize = 5;
/// The pause before the next round is random, and at most this many times as long as the last.
const PAUSE_FACTOR_MAX: u32 = 2;

/// Fails unless every cell has confirmed it. Without `only`, the stage's setting `cells` names them.
pub(super) async fn perform(
    gateway: &Gateway,
    order: &BanOrder,
    only: Option<CellId>,
    deadline: Instant,
) -> Result<BanEffect, BanError> {
    let cells = &gateway.cells;
    let others = match only {
        Some(cell) if cell != cells.own() => return order.send(cells, cell, deadline).await,
        None if cells.is_spanned_by(&order.key.api, &order.key.stage) => cells.linked(),
        Some(_) | None => Vec::new(),
    };
    if others.is_empty() {
        return perform_here(gateway, order, deadline).await;
    }
    let check = BanOrder { is_check: true, ..order.clone() };
    let mut total = BanEffect::default();
    for _ in 0..ROUNDS_MAX {
        let began_at = Instant::now();
        for effect in perform_everywhere(gateway, order, &others, deadline).await? {
            total.closed += effect.closed;
            total.existed |= effect.existed;
        }
        let checks = perform_everywhere(gateway, &check, &others, deadline).await?;
        if checks.iter().all(|own| own.holds == checks[0].holds) {
            return Ok(total);
        }
        tokio::time::sleep(random_part_of(began_at.elapsed() * PAUSE_FACTOR_MAX)).await;
    }
    Err(DeliverError::Unknown.into())
}

async fn perform_everywhere(
    gateway: &Gateway,
    order: &BanOrder,
    others: &[CellId],
    deadline: Instant,
) -> Result<Vec<BanEffect>, BanError> {
    let cells = &gateway.cells;
    let others = join_all(others.iter().map(|cell| order.send(cells, *cell, deadline)));
    let (own, others) = join(perform_here(gateway, order, deadline), others).await;
    if matches!(own, Err(BanError::Full)) {
        // `Full` would say that nothing was done.
        return Err(BanError::FullInCell(cells.own()));
    }
    [own].into_iter().chain(others).collect()
}

fn random_part_of(duration: Duration) -> Duration {
    let [part] = ids::random();
    duration * u32::from(part) / u32::from(u8::MAX)
}

pub(super) async fn perform_here(
    gateway: &Gateway,
    order: &BanOrder,
    deadline: Instant,
) -> Result<BanEffect, BanError> {
    let BanOrder { key, ban, idempotency_key, attempt, is_check } = order.clone();
    if is_check {
        let holds = gateway.bans.holds(&key, ban.as_ref().map(|(ban, _)| ban));
        return Ok(BanEffect { holds, ..BanEffect::default() });
    }
    let Some((ban, frame)) = ban else {
        return Ok(BanEffect { existed: gateway.bans.lift(key).await?, ..BanEffect::default() });
    };
    let principal = ban.made_by.clone();
    let closed = gateway.bans.impose(key.clone(), ban, &frame).await;
    if closed == Err(BanError::Full)
        && let Some(stage) = gateway.stages().named(&key.api, &key.stage)
    {
        let error = format!("principal `{principal}` could not ban: {}", key.subject);
        stage.on_failure(None, FailureReason::TooManyBans, &error);
    }
    let mut closed = closed?;
    if let Subject::Tokens(user) | Subject::User(user) = key.subject {
        let topic = Topic { api: key.api, stage: key.stage, audience: Audience::User(user) };
        let extent = Extent::ThisCell;
        let target = Target::Audience { topic, except: [].into(), filter: None, extent };
        let attempt = Attempt { key: idempotency_key, number: attempt, deadline };
        let reached = attempt.call(gateway, target, Command::Change(Change::Close(frame))).await;
        closed = reached.and_then(Reached::whole)?.accepted;
    }
    Ok(BanEffect { closed, ..BanEffect::default() })
}
