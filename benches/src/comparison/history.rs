//! Measures histories with three nodes, beside Centrifugo with its histories in Redis.
//!
//! Every reader checks that it gets each message once and in order.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tokio::task::JoinSet;

use super::deployment::{Deployment, Group, Purpose, Setup};
use super::http::Http;
use super::readers::{Readers, payload};
use super::{Comparison, Rows, Samples};
use crate::LoadError;
use crate::groups::PAYLOAD_BYTES;
use crate::report::{Figure, count};
use crate::size::{self, Size};
use crate::usage::resident_bytes;

const NODES: u16 = 3;
const GROUPS: Size<usize> = Size { full: 1000, smoke: 10 };
const READERS: Size<usize> = Size { full: 10_000, smoke: 30 };
const MISSED: u64 = 50;
/// Handshakes at once.
const CONCURRENT: usize = 256;
/// Messages to each group before anything is measured.
const WARM_UP_MESSAGES: u64 = 10;
/// Time for servers to finish with closed connections, and for allocators to return memory.
const SETTLE_TIME: Size<Duration> = size::seconds(3);

/// One publisher for each group, spread over the nodes.
struct Publishers(Vec<Publisher>);

struct Publisher {
    http: Http,
    group: Group,
    /// The number of the next message.
    next: u64,
    /// The latest one.
    response: Bytes,
}

#[derive(Clone, Copy)]
enum Until {
    Time(Instant),
    /// Each group has had this many messages.
    Messages(u64),
}

pub async fn run(comparison: &Comparison, figures: &mut Vec<Figure>) -> Result<(), LoadError> {
    if comparison.has(Rows::Streams) {
        figures.extend(streams(comparison, &start(comparison).await?).await?);
    }
    if comparison.has(Rows::Resume) {
        figures.extend(resumes(comparison, &start(comparison).await?).await?);
    }
    if comparison.has(Rows::Memory) {
        for deployment in start(comparison).await? {
            figures.extend(
                memory(&deployment, size::pick(comparison.stored / GROUPS.get() as u64, 2)).await?,
            );
        }
    }
    Ok(())
}

async fn start(comparison: &Comparison) -> io::Result<Vec<Deployment>> {
    let setup = Setup { nodes: NODES, purpose: Purpose::Histories, credentials: None };
    Deployment::all(comparison, &setup).await
}

/// Each round has groups of its own.
fn groups_of(round: u8) -> Range<usize> {
    usize::from(round) * GROUPS.get()..(usize::from(round) + 1) * GROUPS.get()
}

async fn streams(comparison: &Comparison, deployments: &[Deployment]) -> io::Result<Vec<Figure>> {
    let mut rows = vec![(Samples::default(), Samples::default()); deployments.len()];
    for round in 0..comparison.rounds() {
        for (deployment, (costs, rates)) in deployments.iter().zip(&mut rows) {
            let groups = groups_of(round).map(Group::WithHistory);
            let mut readers =
                read(deployment, groups.clone().map(|group| (group, None)), 0).await?;
            let mut publishers = Publishers::connect(deployment, groups).await?;
            let warm_up = publishers.publish(deployment, Until::Messages(WARM_UP_MESSAGES)).await?;
            readers.reach(warm_up).await?;
            let (before, began) = (deployment.cpu_time(), Instant::now());
            let all =
                publishers.publish(deployment, Until::Time(began + comparison.measured())).await?;
            readers.reach(all).await?;
            let messages = (all - warm_up) as f64;
            costs.add((deployment.cpu_time() - before).as_secs_f64() * 1e6 / messages);
            rates.add(messages / began.elapsed().as_secs_f64());
            drop((readers, publishers));
            tokio::time::sleep(SETTLE_TIME.get()).await;
        }
    }
    let figure = |(deployment, (costs, rates)): (&Deployment, (Samples, Samples))| Figure {
        what: format!("{}: a message of {} streams", deployment.name, count(GROUPS.get() as u64)),
        value: format!("{:.0} µs", costs.median()),
        limit: format!("{}; {} /s", costs.range(0), count(rates.median() as u64)),
    };
    Ok(deployments.iter().zip(rows).map(figure).collect())
}

async fn resumes(comparison: &Comparison, deployments: &[Deployment]) -> io::Result<Vec<Figure>> {
    let mut rows = vec![(Samples::default(), Samples::default()); deployments.len()];
    for round in 0..comparison.rounds() {
        for (deployment, (times, costs)) in deployments.iter().zip(&mut rows) {
            let (elapsed, used) = resume(deployment, groups_of(round)).await?;
            times.add(elapsed.as_secs_f64());
            costs.add(used.as_secs_f64());
            tokio::time::sleep(SETTLE_TIME.get()).await;
        }
    }
    let readers = count(READERS.get() as u64);
    let figure = |(deployment, (times, costs)): (&Deployment, (Samples, Samples))| Figure {
        what: format!("{}: {readers} readers resume {MISSED} messages back", deployment.name),
        value: format!("{:.2} s", times.median()),
        limit: format!("{}; {:.2} s of processor time", times.range(2), costs.median()),
    };
    Ok(deployments.iter().zip(rows).map(figure).collect())
}

/// Returns the time from the first handshake until all readers have caught up, and the servers' processor time.
async fn resume(deployment: &Deployment, groups: Range<usize>) -> io::Result<(Duration, Duration)> {
    let mut publishers = Publishers::connect(deployment, groups.map(Group::WithHistory)).await?;
    publishers.publish(deployment, Until::Messages(1)).await?;
    let positions = publishers.positions(deployment)?;
    publishers.publish(deployment, Until::Messages(1 + MISSED)).await?;
    let (before, began) = (deployment.cpu_time(), Instant::now());
    let mut readers =
        read(deployment, positions.into_iter().cycle().take(READERS.get()), 1).await?;
    readers.reach(READERS.get() as u64 * MISSED).await?;
    let measured = (began.elapsed(), deployment.cpu_time() - before);
    // A live message must follow without a gap or a repeat.
    publishers.publish(deployment, Until::Messages(2 + MISSED)).await?;
    readers.reach(READERS.get() as u64 * (MISSED + 1)).await?;
    Ok(measured)
}

/// Measures once, since a process does not return to its first size.
async fn memory(deployment: &Deployment, messages: u64) -> io::Result<Vec<Figure>> {
    let resident = async || {
        tokio::time::sleep(SETTLE_TIME.get()).await;
        deployment.processes().into_iter().map(resident_bytes).sum::<io::Result<u64>>()
    };
    // The memory that connections and publishes need without a history does not count.
    let mut publishers =
        Publishers::connect(deployment, (0..GROUPS.get()).map(Group::Plain)).await?;
    publishers.publish(deployment, Until::Messages(messages)).await?;
    let before = resident().await?;
    for (number, publisher) in publishers.0.iter_mut().enumerate() {
        (publisher.group, publisher.next) = (Group::WithHistory(number), 0);
    }
    publishers.publish(deployment, Until::Messages(1)).await?;
    let (first, mut figures) = (publishers.positions(deployment)?, Vec::new());
    for messages in [messages, 10 * messages] {
        let stored = publishers.publish(deployment, Until::Messages(messages)).await?;
        let after = resident().await?;
        let ratio = (after as f64 - before as f64) / (stored as f64 * PAYLOAD_BYTES as f64);
        figures.push(Figure {
            what: format!("{}: memory for {} messages", deployment.name, count(stored)),
            value: format!("{ratio:.2} × their bytes"),
            limit: format!("{} MiB grew to {}", before >> 20, after >> 20),
        });
    }
    // The figures hold only if nothing was dropped.
    let mut readers = read(deployment, first.into_iter(), 1).await?;
    readers.reach(GROUPS.get() as u64 * (10 * messages - 1)).await?;
    Ok(figures)
}

/// Connects a reader for each group and position. The first reader of a group is not at its publisher's node.
async fn read(
    deployment: &Deployment,
    starts: impl Iterator<Item = (Group, Option<Value>)>,
    first: u64,
) -> io::Result<Readers> {
    let join = async |(place, (group, after)): (usize, (Group, Option<Value>))| {
        deployment.join((place + 1) % deployment.nodes, group, after.as_ref()).await
    };
    let mut joined = stream::iter(starts.enumerate()).map(join).buffer_unordered(CONCURRENT);
    let mut readers = Readers::default();
    while let Some(reader) = joined.try_next().await? {
        readers.add(reader, Some(first));
    }
    Ok(readers)
}

impl Publishers {
    async fn connect(
        deployment: &Deployment,
        groups: impl Iterator<Item = Group>,
    ) -> io::Result<Publishers> {
        let mut publishers = Vec::new();
        for (place, group) in groups.enumerate() {
            let http = deployment.http(place % deployment.nodes).await?;
            publishers.push(Publisher { http, group, next: 0, response: Bytes::new() });
        }
        Ok(Publishers(publishers))
    }

    /// Each publisher sends its next message once it has the response. Returns the number of all messages so far.
    async fn publish(&mut self, deployment: &Deployment, until: Until) -> io::Result<u64> {
        let (request, mut tasks) = (deployment.publish(), JoinSet::new());
        for mut publisher in self.0.drain(..) {
            tasks.spawn(async move {
                while !until.is_reached(publisher.next) {
                    let request = request(publisher.group, &payload(publisher.next));
                    publisher.response = publisher.http.call(&request).await?;
                    publisher.next += 1;
                }
                Ok(publisher)
            });
        }
        self.0 = tasks.join_all().await.into_iter().collect::<io::Result<_>>()?;
        Ok(self.0.iter().map(|publisher| publisher.next).sum())
    }

    /// The position of each group's latest message.
    fn positions(&self, deployment: &Deployment) -> io::Result<Vec<(Group, Option<Value>)>> {
        let position = |one: &Publisher| Ok((one.group, Some(deployment.position(&one.response)?)));
        self.0.iter().map(position).collect()
    }
}

impl Until {
    fn is_reached(self, published: u64) -> bool {
        match self {
            Until::Time(end) => Instant::now() >= end,
            Until::Messages(messages) => published >= messages,
        }
    }
}
