//! Counts the outcome of each handshake, message, post and end of a connection in a *stage* (an
//! instance of an API, such as `chat/prod`). `posthorn_api_gateway::outcome` decides them.
//!
//! Each outcome is counted twice: as an event, and for its client. A client counts at most once a
//! minute, so that alerts can tell an outage from one client that floods the stage. `sources` tells
//! clients apart, and `clients` remembers those that were counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use metrics::Counter;
use posthorn_api_gateway::outcome::Outcome;
use posthorn_api_gateway::outcome::end::ConnectionEnd;
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_api_gateway::outcome::message::MessageEnd;
use posthorn_types::close::CloseCause;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::ConnectionId;

use crate::metrics::clients::{ClientCounters, Newcomer};
use crate::metrics::close_causes::Closed;
use crate::metrics::interval_counts::{ByOutcome, SharedCounts};
use crate::metrics::sources::{ClientId, OpenSources};
use crate::registry::metric_registry::{Registry, Values};
use crate::registry::striped_counter::StripedCounter;

const OUTCOMES: &str = "posthorn_api_outcomes_total";
const UNSERVED_CLIENTS: &str = "posthorn_api_unserved_clients_total";

/// The counters of one stage's outcomes. Clones share them.
#[derive(Clone)]
pub struct OutcomeCounters(Arc<StageOutcomes>);

struct StageOutcomes {
    handshakes: ByOutcome<Counter>,
    messages: FrequentOutcomes,
    posts: FrequentOutcomes,
    ends: ByOutcome<Counter>,
    /// Counts the clients of handshakes and messages, and knows who was counted in this minute.
    clients: ClientCounters,
    message_clients: ByOutcome<Counter>,
    post_clients: ByOutcome<Counter>,
    end_clients: ByOutcome<Counter>,
    sources: Arc<OpenSources>,
    counts: Arc<SharedCounts>,
}

/// The connection that a post is for.
#[derive(Clone, Copy)]
pub enum PostRecipient<'a> {
    Known(&'a ConnectionInfo),
    /// The connection's ID, if the post names a valid one. All posts without an ID count as one
    /// client.
    Unknown(Option<ConnectionId>),
}

/// The counters for a kind of event that many threads count all the time.
pub(crate) struct FrequentOutcomes {
    served: StripedCounter,
    clients_choice: Counter,
    failed: Counter,
}

/// Describes the series. `stage_labels` are the labels that identify a stage.
pub(crate) fn describe(registry: &mut Registry, stage_labels: &[(&'static str, Values)]) {
    let labels = |kinds: &[&'static str], outcomes: &[&'static str]| {
        let mut labels = stage_labels.to_vec();
        labels.push(("kind", Values::Closed(kinds.to_vec())));
        labels.push(("outcome", Values::Closed(outcomes.to_vec())));
        labels
    };
    registry.describe_counters(
        OUTCOMES,
        labels(&["handshake", "message", "post", "end"], &["served", "client", "failed"]),
        "The outcome of each new client's handshake, message, post and end of a connection. \
         `client`: the client has left, or got a rejection that is normal in small numbers. A post \
         counts at the node that the backend has called. `api` and `stage` are empty for a post \
         whose stage is unknown.",
    );
    registry.describe_counters(
        UNSERVED_CLIENTS,
        labels(&["message", "post", "end"], &["client", "failed"]),
        "Clients whose messages or posts were not served, or whose connections have not ended \
         normally. A node counts a client at most once a minute for each outcome. A client is an \
         address and a `User-Agent`. If these have most of the stage's connections, it is a connection.",
    );
}

impl OutcomeCounters {
    /// Creates the series of a stage. `stage` has the API's ID and the stage's name.
    pub(crate) fn new(stage: [&str; 2], clients: ClientCounters) -> OutcomeCounters {
        let counts = SharedCounts::for_stage(stage);
        let mut posts = outcome_series(stage, "post");
        posts.served = counts.served_posts(posts.served);
        OutcomeCounters(Arc::new(StageOutcomes {
            handshakes: outcome_series(stage, "handshake"),
            messages: FrequentOutcomes::new(outcome_series(stage, "message")),
            posts: FrequentOutcomes::new(posts),
            ends: outcome_series(stage, "end"),
            clients,
            message_clients: unserved_client_series(stage, "message"),
            post_clients: unserved_client_series(stage, "post"),
            end_clients: unserved_client_series(stage, "end"),
            sources: OpenSources::for_stage(stage),
            counts,
        }))
    }

    /// Counts the handshake of a new client.
    pub fn on_handshake(&self, client: Newcomer<'_>, end: HandshakeEnd) {
        let StageOutcomes { handshakes, clients, counts, .. } = &*self.0;
        let outcome = end.outcome();
        handshakes.at(outcome).increment(1);
        if !end.is_intended() {
            clients.on_handshake(client, outcome.into());
        }
        if let HandshakeEnd::BackendRejected(_) = end {
            increment(&counts.backend_rejections);
        }
    }

    /// Notes a connection that has opened at this node, or has moved to it.
    pub fn on_opened(&self, info: &ConnectionInfo) {
        self.0.sources.on_opened(info);
    }

    /// Counts a message of the client with the connection `info`.
    pub fn on_message(&self, info: &ConnectionInfo, end: MessageEnd) {
        let StageOutcomes { messages, clients, message_clients, sources, counts, .. } = &*self.0;
        let outcome = end.outcome();
        messages.count(outcome);
        clients.on_message(info.connection, outcome.into());

        if outcome != Outcome::Served
            && clients.is_first_in_minute(("message", sources.client_of(info), outcome as u8))
        {
            message_clients.at(outcome).increment(1);
            increment(counts.message_clients.at(outcome));
        }
    }

    /// Counts a post.
    pub fn on_post(&self, recipient: PostRecipient<'_>, outcome: Outcome) {
        self.0.posts.count(outcome);
        // The counter of served posts adds to `counts` by itself, when it is exported.
        if outcome != Outcome::Served && self.0.count_unserved_post(recipient, outcome) {
            self.0.post_clients.at(outcome).increment(1);
        }
    }

    /// Shows an unserved post in the stage's health and charts, but not in its metrics. This is for
    /// a post that was counted for another stage, whose connections the caller must not learn of.
    pub fn on_post_elsewhere(&self, connection: Option<ConnectionId>, outcome: Outcome) {
        self.0.count_unserved_post(PostRecipient::Unknown(connection), outcome);
    }

    /// Counts the end of an open connection.
    pub fn on_end(&self, info: &ConnectionInfo, cause: &CloseCause, end: ConnectionEnd) {
        let StageOutcomes { ends, clients, end_clients, sources, counts, .. } = &*self.0;
        let outcome = end.outcome();
        ends.at(outcome).increment(1);
        increment(counts.ends.at(outcome));
        increment(&counts.ends_by_cause[Closed::from(cause) as usize]);

        if outcome != Outcome::Served
            && clients.is_first_in_minute(("end", sources.client_of(info), outcome as u8))
        {
            end_clients.at(outcome).increment(1);
            increment(counts.end_clients.at(outcome));
        }
        sources.on_closed(info);
    }
}

impl StageOutcomes {
    /// Adds a post to `counts`. Returns whether it is its client's first with this outcome in this
    /// minute.
    fn count_unserved_post(&self, recipient: PostRecipient<'_>, outcome: Outcome) -> bool {
        increment(self.counts.posts.at(outcome));

        let client = match recipient {
            PostRecipient::Known(info) => Some(self.sources.client_of(info)),
            PostRecipient::Unknown(connection) => connection.map(ClientId::Connection),
        };
        let is_first = self.clients.is_first_in_minute(("post", client, outcome as u8));
        if is_first {
            increment(self.counts.post_clients.at(outcome));
        }
        is_first
    }
}

impl FrequentOutcomes {
    /// Creates the series for posts whose stage is unknown.
    pub(crate) fn for_posts_without_stage() -> FrequentOutcomes {
        FrequentOutcomes::new(outcome_series(["", ""], "post"))
    }

    fn new(ByOutcome { served, clients_choice, failed }: ByOutcome<Counter>) -> FrequentOutcomes {
        FrequentOutcomes { served: StripedCounter::new(served), clients_choice, failed }
    }

    pub(crate) fn count(&self, outcome: Outcome) {
        match outcome {
            Outcome::Served => self.served.increment(1),
            Outcome::ClientsChoice => self.clients_choice.increment(1),
            Outcome::Failed => self.failed.increment(1),
        }
    }
}

fn outcome_series(stage: [&str; 2], kind: &'static str) -> ByOutcome<Counter> {
    ByOutcome {
        served: series(OUTCOMES, stage, kind, "served"),
        clients_choice: series(OUTCOMES, stage, kind, "client"),
        failed: series(OUTCOMES, stage, kind, "failed"),
    }
}

fn unserved_client_series(stage: [&str; 2], kind: &'static str) -> ByOutcome<Counter> {
    ByOutcome {
        served: Counter::noop(),
        clients_choice: series(UNSERVED_CLIENTS, stage, kind, "client"),
        failed: series(UNSERVED_CLIENTS, stage, kind, "failed"),
    }
}

fn series(
    name: &'static str,
    [api, stage]: [&str; 2],
    kind: &'static str,
    outcome: &'static str,
) -> Counter {
    metrics::counter!(
        name, "api" => api.to_owned(), "stage" => stage.to_owned(), "kind" => kind, "outcome" => outcome
    )
}

fn increment(count: &AtomicU32) {
    count.fetch_add(1, Ordering::Relaxed);
}
