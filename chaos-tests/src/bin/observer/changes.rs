//! Clients, a sender and a backend that check every message, while nodes are shut down or killed.
//!
//! The cluster's API `dev` must send its events to `http://OBSERVER:8000/events`. Its API `hub` needs no routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use parking_lot::Mutex;
use posthorn_chaos::history::{Event, History, Kind, Outcome, Record};
use posthorn_chaos::load::{Load, Plan};
use posthorn_chaos::members::{self, Members};
use posthorn_chaos::oracle::{self, End};
use posthorn_chaos::recorder::Recorder;
use serde::Deserialize;
use tokio::task::block_in_place;

use crate::{DELIVERY_MAX, listeners, variable};

const CLIENTS: usize = 100;
/// Clients that return to their connections.
const MEMBERS: usize = 20;
const POST_INTERVAL: Duration = Duration::from_millis(5);

struct Observer {
    history: Arc<History>,
    load: Mutex<Load>,
    members: Members,
    /// The end of the last report.
    reported_until: Mutex<u64>,
}

#[derive(Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Change {
    /// A planned shutdown: no accepted message may be lost, and no handshake rejected.
    Planned,
    /// A node was killed. Messages that it had accepted may be lost with its connections.
    Sudden,
}

pub async fn start() -> Router {
    let token: &'static str = variable("TOKEN").leak();
    let listeners = listeners().await;
    let history = Arc::new(History::default());
    let backend = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 8000));
    let recorder = Arc::new(Recorder::start(backend, history.clone()).await);
    let plan = Plan {
        clients_per_node: CLIENTS,
        post_interval: POST_INTERVAL,
        stay: None,
        token: Some(token),
    };
    let load = Mutex::new(Load::start(vec![listeners], history.clone(), recorder, &plan));
    let hub = members::Plan::new(listeners, token, &variable("HUB_KEY"));
    let members = Members::start(members::Plan { has_crashes: true, ..hub }, MEMBERS);
    let observer = Observer { history, load, members, reported_until: Mutex::new(0) };
    Router::new()
        .route("/connected", get(connected))
        .route("/report/{change}/{ended}", get(report))
        .with_state(Arc::new(observer))
}

/// Returns 200 once every client is connected, and a second node has a copy of each connection that can have one.
async fn connected(State(observer): State<Arc<Observer>>) -> (StatusCode, String) {
    let clients = observer.load.lock().sitting().len();
    let are_safe = observer.members.are_safe().await;
    let is_ready = clients == CLIENTS && are_safe;
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let copies = if are_safe { "have" } else { "do not have" };
    (status, format!("{clients} of {CLIENTS} clients are connected; all members {copies} copies\n"))
}

/// Reports what happened since the last report, while `ended` nodes were shut down. Returns 500 if that is
/// more than this kind of change allows.
async fn report(
    State(observer): State<Arc<Observer>>,
    Path((change, ended)): Path<(Change, usize)>,
) -> (StatusCode, String) {
    let records = observer.history.records();
    let until = observer.history.now().saturating_sub(DELIVERY_MAX.as_micros() as u64);
    let since = std::mem::replace(&mut *observer.reported_until.lock(), until);
    let is_planned = change == Change::Planned;
    // A long history takes seconds. If that blocked the runtime, the clients would give up their silent sockets.
    let seen = block_in_place(|| Seen::of(&records, since..until));
    let violations = block_in_place(|| oracle::check(&records, End::Midway));
    let mut faults: Vec<_> = violations.iter().map(ToString::to_string).collect();
    faults.extend(observer.load.lock().take_panics());
    if is_planned && seen.lost > 0 {
        faults.push(format!("{} accepted messages were lost", seen.lost));
    }
    if is_planned && seen.refused > 0 {
        faults.push(format!("{} handshakes were answered with 503", seen.refused));
    }
    if seen.closed_by.len() > ended {
        let runs = &seen.closed_by;
        faults.push(format!("{} runs closed clients, not {}: {runs:?}", runs.len(), ended));
    }
    let members = observer.members.report(DELIVERY_MAX);
    let members::Report { accepted: published, missing, disordered, ended, .. } = members;
    if published == 0 || missing + disordered + ended > 0 {
        faults.push("clients that return to their connections noticed the change".to_owned());
    }
    let Seen { accepted, lost, refused, closed_by } = seen;
    let closed: usize = closed_by.values().sum();
    let figures = format!(
        "{accepted} messages accepted, {lost} lost; {closed} clients closed; {refused} handshakes refused\n\
         {published} messages to {MEMBERS} clients that return: {missing} missing, {disordered} repeated or late; \
         {ended} connections ended\n"
    );
    match faults.is_empty() {
        true => (StatusCode::OK, figures),
        false => (StatusCode::INTERNAL_SERVER_ERROR, figures + &faults.join("\n") + "\n"),
    }
}

/// Results that clients and the sender observed during a change.
#[derive(Default)]
struct Seen {
    accepted: usize,
    /// Messages accepted, but never received.
    lost: usize,
    /// Handshakes answered with 503.
    refused: usize,
    /// How many clients each run of a node closed.
    closed_by: BTreeMap<String, usize>,
}

impl Seen {
    fn of(records: &[Record], time: std::ops::Range<u64>) -> Seen {
        let (mut received, mut run_of, mut connection_of) =
            (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
        for Record { event, .. } in records {
            match event {
                Event::Received { sender, sequence, .. } => {
                    received.insert((*sender, *sequence));
                }
                Event::Called { kind: Kind::Connect, connection, run, .. } => {
                    run_of.insert(connection, run);
                }
                Event::Opened { client, connection } => {
                    connection_of.insert(*client, connection);
                }
                _ => (),
            }
        }
        let mut seen = Seen::default();
        for Record { event, .. } in records.iter().filter(|record| time.contains(&record.at)) {
            match event {
                Event::PostEnd { sender, sequence, outcome: Outcome::Ok } => {
                    seen.accepted += 1;
                    seen.lost += usize::from(!received.contains(&(*sender, *sequence)));
                }
                Event::OpenFailed { status: Some(503), .. } => seen.refused += 1,
                Event::Closed { client, .. } => {
                    let run = connection_of.get(client).and_then(|id| run_of.get(id));
                    let run = run.map_or("unknown", |run| run.as_str());
                    *seen.closed_by.entry(run.to_owned()).or_default() += 1;
                }
                _ => (),
            }
        }
        seen
    }
}
