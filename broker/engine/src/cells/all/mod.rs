//! Sends the calls of stages with `cells: all` to every other cell.
//!
//! Invariants:
//!
//! * A call that takes something away from clients succeeds only if every cell has confirmed it.
//! * A publish to a history succeeds without a cell only after it is certain that the readers there will get a reset.
//!
//! Reasons:
//!
//! * Cells exchange no memberships, because each connect would then reach every cell again.
//! * Each cell numbers its own history. One home for each would keep positions valid everywhere, but its failure would block
//!   handshakes in all cells.

mod recipient;
mod repetitions;
mod total;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{FutureExt as _, join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use posthorn_base::batch;
use posthorn_cluster::cell_link::Room;
use posthorn_cluster::directory::Directory;
use posthorn_cluster::gaps::marks::GapMark;
use posthorn_consensus::{Consensus, Registrar};
use posthorn_runtime::telemetry::{SpanKind, TraceSpan};
use posthorn_types::ids::{CellId, NodeRun};
use posthorn_types::message::command::AudienceRequest;
use posthorn_types::message::history::HistoryError;
use posthorn_types::message::outcome::{DeliverError, KeptInCell, Reached};
use posthorn_types::message::topic::Topic;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use crate::cells::Cells;
use crate::cells::all::recipient::{Call, Recipient};
use crate::cells::all::repetitions::{Repeatable, Repetitions};
pub use crate::cells::all::total::Need;
use crate::cells::all::total::{ENDED, Marked, Missing, Part};
use crate::cells::stage_wire::{self, StageCall};
use crate::cells::wire::{Request, scope_of};
use crate::delivery::publishers::{AudienceResponder, Forwarder};
use crate::delivery::{Delivery, trace};
use crate::services::{CurrentStages, Services};

/// How often recipients look at their timers.
const TICK: Duration = Duration::from_millis(200);
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

pub struct AllCells {
    cells: Arc<Cells>,
    consensus: Consensus,
    stages: CurrentStages,
    delivery: Arc<Delivery>,
    recipients: Mutex<BTreeMap<RecipientKey, Arc<Recipient>>>,
    repetitions: Arc<Repetitions>,
}

/// The cell and the API.
type RecipientKey = (CellId, Arc<str>);

type Total = Result<Reached, DeliverError>;

/// A message that the topic's history keeps, if it has one.
struct Publish {
    topic: Topic,
    /// Set if it has an idempotency key.
    repeatable: Option<Repeatable>,
    repetitions: Arc<Repetitions>,
}

impl AllCells {
    pub(crate) fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        cells: &Arc<Cells>,
    ) -> Arc<AllCells> {
        Arc::new(AllCells {
            cells: cells.clone(),
            consensus: services.consensus.clone(),
            stages: services.stages.clone(),
            delivery: delivery.clone(),
            recipients: Mutex::default(),
            repetitions: Arc::default(),
        })
    }

    /// Makes a call in the other cells, if the topic's stage spans them. `own` makes it in this one.
    pub async fn join(
        &self,
        topic: &Topic,
        call: StageCall,
        need: Need,
        deadline: Instant,
        own: impl Future<Output = Total>,
    ) -> Total {
        if self.cells.others().is_none() || !self.cells.is_spanned_by(&topic.api, &topic.stage) {
            return own.await;
        }
        let request = Request { action: call.encode(), scope: scope_of(topic) };
        let call = Call {
            request,
            order_key: topic.id().0,
            need,
            history: None,
            deadline,
            answer_at: deadline,
        };
        let parts = send(&self.recipients_of(&topic.api), &call);
        let (own, mut parts) = join(own, parts).await;
        // While their definitions differ, a cell may have no history to delete.
        let no_history = Err(Missing::Failed(DeliverError::History(HistoryError::NotKept)));
        parts.retain(|(_, part)| *part != no_history);
        need.total(own, parts)
    }

    /// Whether a client of another cell acknowledges a published message by `until`.
    pub async fn await_arrival(
        &self,
        topic: &Topic,
        kept: &[KeptInCell],
        until: Instant,
        deadline: Instant,
    ) -> bool {
        let wait = until.saturating_duration_since(Instant::now());
        let mut answers = FuturesUnordered::new();
        for &KeptInCell { cell, position, has_members } in kept {
            let action = StageCall::Awaited { position, has_members, wait }.encode();
            let request = Request { action, scope: scope_of(topic) };
            answers.push(self.recipient(cell, &topic.api).call(Call::unordered(request, deadline)));
        }
        while let Some(part) = answers.next().await {
            if part.is_ok_and(|reached| reached.has_arrived) {
                return true;
            }
        }
        false
    }

    /// Never returns.
    pub async fn run(self: Arc<AllCells>) {
        join(self.keep_time(), self.inherit_marks()).await;
    }

    async fn keep_time(&self) {
        loop {
            let recipients = self.review_recipients();
            let now = Instant::now();
            recipients.iter().for_each(|recipient| recipient.handle_timeout(now));
            let linked = self.cells.linked();
            let absent = recipients.iter().filter(|own| own.is_absent()).map(|own| own.cell);
            self.cells.set_absent(absent.filter(|cell| linked.contains(cell)));
            let pause = if recipients.is_empty() { REVIEW_INTERVAL } else { TICK };
            drop(recipients);
            tokio::time::sleep(pause).await;
        }
    }

    /// Adds those that the settings ask for, and removes others once they have nothing left to do. Returns all.
    fn review_recipients(&self) -> Vec<Arc<Recipient>> {
        let mut wanted = BTreeSet::new();
        for cell in self.cells.linked() {
            let stages = self.stages.load();
            let spanning = stages.all().filter(|stage| stage.topics.spans_cells);
            wanted.extend(spanning.map(|stage| (cell, stage.identity.api_id.clone())));
        }
        for (cell, api) in &wanted {
            self.recipient(*cell, api);
        }
        let mut recipients = self.recipients.lock();
        recipients.retain(|key @ (cell, api), recipient| {
            // A call in progress may still add a gap.
            let is_used = Arc::strong_count(recipient) > 1;
            let stays = wanted.contains(key) || is_used || recipient.has_gaps();
            if !stays {
                self.cells.close_link_of_api(*cell, api);
            }
            stays
        });
        recipients.values().cloned().collect()
    }

    async fn inherit_marks(&self) {
        loop {
            tokio::time::sleep(REVIEW_INTERVAL).await;
            let Some(run) = self.consensus.lease().held() else { continue };
            for mark in self.consensus.replica().read(|directory| inherited(directory, run)) {
                let cleared = self.recipient(mark.cell, &mark.api).inherit(run, mark);
                self.consensus.registrar().committed(run, cleared).await;
            }
        }
    }

    fn recipients_of(&self, api: &Arc<str>) -> Vec<Arc<Recipient>> {
        self.cells.linked().into_iter().map(|cell| self.recipient(cell, api)).collect()
    }

    fn recipient(&self, cell: CellId, api: &Arc<str>) -> Arc<Recipient> {
        let new = || Recipient::new(cell, api, &self.cells, &self.consensus);
        self.recipients.lock().entry((cell, api.clone())).or_insert_with(new).clone()
    }

    fn call_of(&self, request: &AudienceRequest, deadline: Instant, span: &TraceSpan) -> Call {
        let topic = &request.topic;
        let post = request.command.post();
        let is_kept = post.is_some_and(|post| !post.body.is_transient())
            && self.delivery.rules.of(topic).is_some();
        let call = Call {
            request: Request {
                action: stage_wire::encode_command(request, span),
                scope: scope_of(topic),
            },
            order_key: topic.id().0,
            need: Need::of(&request.command),
            history: is_kept.then(|| topic.clone()),
            deadline,
            answer_at: deadline,
        };
        // A publish to a history ignores `wait_max`.
        let Some(wait_max) = post.and_then(|post| post.wait_max).filter(|_| !is_kept) else {
            return call;
        };
        Call { need: Need::None, answer_at: deadline.min(Instant::now() + wait_max), ..call }
    }
}

impl Forwarder for AllCells {
    fn room(&self, api: &str) -> Room {
        self.cells.room(api)
    }

    fn forward(
        &self,
        request: &mut AudienceRequest,
        deadline: Instant,
        respond: AudienceResponder,
    ) -> AudienceResponder {
        let recipients = self.recipients_of(&request.topic.api);
        if recipients.is_empty() {
            return respond;
        }
        let post = request.command.post();
        let parent = post.and_then(|post| post.trace.as_deref().copied());
        let mut span = TraceSpan::child(SpanKind::Client, "forward", parent);
        let call = self.call_of(request, deadline, &span);
        let need = call.need;
        let parts = send(&recipients, &call);
        let publish = post.filter(|post| !post.body.is_transient()).map(|post| Publish {
            topic: request.topic.clone(),
            repeatable: post.idempotency_key.map(|key| Repeatable {
                call,
                key,
                bytes: post.body.bytes(),
            }),
            repetitions: self.repetitions.clone(),
        });
        let delivery = self.delivery.clone();
        let registrar = self.consensus.registrar().clone();
        let (sender, own) = oneshot::channel();
        batch::spawn(async move {
            let (own, parts) = join(own, parts).await;
            let mut own: Total = own.unwrap_or(Err(DeliverError::Unknown));
            if let Some(publish) = publish.filter(|publish| publish.may_be_kept(&delivery, &own))
                && !are_committed(&registrar, publish.mark_gaps(&recipients, &parts), deadline)
                    .await
            {
                own = Err(DeliverError::Unknown);
            }
            let total = need.total(own, parts);
            trace::end(&mut span, &total);
            drop(span);
            respond(total);
        });
        Box::new(|own| drop(sender.send(own)))
    }
}

impl Publish {
    fn may_be_kept(&self, delivery: &Delivery, own: &Total) -> bool {
        match own {
            Ok(reached) => reached.position.is_some(),
            Err(DeliverError::Unknown) => delivery.rules.of(&self.topic).is_some(),
            Err(_) => false,
        }
    }

    /// None if that is impossible. A failure leaves a gap, too, unless this node repeats the publish.
    fn mark_gaps(
        &self,
        recipients: &[Arc<Recipient>],
        parts: &[(CellId, Part)],
    ) -> Option<Vec<Marked>> {
        let marks = recipients.iter().zip(parts).filter_map(|(recipient, (_, part))| match part {
            // The readers of a history that has ended are owed nothing.
            Ok(_) | Err(Missing::Failed(ENDED)) => None,
            Err(Missing::Failed(_)) if self.repeat_at(recipient) => None,
            Err(Missing::Skipped(Some(marked))) => Some(Some(*marked)),
            Err(_) => Some(recipient.on_missed(&self.topic)),
        });
        marks.collect()
    }

    fn repeat_at(&self, recipient: &Arc<Recipient>) -> bool {
        let begin = |publish| self.repetitions.begin(recipient, &self.topic, publish);
        self.repeatable.as_ref().is_some_and(begin)
    }
}

async fn are_committed(
    registrar: &Registrar,
    marks: Option<Vec<Marked>>,
    deadline: Instant,
) -> bool {
    let Some(marks) = marks else { return false };
    let commits = marks.iter().map(|mark| registrar.committed(mark.run, Some(mark.change)));
    let committed = timeout_at(deadline.into(), join_all(Vec::from_iter(commits))).await;
    committed.is_ok_and(|committed| !committed.contains(&false))
}

/// Sends a call at once. The parts have the order of the recipients.
fn send(
    recipients: &[Arc<Recipient>],
    call: &Call,
) -> impl Future<Output = Vec<(CellId, Part)>> + Send + use<> {
    let mut parts = Vec::new();
    for recipient in recipients {
        let cell = recipient.cell;
        parts.push(recipient.call(call.clone()).map(move |part| (cell, part)));
    }
    join_all(parts)
}

/// The marks of ended runs go to the current run with the lowest number.
fn inherited(directory: &Directory, run: NodeRun) -> Vec<GapMark> {
    let is_heir = directory.current_runs().next().is_some_and(|(first, _)| first == run);
    directory.gap_marks().filter(|mark| is_heir && directory.is_over(mark.run)).cloned().collect()
}
