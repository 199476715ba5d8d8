//! Measures single calls that reach one client each, beside Centrifugo, and the processor time of idle servers.
//!
//! Each client is the only member of a group. With three nodes, the calls go to one node and reach the clients of another.
//! Neither of the two is Raft's leader.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use posthorn_proto::v1::PostToConnectionRequest;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::deployment::{Deployment, Group, Server};
use super::http::Http;
use super::posthorn::{self, PLAIN_STAGE, TOKEN};
use super::readers::{Readers, payload};
use super::{Comparison, Rows, Samples};
use crate::LoadError;
use crate::report::{Figure, count};
use crate::usage::cpu_time;

const CLIENTS: usize = 3000;
/// Handshakes at once.
const CONCURRENT: usize = 64;
const WARM_UP: Duration = Duration::from_millis(500);
/// Both servers ping each client once in this time.
const IDLE_MEASURED: Duration = Duration::from_secs(25);

/// A deployment with its clients. The client with the number `n` is at the node `n % nodes`.
struct Subject {
    deployment: Deployment,
    /// The clients' connection IDs at Posthorn.
    ids: Vec<String>,
    readers: Readers,
}

#[derive(Clone, Copy)]
struct Load {
    what: &'static str,
    callers: usize,
    /// The shortest time between the starts of two calls of a caller.
    interval: Option<Duration>,
}

const ALONE: Load = Load { what: "one at a time", callers: 1, interval: None };
const TOGETHER: Load = Load { what: "32 at once", callers: 32, interval: None };
const SLOW: Load = Load { what: "slowly", callers: 1, interval: Some(Duration::from_millis(20)) };

#[derive(Clone, Copy, PartialEq, Eq)]
enum Call {
    Publish,
    HubPublish,
    HttpPost,
    GrpcPost,
}

/// One row of the result.
struct Row {
    subject: usize,
    call: Call,
    load: Load,
    rates: Samples,
    /// Microseconds of all server processes for each call.
    costs: Samples,
    /// Per cent of a core.
    leader_usage: Samples,
}

/// One caller, with a request for each client that it reaches.
enum Caller {
    Http(Http, Arc<[Bytes]>),
    Grpc(ConnectionServiceClient<Channel>, Arc<[PostToConnectionRequest]>),
}

pub async fn run(comparison: &Comparison, figures: &mut Vec<Figure>) -> Result<(), LoadError> {
    let mut subjects = start(comparison).await?;
    if comparison.has(Rows::Publishes) {
        let calls = [Call::Publish, Call::HubPublish];
        let rows = measure(comparison, &mut subjects, &calls, [ALONE, TOGETHER]).await?;
        figures.extend(rows.iter().map(|row| row.rate(&subjects)));
    }
    if comparison.has(Rows::Posts) {
        let calls = [Call::GrpcPost, Call::HttpPost];
        let rows = measure(comparison, &mut subjects, &calls, [ALONE, TOGETHER]).await?;
        figures.extend(rows.iter().map(|row| row.rate(&subjects)));
    }
    if comparison.has(Rows::Idle) && !subjects.is_empty() {
        figures.extend(measure_idle(comparison, &subjects).await);
    }
    if comparison.has(Rows::Leader) {
        subjects.retain(|subject| subject.deployment.nodes > 1);
        let rows =
            measure(comparison, &mut subjects, &[Call::HubPublish], [SLOW, TOGETHER]).await?;
        figures.extend(rows.iter().map(|row| row.leader(&subjects)));
    }
    Ok(())
}

/// Starts the deployments that the selected rows need.
async fn start(comparison: &Comparison) -> io::Result<Vec<Subject>> {
    let needs_all = comparison.has(Rows::Publishes) || comparison.has(Rows::Idle);
    let mut subjects = Vec::new();
    for nodes in [3, 1] {
        let mut deployments = Vec::new();
        if needs_all || comparison.has(Rows::Posts) || (nodes > 1 && comparison.has(Rows::Leader)) {
            deployments = Deployment::posthorns(comparison, nodes, PLAIN_STAGE).await?;
        }
        if needs_all {
            deployments.push(Deployment::centrifugo(nodes).await?);
        }
        for deployment in deployments {
            subjects.push(Subject::connect(deployment).await?);
        }
    }
    Ok(subjects)
}

async fn measure(
    comparison: &Comparison,
    subjects: &mut [Subject],
    calls: &[Call],
    loads: [Load; 2],
) -> Result<Vec<Row>, LoadError> {
    let mut rows = Vec::new();
    for load in loads {
        for (place, subject) in subjects.iter_mut().enumerate() {
            for call in calls {
                if subject.offers(*call).await? {
                    subject.measure(&mut Row::new(place, *call, load), WARM_UP).await?;
                    rows.push(Row::new(place, *call, load));
                }
            }
        }
    }
    for _ in 0..comparison.rounds {
        for row in &mut rows {
            subjects[row.subject].measure(row, comparison.measured()).await?;
        }
    }
    Ok(rows)
}

/// Measures all deployments during the same time.
async fn measure_idle(comparison: &Comparison, subjects: &[Subject]) -> Vec<Figure> {
    let used = || subjects.iter().map(|subject| subject.deployment.cpu_time()).collect::<Vec<_>>();
    let mut usages = vec![Samples::default(); subjects.len()];
    for _ in 0..comparison.rounds {
        let (before, began) = (used(), Instant::now());
        tokio::time::sleep(IDLE_MEASURED).await;
        for ((after, before), usage) in used().into_iter().zip(before).zip(&mut usages) {
            usage.add(100.0 * (after - before).div_duration_f64(began.elapsed()));
        }
    }
    let figure = |(subject, usage): (&Subject, Samples)| Figure {
        what: format!("{}: idle", subject.deployment.name),
        value: format!("{:.2} % of a core", usage.median()),
        limit: usage.range(2),
    };
    subjects.iter().zip(usages).map(figure).collect()
}

impl Subject {
    async fn connect(deployment: Deployment) -> io::Result<Subject> {
        let join = async |number| {
            let node = number % deployment.nodes;
            let (mut client, frames) = deployment.join(node, Group::Plain(number), None).await?;
            let id = match deployment.server {
                Server::Posthorn(_) => client.id().await?,
                Server::Centrifugo(_) => String::new(),
            };
            Ok::<_, io::Error>((id, (client, frames)))
        };
        let (mut ids, mut readers) = (Vec::new(), Readers::default());
        let mut joined = stream::iter(0..CLIENTS).map(join).buffered(CONCURRENT);
        while let Some((id, reader)) = joined.try_next().await? {
            ids.push(id);
            readers.add(reader, None);
        }
        drop(joined);
        Ok(Subject { deployment, ids, readers })
    }

    async fn offers(&self, call: Call) -> io::Result<bool> {
        match self.deployment.server {
            // Earlier releases have no `@groups`.
            Server::Posthorn(_) if call == Call::Publish => {
                let mut http = Http::connect(self.deployment.api(0)).await?;
                let request = posthorn::publish(Group::Plain(CLIENTS), &payload(0));
                let is_offered = http.call(&request).await.is_ok();
                if !is_offered {
                    eprintln!("{} rejects calls of @groups", self.deployment.name);
                }
                Ok(is_offered)
            }
            Server::Posthorn(_) => Ok(true),
            Server::Centrifugo(_) => Ok(call == Call::Publish),
        }
    }

    /// Adds a round to the row. It ends when the clients have all messages.
    async fn measure(&mut self, row: &mut Row, measured: Duration) -> Result<(), LoadError> {
        let leader = self.deployment.leader().await;
        let after_leader =
            |step| (leader.map_or(0, |(node, _)| node) + step) % self.deployment.nodes;
        let api = self.deployment.api(after_leader(1));
        let callers = self.callers(row, api, after_leader(2)).await?;
        let leader_time = || leader.map_or(Duration::ZERO, |(_, process)| cpu_time(process));
        let received = self.readers.received();
        let (before, leader_before, began) =
            (self.deployment.cpu_time(), leader_time(), Instant::now());
        let mut tasks = JoinSet::new();
        for (place, caller) in callers.into_iter().enumerate() {
            tasks.spawn(caller.run(place, row.load, began + measured));
        }
        let calls = tasks.join_all().await.into_iter().sum::<Result<u64, _>>()?;
        self.readers.reach(received + calls).await?;
        let (used, elapsed) = (self.deployment.cpu_time() - before, began.elapsed());
        row.leader_usage.add(100.0 * (leader_time() - leader_before).div_duration_f64(elapsed));
        row.rates.add(calls as f64 / elapsed.as_secs_f64());
        row.costs.add(used.as_secs_f64() * 1e6 / calls as f64);
        if self.deployment.leader().await != leader {
            eprintln!("{}: the leader changed during a round", self.deployment.name);
        }
        Ok(())
    }

    async fn callers(&self, row: &Row, api: SocketAddr, owner: usize) -> io::Result<Vec<Caller>> {
        let (clients, text) = ((owner..CLIENTS).step_by(self.deployment.nodes), payload(0));
        let publish = self.deployment.publish();
        let requests: Arc<[Bytes]> = match row.call {
            Call::Publish => clients.map(|number| publish(Group::Plain(number), &text)).collect(),
            Call::HubPublish => {
                clients.map(|number| posthorn::hub_publish(Group::Plain(number), &text)).collect()
            }
            Call::HttpPost => {
                clients.map(|number| posthorn::post(&self.ids[number], &text)).collect()
            }
            Call::GrpcPost => {
                let posts: Arc<[_]> =
                    clients.map(|number| posthorn_chaos::post(&self.ids[number], &text)).collect();
                let grpc = ConnectionServiceClient::connect(format!("http://{api}")).await;
                let grpc = grpc.map_err(io::Error::other)?;
                let caller = |_| Caller::Grpc(grpc.clone(), posts.clone());
                return Ok((0..row.load.callers).map(caller).collect());
            }
        };
        let mut callers = Vec::new();
        for _ in 0..row.load.callers {
            callers.push(Caller::Http(Http::connect(api).await?, requests.clone()));
        }
        Ok(callers)
    }
}

impl Caller {
    /// Returns the number of calls.
    async fn run(mut self, place: usize, load: Load, until: Instant) -> Result<u64, LoadError> {
        let (mut calls, mut pace) = (0, load.interval.map(tokio::time::interval));
        while Instant::now() < until {
            if let Some(pace) = &mut pace {
                pace.tick().await;
            }
            let turn = place + calls * load.callers;
            match &mut self {
                Caller::Http(http, requests) => {
                    http.call(&requests[turn % requests.len()]).await?;
                }
                Caller::Grpc(grpc, posts) => {
                    let post = posthorn_chaos::authorized(TOKEN, posts[turn % posts.len()].clone());
                    grpc.post_to_connection(post).await?;
                }
            }
            calls += 1;
        }
        Ok(calls as u64)
    }
}

impl Row {
    fn new(subject: usize, call: Call, load: Load) -> Row {
        let (rates, costs, leader_usage) = Default::default();
        Row { subject, call, load, rates, costs, leader_usage }
    }

    fn rate(&self, subjects: &[Subject]) -> Figure {
        let Row { subject, call, load, rates, costs, .. } = self;
        let call = match call {
            Call::Publish => "HTTP publish",
            Call::HubPublish => "HTTP publish to a hub",
            Call::HttpPost => "HTTP post",
            Call::GrpcPost => "gRPC post",
        };
        Figure {
            what: format!("{}: {call}, {}", subjects[*subject].deployment.name, load.what),
            value: format!("{} /s, {:.0} µs", count(rates.median() as u64), costs.median()),
            limit: format!("{} /s; {} µs", rates.range(0), costs.range(0)),
        }
    }

    fn leader(&self, subjects: &[Subject]) -> Figure {
        let (name, rate) = (&subjects[self.subject].deployment.name, self.rates.median());
        Figure {
            what: format!("{name}: the leader, at {} publishes /s", count(rate as u64)),
            value: format!("{:.2} % of a core", self.leader_usage.median()),
            limit: self.leader_usage.range(2),
        }
    }
}
