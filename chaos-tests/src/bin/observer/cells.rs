//! Clients, senders and a backend that check every post, while cell 1 replaces cell 0.
//!
//! The API `dev` of both cells must send its events to `http://OBSERVER:8000/events`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use posthorn_chaos::cells::observed::Observed;
use posthorn_chaos::history::History;
use posthorn_chaos::load::{Load, Plan, Sender, channel};
use posthorn_chaos::oracle::{self, Change, End, Shutdown};
use posthorn_chaos::recorder::Recorder;
use tokio::sync::Mutex;
use tokio::task::block_in_place;

use crate::{conclude, listeners, resolve, variable};

const CELLS: usize = 2;
const CLIENTS: usize = 100;
const POST_INTERVAL: Duration = Duration::from_millis(20);

struct Observer {
    history: Arc<History>,
    load: Mutex<Load>,
    plan: Plan,
    /// When all clients were connected for the first time. Before that, the Service may not lead to this backend yet, so a
    /// `$connect` can fail.
    began_at: OnceLock<u64>,
    /// When the clients were told to leave.
    ended_at: OnceLock<u64>,
}

pub async fn start() -> Router {
    let history = Arc::new(History::default());
    let backend = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 8000));
    let recorder = Arc::new(Recorder::start(backend, history.clone()).await);
    let plan = Plan {
        clients_per_node: CLIENTS,
        post_interval: POST_INTERVAL,
        stay: None,
        token: Some(variable("TOKEN").leak()),
    };
    let load = Load::without_senders(vec![listeners().await], history.clone(), recorder, &plan);
    let observer = Observer {
        history,
        load: Mutex::new(load),
        plan,
        began_at: OnceLock::new(),
        ended_at: OnceLock::new(),
    };
    Router::new()
        .route("/connected", get(connected))
        .route("/send/{number}/{api}", get(send))
        .route("/figures", get(figures))
        .route("/end", get(end))
        .route("/report/{nodes}", get(report))
        .with_state(Arc::new(observer))
}

/// Returns 200 once every client is connected.
async fn connected(State(observer): State<Arc<Observer>>) -> (StatusCode, String) {
    let clients = observer.load.lock().await.sitting().len();
    if clients == CLIENTS {
        observer.began_at.get_or_init(|| observer.history.now());
    }
    let status = if clients == CLIENTS { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, format!("{clients} of {CLIENTS} clients are connected\n"))
}

/// Begins to post to the clients of both cells through a Service. The figures name it by its number: 0 or 1.
async fn send(State(observer): State<Arc<Observer>>, Path((node, api)): Path<(usize, String)>) {
    let api = channel(resolve(&api).await);
    let mut load = observer.load.lock().await;
    for cell in 0..CELLS {
        load.add_sender(Sender { node, api: api.clone(), cell: Some(cell) }, &observer.plan);
    }
}

/// Lines `NAME NUMBER` for each cell: its connections so far, those without a `$disconnect`, and its posts through each Service.
async fn figures(State(observer): State<Arc<Observer>>) -> String {
    let observed = Observed::of(&observer.history.records());
    let mut lines = Vec::new();
    for cell in 0..CELLS {
        let open = observed.connections_of(cell).filter(|one| !one.is_disconnected).count();
        lines.push(format!("connections_{cell} {}\n", observed.connections_of(cell).count()));
        lines.push(format!("open_{cell} {open}\n"));
        for node in 0..CELLS {
            lines.push(format!("accepted_{node}_{cell} {}\n", observed.accepted(node, cell, 0)));
        }
    }
    lines.concat()
}

/// Ends the senders, and then the clients.
async fn end(State(observer): State<Arc<Observer>>) {
    observer.ended_at.get_or_init(|| observer.history.now());
    observer.load.lock().await.end().await;
}

/// Reports on the whole time, in which this many nodes were shut down. The backend must have got
/// the last `$disconnect`.
async fn report(State(observer): State<Arc<Observer>>, Path(nodes): Path<usize>) -> String {
    let records = observer.history.records();
    let began_at = observer.began_at.get().copied().unwrap_or_default();
    let ended_at = observer.ended_at.get().copied().unwrap_or(u64::MAX);
    let change = Change { shutdown: Shutdown::Planned, nodes, time: began_at..ended_at };
    let verdict = block_in_place(|| change.check(&records));
    let violations = block_in_place(|| oracle::check(&records, End::InPeace));
    let mut faults: Vec<_> = violations.iter().map(ToString::to_string).collect();
    let early = Observed::of(&records).gone_too_early();
    faults.extend(early.iter().map(|post| format!("gone too early: {post:?}")));
    conclude(&verdict, &faults, &observer.history.failed_calls(began_at))
}
