//! Makes or lifts a ban in each cell that it is for, and closes the connections of a banned user.

use std::time::Instant;

use futures_util::future::{join, join_all};
use posthorn_api_gateway::failures::FailureReason;
use posthorn_cluster::bans::Subject;
use posthorn_engine::bans::{BanEffect, BanError, BanOrder};
use posthorn_engine::gateway::Gateway;
use posthorn_types::ids::CellId;
use posthorn_types::message::command::{Change, Command};
use posthorn_types::message::outcome::Reached;
use posthorn_types::message::topic::{Audience, Topic};

use crate::attempt::Attempt;
use crate::target::{Extent, Target};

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
    let others = join_all(others.into_iter().map(|cell| order.send(cells, cell, deadline)));
    let (own, others) = join(perform_here(gateway, order, deadline), others).await;
    let mut total = own?;
    for effect in others {
        let BanEffect { closed, existed } = effect?;
        total.closed += closed;
        total.existed |= existed;
    }
    Ok(total)
}

pub(super) async fn perform_here(
    gateway: &Gateway,
    order: &BanOrder,
    deadline: Instant,
) -> Result<BanEffect, BanError> {
    let BanOrder { key, ban, idempotency_key, attempt } = order.clone();
    let Some((ban, frame)) = ban else {
        return Ok(BanEffect { existed: gateway.bans.lift(key).await?, closed: 0 });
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
    Ok(BanEffect { closed, existed: false })
}
