//! Clients, a sender and a backend that check every message, while nodes are shut down or killed.
//!
//! The cluster's API `dev` must send its events to `http://OBSERVER:8000/events`. Its API `hub` needs no routes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use parking_lot::Mutex;
use posthorn_chaos::history::History;
use posthorn_chaos::load::{Load, Plan};
use posthorn_chaos::members::{self, Members};
use posthorn_chaos::oracle::{self, Change, End, Shutdown, Verdict};
use posthorn_chaos::recorder::Recorder;
use tokio::task::block_in_place;

use crate::{DELIVERY_MAX, conclude, listeners, variable};

const CLIENTS: usize = 100;
/// Clients that return to their connections.
const MEMBERS: usize = 20;
const POST_INTERVAL: Duration = Duration::from_millis(5);
/// How long a report waits for late messages and `$disconnect` calls.
const COMPLETION_MAX: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct Observer {
    history: Arc<History>,
    load: Mutex<Load>,
    members: Members,
    /// The end of the last report. The first one begins when all clients are connected: before
    /// that, the Service may not lead to this backend yet.
    reported_until: Mutex<Option<u64>>,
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
    let observer = Observer { history, load, members, reported_until: Mutex::default() };
    Router::new()
        .route("/connected", get(connected))
        .route("/report/{shutdown}/{nodes}", get(report))
        .with_state(Arc::new(observer))
}

/// Returns 200 once every client is connected, and a second node has a copy of each connection that can have one.
async fn connected(State(observer): State<Arc<Observer>>) -> (StatusCode, String) {
    let clients = observer.load.lock().sitting().len();
    let are_safe = observer.members.are_safe().await;
    let is_ready = clients == CLIENTS && are_safe;
    if is_ready {
        observer.reported_until.lock().get_or_insert(observer.history.now());
    }
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let copies = if are_safe { "have" } else { "do not have" };
    (status, format!("{clients} of {CLIENTS} clients are connected; all members {copies} copies\n"))
}

/// Reports what happened since the last report, while this many nodes were stopped.
async fn report(
    State(observer): State<Arc<Observer>>,
    Path((shutdown, nodes)): Path<(Shutdown, usize)>,
) -> String {
    let history = &observer.history;
    let until = history.now();
    let since = observer.reported_until.lock().replace(until).unwrap_or_default();
    let verdict = await_verdict(history, &Change { shutdown, nodes, time: since..until }).await;
    let violations = block_in_place(|| oracle::check(&history.records(), End::Midway));
    let mut faults: Vec<_> = violations.iter().map(ToString::to_string).collect();
    faults.extend(observer.load.lock().take_panics());
    let members = observer.members.report(DELIVERY_MAX);
    let members::Report { accepted: published, missing, disordered, ended, .. } = members;
    if published == 0 || missing + disordered + ended > 0 {
        faults.push("clients that return to their connections noticed the change".to_owned());
    }
    let figures = format!(
        "{published} messages to {MEMBERS} clients that return: {missing} missing, {disordered} repeated or late; \
         {ended} connections ended\n"
    );
    figures + &conclude(&verdict, &faults, &history.failed_calls(since))
}

/// Waits for what was in progress at the end of the change.
async fn await_verdict(history: &History, change: &Change) -> Verdict {
    let began = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // A long history takes seconds. If that blocked the runtime, the clients would give up
        // their silent sockets.
        let verdict = block_in_place(|| change.check(&history.records()));
        if verdict.has_passed() || began.elapsed() > COMPLETION_MAX {
            return verdict;
        }
    }
}
