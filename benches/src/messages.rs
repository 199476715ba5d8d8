//! Measures client messages: from the client through a route to a mock integration and back.

use std::time::{Duration, Instant};

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::raw::frame;
use tokio::task::JoinSet;

use crate::LoadError;
use crate::client::{Client, edge};
use crate::frames;
use crate::report::{Figure, Times, rate};
use crate::size::{self, Size};
use crate::usage::Meter;

const CLIENTS: usize = 64;
/// Unanswered messages per client. A node reads 16 before it makes a client wait.
const IN_FLIGHT: [usize; 2] = [1, 8];
const DURATION: Size<Duration> = size::seconds(5);
/// The action has no route of its own, so the lookup fails and `$default` echoes the message.
const MESSAGE: &[u8] = br#"{"action":"sendmessage","requestId":"b2c5e9d8","data":{"room":"lobby","text":"good morning to all of you"}}"#;

pub async fn run(cluster: &Cluster) -> Result<Vec<Figure>, LoadError> {
    let mut figures = Vec::new();
    for in_flight in IN_FLIGHT {
        figures.extend(measure(cluster, in_flight).await?);
    }
    Ok(figures)
}

async fn measure(cluster: &Cluster, in_flight: usize) -> Result<[Figure; 3], LoadError> {
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(Client::connect(edge(cluster, 0)).await?);
    }
    let (meter, started) = (Meter::start(cluster), Instant::now());
    let end = started + DURATION.get();
    let echoing = clients.into_iter().map(|client| echo_until(client, in_flight, end));
    let mut tasks: JoinSet<_> = echoing.collect();
    let (mut count, mut times) = (0, Times::default());
    while let Some(echoed) = tasks.join_next().await {
        let echoed: std::io::Result<_> = echoed.map_err(std::io::Error::other)?;
        let (echoes, of_client) = echoed?;
        count += echoes;
        times.merge(&of_client);
    }
    let (elapsed, usage) = (started.elapsed(), meter.stop());
    let cost = usage.of_nodes() * elapsed.as_secs_f64() * 1e6 / count as f64;
    Ok([
        Figure {
            what: format!("messages, in and out, {in_flight} in flight"),
            value: rate(count, elapsed),
            limit: usage.to_string(),
        },
        Figure {
            what: "  processor time of the nodes for each".to_owned(),
            value: format!("{cost:.1} µs"),
            limit: "one node works, and two are idle".to_owned(),
        },
        Figure {
            what: format!("  until the echo, {} at once", CLIENTS * in_flight),
            value: times.to_string(),
            limit: "the queue of messages".to_owned(),
        },
    ])
}

/// Keeps messages in flight, and counts the echoes.
async fn echo_until(
    mut client: Client,
    in_flight: usize,
    end: Instant,
) -> std::io::Result<(u64, Times)> {
    let messages = frame(0x80 | frames::TEXT, MESSAGE).repeat(in_flight);
    let (mut echoes, mut times) = (0, Times::default());
    while Instant::now() < end {
        let sent = Instant::now();
        client.send(&messages).await?;
        for _ in 0..in_flight {
            client.next().await?;
            times.record(sent.elapsed());
            echoes += 1;
        }
    }
    Ok((echoes, times))
}
