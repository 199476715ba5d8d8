//! Checks that memory levels off while clients come and go, each with a new user and a new group.
//!
//! Every second client also leaves a history behind. With the default settings, these reach their
//! limit after a third of the run.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Duration;

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hub_client::connect_path;
use posthorn_chaos::raw::frame;
use serde_json::json;
use tokio::task::JoinSet;

use crate::client::{edge, request};
use crate::frames;
use crate::moves::SUBPROTOCOL;
use crate::report::{Figure, count};
use crate::size::{self, Size};
use crate::usage::{process, resident_bytes};

const NODES: usize = 3;
/// The run has this many parts, and reports the peak memory of each.
const PARTS: Size<u64> = Size { full: 20, smoke: 2 };
const PART_CLIENTS: Size<u64> = Size { full: 100_000, smoke: 30 };
/// This many clients connect to each node at once.
const WAVE_CLIENTS: Size<u64> = Size { full: 500, smoke: 10 };
const PUBLISHER_EVERY: u64 = 100;
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The run fails after this many waves in a row without a success.
const FAILED_WAVES_MAX: u32 = 60;
/// docs/sizing.md allows this for the process, the cache of its log, and its histories.
const MEMORY_BYTES_MAX: u64 = (50 + 50 + 384) << 20;
/// The peak of the second half may exceed that of the first by this much: 17 bytes for each client.
const GROWTH_BYTES_MAX: u64 = 16 << 20;

const SETTINGS: &str =
    "principals: { app: { permissions: ['dev/*/*'], hub_keys: [{ key_file: hub.key }] } }\n";
const APIS: &str = "apis:
  dev:
    route_selection_expression: $request.body.action
    stages:
      dev: { clients: [hub], history: [{ groups: 'group-0-*' }, { users: 'user-2-*' }] }
";

#[derive(Default)]
struct Clients {
    begun: u64,
    /// An overloaded node rejects clients. Further ones replace them.
    succeeded: u64,
    failed_waves: u32,
}

pub async fn run(figures: &mut Vec<Figure>) -> io::Result<()> {
    let cluster = Cluster::of(NODES).apis(APIS).settings(SETTINGS).start().await;
    let mut clients = Clients::default();
    let mut peaks = [const { Vec::new() }; NODES];
    for part in 1..=PARTS.get() {
        let mut peak = [0; NODES];
        while clients.succeeded < part * PART_CLIENTS.get() {
            clients.visit_all(&cluster).await?;
            for (node, bytes) in peak.iter_mut().enumerate() {
                *bytes = resident_bytes(process(&cluster, node))?.max(*bytes);
            }
        }
        peaks.iter_mut().zip(peak).for_each(|(all, bytes)| all.push(bytes));
        let histories = cluster.metric(0, "posthorn_histories").await.unwrap_or(f64::NAN);
        let failed = clients.begun - clients.succeeded;
        let what = format!("memory until {} clients", count(clients.succeeded));
        let value = peak.map(|bytes| format!("{} MiB", bytes >> 20)).join(", ");
        let limit = format!("node 0 has {histories} histories; {failed} further clients failed");
        eprintln!("{what}: {value}; {limit}");
        figures.push(Figure { what, value, limit });
    }
    cluster.await_value(0, "posthorn_histories", |histories| histories > 0.0).await;
    if size::is_smoke() { Ok(()) } else { peaks.iter().try_for_each(|own| check(own)) }
}

impl Clients {
    /// Sends one wave to each node.
    async fn visit_all(&mut self, cluster: &Cluster) -> io::Result<()> {
        let mut waves = JoinSet::new();
        for node in 0..NODES {
            let edge = edge(cluster, node);
            let numbers = self.begun..self.begun + WAVE_CLIENTS.get();
            self.begun = numbers.end;
            waves.spawn_blocking(move || visit(edge, numbers));
        }
        let outcomes: Vec<_> = waves.join_all().await.into_iter().flatten().collect();
        let succeeded = outcomes.iter().flatten().count() as u64;
        self.succeeded += succeeded;
        self.failed_waves = if succeeded == 0 { self.failed_waves + 1 } else { 0 };
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            if self.failed_waves == FAILED_WAVES_MAX {
                return Err(error);
            }
            eprintln!("a client has failed: {error}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }
}

/// All clients take each step together, on blocking sockets. That needs the least CPU time.
fn visit(edge: SocketAddr, numbers: Range<u64>) -> Vec<io::Result<()>> {
    let requests: Vec<_> =
        numbers.clone().map(|number| request(edge, &path(number), SUBPROTOCOL)).collect();
    let opened: Vec<_> = requests.iter().map(|request| open(edge, request)).collect();
    let closing: Vec<_> = numbers.zip(opened).map(|(number, own)| leave(own?, number)).collect();
    closing.into_iter().map(|socket| io::copy(&mut socket?, &mut io::sink()).map(drop)).collect()
}

fn path(number: u64) -> String {
    let claims = json!({
        "sub": name("user", number),
        "webpubsub.group": [name("group", number)],
        "role": ["webpubsub.sendToGroup"],
    });
    connect_path("dev", &claims)
}

/// The remainder decides whether the name has a history.
fn name(kind: &str, number: u64) -> String {
    format!("{kind}-{}-{number}", number % 4)
}

fn open(edge: SocketAddr, request: &str) -> io::Result<TcpStream> {
    let mut socket = TcpStream::connect(edge)?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    socket.write_all(request.as_bytes())?;
    Ok(socket)
}

/// Waits until the node has accepted the client, and then sends its last frames.
fn leave(mut socket: TcpStream, number: u64) -> io::Result<TcpStream> {
    let mut status = String::new();
    BufReader::new(&socket).read_line(&mut status)?;
    if !status.starts_with("HTTP/1.1 101 ") {
        return Err(io::Error::other(format!("the response is `{}`", status.trim())));
    }
    let mut last = Vec::new();
    if number.is_multiple_of(PUBLISHER_EVERY) {
        let group = name("group", number);
        let message =
            json!({ "type": "sendToGroup", "group": group, "dataType": "text", "data": "bye" });
        last.extend(frame(0x80 | frames::TEXT, message.to_string().as_bytes()));
    }
    last.extend(frame(0x80 | frames::CLOSE, &1000_u16.to_be_bytes()));
    socket.write_all(&last)?;
    Ok(socket)
}

/// `peaks` has the bytes of one node in each part.
fn check(peaks: &[u64]) -> io::Result<()> {
    let highest = |peaks: &[u64]| peaks.iter().copied().max().unwrap_or(0);
    let allowed = MEMORY_BYTES_MAX.min(highest(&peaks[..peaks.len() / 2]) + GROWTH_BYTES_MAX);
    if highest(peaks) <= allowed {
        return Ok(());
    }
    let [used, allowed] = [highest(peaks), allowed].map(|bytes| bytes >> 20);
    Err(io::Error::other(format!("a node has grown to {used} MiB, but {allowed} MiB are allowed")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_must_level_off_within_the_allowance() {
        let passes = |mib: [u64; 4]| check(&mib.map(|mib| mib << 20)).is_ok();
        assert!(passes([100, 200, 205, 190]));
        assert!(!passes([100, 200, 210, 220]));
        assert!(!passes([500, 500, 500, 500]));
    }
}
