//! Compares posts to another cell with posts within a cell. Both cells have three nodes and TLS, and are 150 ms apart.

use std::time::{Duration, Instant};

use posthorn_chaos::cells::{Cells, Distance, ROUND_TRIP, TOKEN};
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::{authorized, post};
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;

use crate::LoadError;
use crate::client::{Client, edge};
use crate::posts::{self, Measured, PAYLOAD_BYTES, Setup};
use crate::report::{Figure, Times, rate};
use crate::size::Size;

const NODES: usize = 3;
/// The cell of the backend, which calls its node 0.
const HOME: usize = 0;
const OTHER: usize = 1;
const TIMED_POSTS: Size<usize> = Size { full: 60, smoke: 3 };
/// Unanswered posts of a stream. More than a node reads, so that its limit applies.
const IN_FLIGHT: Size<usize> = Size { full: 16_384, smoke: 16 };
/// The streams of the backend. All share one stream between the cells.
const STREAMS: usize = 4;

pub async fn run() -> Result<Vec<Figure>, LoadError> {
    let cells = Cells::start(2, Distance::Far, || Cluster::of(NODES).steady()).await;
    let near = answer_times(&cells, HOME).await?;
    let far = answer_times(&cells, OTHER).await?;
    let further = far.median().saturating_sub(near.median());
    let within = stream(&cells, HOME, STREAMS).await?;
    let across = stream(&cells, OTHER, STREAMS).await?;
    let single = stream(&cells, OTHER, 1).await?;
    let microseconds = |measured: &Measured| cost(measured).as_secs_f64() * 1e6;
    Ok(vec![
        Figure {
            what: format!("further round trips of a post across {ROUND_TRIP:?}"),
            value: format!("{:.2}", further.div_duration_f64(ROUND_TRIP)),
            limit: format!("within a cell {near}, to another {far}"),
        },
        rate_of(
            format!("posts of {PAYLOAD_BYTES} bytes in {STREAMS} streams, within a cell"),
            &within,
        ),
        rate_of("  to another cell".to_owned(), &across),
        rate_of("  to another cell, in one stream".to_owned(), &single),
        Figure {
            what: "processor time of a post, across to within".to_owned(),
            value: format!("{:.2}", microseconds(&across) / microseconds(&within)),
            limit: format!(
                "{:.1} µs to {:.1} µs, at the nodes of both cells",
                microseconds(&across),
                microseconds(&within)
            ),
        },
    ])
}

/// Times single posts to a client at each node of a cell, until they are answered.
async fn answer_times(cells: &Cells, cell: usize) -> Result<Times, LoadError> {
    let mut grpc = ConnectionServiceClient::new(cells.channel(HOME, 0));
    let mut times = Times::default();
    for node in 0..NODES {
        let mut client = Client::connect(edge(&cells[cell], node)).await?;
        let request = post(&client.id().await?, &"x".repeat(PAYLOAD_BYTES));
        // The first post opens connections.
        grpc.post_to_connection(authorized(TOKEN, request.clone())).await?;
        client.next().await?;
        for _ in 0..TIMED_POSTS.get() / NODES {
            let began = Instant::now();
            grpc.post_to_connection(authorized(TOKEN, request.clone())).await?;
            times.record(began.elapsed());
            client.next().await?;
        }
    }
    Ok(times)
}

/// Posts to clients at all nodes of a cell. Fails if an accepted post does not arrive.
async fn stream(cells: &Cells, cell: usize, streams: usize) -> Result<Measured, LoadError> {
    let setup = Setup {
        clusters: cells.clusters(),
        edges: (0..NODES).map(|node| edge(&cells[cell], node)).collect(),
        streams: (0..streams).map(|_| cells.channel(HOME, 0)).collect(),
        in_flight: IN_FLIGHT.get(),
        token: Some(TOKEN),
    };
    let measured = posts::measure(setup).await?;
    match measured.missing {
        0 => Ok(measured),
        missing => Err(std::io::Error::other(format!("{missing} accepted posts were lost")).into()),
    }
}

/// The nodes' processor time for each post.
fn cost(measured: &Measured) -> Duration {
    measured.elapsed.mul_f64(measured.usage.of_nodes() / measured.received as f64)
}

fn rate_of(what: String, measured: &Measured) -> Figure {
    let value = rate(measured.received, measured.elapsed);
    Figure { what, value, limit: format!("{}; {}", measured.usage, measured.answers) }
}
