//! A stage with histories, a client of server-sent events, and a load of publishers and readers that checks their promise.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::load::Listeners;
use crate::oracle::Inbox;
use crate::server::{Reply, Request};
use crate::{eventually, within};

/// A caller gives a node up after this time.
const ATTEMPT_MAX: Duration = Duration::from_millis(1500);
const ROOMS: usize = 4;
const PUBLISHERS_PER_ROOM: usize = 2;

/// `stage` is one more line of the stage's settings.
pub fn apis(backend: &str, stage: &str) -> String {
    format!(
        "apis:\n  dev:\n    route_selection_expression: $request.body.action\n    \
         routes: {{ $connect: {{ target: integrations/backend }}, $disconnect: {{ target: integrations/backend }} }}\n    \
         integrations: {{ backend: {{ integration_type: HTTP_EVENT, integration_uri: '{backend}' }} }}\n    \
         stages:\n      dev:\n        clients: [plain, hub, sse]\n        connection_copies: 2\n        \
         presence: ['online-*']\n        history:\n          \
         - {{ groups: 'room-*', messages_max: 1000000, bytes_max: 100000000 }}\n          \
         - {{ groups: 'short', messages_max: 3, replay: 1 }}\n          - {{ users: 'kept-*' }}\n        {stage}\n  \
         other: {{ route_selection_expression: $request.body.action, stages: {{ live: {{}} }} }}\n"
    )
}

/// Answers `$connect` as the client's query says: with a `status`, a `user`, `groups`, `tags`, and the `last` messages.
pub fn answer(request: &Request) -> Reply {
    let event: serde_json::Value = serde_json::from_str(request.text()).unwrap_or_default();
    let names =
        [("user", "User-Id"), ("groups", "Groups"), ("tags", "Tags"), ("last", "History-Last")];
    let header = |(parameter, name): (&str, &str)| {
        Some(format!(
            "Posthorn-{name}: {}\r\n",
            event["queryStringParameters"][parameter].as_str()?
        ))
    };
    let status = event["queryStringParameters"]["status"].as_str().and_then(|own| own.parse().ok());
    Reply::new(status.unwrap_or(200), &names.into_iter().filter_map(header).collect::<String>(), "")
}

/// A stream of server-sent events.
pub struct Events {
    /// The status line and the headers.
    pub head: String,
    pub last_id: String,
    stream: BufReader<TcpStream>,
    /// The part of the body that has arrived, without the framing of chunks.
    unread: Vec<u8>,
}

impl Events {
    /// `headers` are lines that end in CR LF.
    pub async fn open(address: SocketAddr, query: &str, headers: &str) -> Option<Events> {
        let mut stream = BufReader::new(TcpStream::connect(address).await.ok()?);
        let request = format!(
            "GET /dev?{query} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n{headers}\r\n"
        );
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            stream.read_line(&mut head).await.ok().filter(|read| *read > 0)?;
        }
        Some(Events { head, last_id: String::new(), stream, unread: Vec::new() })
    }

    /// The name and the data of the next event. `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<(String, String)> {
        let (mut name, mut data, mut id) = ("message".to_owned(), Vec::new(), None);
        loop {
            let line = within("an event", self.line()).await?;
            match line.strip_suffix('\n')?.split_once(": ") {
                Some(("event", value)) => value.clone_into(&mut name),
                Some(("data", value)) => data.push(value.to_owned()),
                Some(("id", value)) => id = Some(value.to_owned()),
                _ if line == "\n" && !data.is_empty() => break,
                _ => (),
            }
        }
        id.into_iter().for_each(|id| self.last_id = id);
        Some((name, data.join("\n")))
    }

    /// All that is left of the response.
    pub async fn rest(mut self) -> String {
        while within("the end of the stream", self.read_more()).await.is_some() {}
        String::from_utf8_lossy(&self.unread).into_owned()
    }

    /// The next line of the body, with its line feed.
    pub async fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                return String::from_utf8(self.unread.drain(..=end).collect()).ok();
            }
            self.read_more().await?;
        }
    }

    pub fn socket(&self) -> &TcpStream {
        self.stream.get_ref()
    }

    async fn read_more(&mut self) -> Option<()> {
        // Release 0.3 sends no chunks.
        if !self.head.contains("Transfer-Encoding: chunked") {
            let read = self.stream.read_until(b'\n', &mut self.unread).await.ok()?;
            return (read > 0).then_some(());
        }
        let mut size = String::new();
        self.stream.read_line(&mut size).await.ok()?;
        let size = usize::from_str_radix(size.trim_end(), 16).ok().filter(|size| *size > 0)?;
        let mut chunk = vec![0; size + 2];
        self.stream.read_exact(&mut chunk).await.ok()?;
        self.unread.extend_from_slice(&chunk[..size]);
        Some(())
    }
}

/// Publishers that repeat their calls at the next node, and readers that return there.
pub struct Rooms {
    shared: Arc<Shared>,
    publishers: Vec<JoinHandle<u64>>,
    /// Each with its room.
    readers: Vec<(usize, Arc<Mutex<Vec<String>>>, JoinHandle<()>)>,
}

#[derive(Default)]
struct Shared {
    /// By node.
    addresses: Mutex<BTreeMap<usize, Listeners>>,
    /// More headers of each publish, as lines that end in CR LF.
    headers: String,
    published: AtomicU64,
    slowest_ms: AtomicU64,
    is_over: AtomicBool,
}

impl Rooms {
    pub fn open(cluster: &Cluster) -> Rooms {
        Rooms::open_with(cluster, String::new())
    }

    /// The publishers send these headers, too. Each line ends in CR LF.
    pub fn open_with(cluster: &Cluster, headers: String) -> Rooms {
        let shared = Arc::new(Shared { headers, ..Shared::default() });
        let mut rooms = Rooms { shared, publishers: Vec::new(), readers: Vec::new() };
        rooms.look_at(cluster);
        for number in 0..ROOMS * PUBLISHERS_PER_ROOM {
            rooms.publishers.push(tokio::spawn(publish(rooms.shared.clone(), number)));
        }
        rooms
    }

    /// Call this when a node has new addresses.
    pub fn look_at(&self, cluster: &Cluster) {
        let addresses = |node| (node, Listeners::of(cluster, node));
        self.shared.addresses.lock().extend(cluster.running().into_iter().map(addresses));
    }

    /// Adds a late reader to each room, and waits until all publishers could have made progress. Returns the longest publish since
    /// the last call.
    pub async fn go_on(&mut self) -> Duration {
        for room in 0..ROOMS {
            let (seen, node) = (Arc::<Mutex<Vec<String>>>::default(), self.readers.len());
            self.readers.push((
                room,
                seen.clone(),
                tokio::spawn(read(self.shared.clone(), (room, node), seen)),
            ));
        }
        let enough = self.shared.published.load(Ordering::Relaxed) + 300;
        let is_enough =
            || async { (self.shared.published.load(Ordering::Relaxed) >= enough).then_some(()) };
        eventually("more publishes", is_enough).await;
        Duration::from_millis(self.shared.slowest_ms.swap(0, Ordering::Relaxed))
    }

    /// # Panics
    ///
    /// Unless all readers of a room get all its messages, once and in one order.
    pub async fn finish(self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let mut counts = Vec::new();
        for publisher in self.publishers {
            counts.push(within("a publisher", publisher).await.expect("it succeeds"));
        }
        let mut orders = BTreeMap::new();
        for (room, seen, reader) in self.readers {
            let publishers = (room..counts.len()).step_by(ROOMS);
            let count: u64 = publishers.clone().map(|publisher| counts[publisher]).sum();
            let has_all = || async {
                (seen.lock().len() as u64 >= count || reader.is_finished()).then_some(())
            };
            eventually("a reader to get all", has_all).await;
            reader.abort();
            let seen = seen.lock().clone();
            let mut inbox = Inbox::default();
            let now = Instant::now();
            for publisher in publishers {
                for number in 0..counts[publisher] {
                    inbox.on_accepted(&format!("{publisher}-{number}"), now);
                }
            }
            seen.iter().for_each(|text| inbox.on_received(text));
            let faults = [inbox.missing(now), inbox.disordered.len(), inbox.unconfirmed.len()];
            assert_eq!(faults, [0; 3], "room {room}: {inbox:?}");
            assert_eq!(*orders.entry(room).or_insert_with(|| seen.clone()), seen);
        }
    }
}

impl Shared {
    fn at(&self, node: usize) -> Listeners {
        let addresses = self.addresses.lock();
        addresses[&(node % addresses.len())]
    }
}

/// Returns the number of its messages.
async fn publish(shared: Arc<Shared>, number: usize) -> u64 {
    let (mut count, mut node) = (0, number);
    while !shared.is_over.load(Ordering::Relaxed) {
        let (text, began) = (format!("{number}-{count}"), Instant::now());
        let request = format!(
            "POST /dev/@groups/room-{} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nIdempotency-Key: {text}\r\n\
             {}Content-Length: {}\r\n\r\n{text}",
            number % ROOMS,
            shared.headers,
            text.len()
        );
        while tokio::time::timeout(ATTEMPT_MAX, call(shared.at(node).api, &request)).await
            != Ok(Some(()))
        {
            node += 1;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        shared.slowest_ms.fetch_max(began.elapsed().as_millis() as u64, Ordering::Relaxed);
        count += 1;
        shared.published.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(15)).await;
    }
    count
}

async fn call(address: SocketAddr, request: &str) -> Option<()> {
    let (mut stream, mut response) = (TcpStream::connect(address).await.ok()?, String::new());
    stream.write_all(request.as_bytes()).await.ok()?;
    stream.read_to_string(&mut response).await.ok()?;
    response.starts_with("HTTP/1.1 200").then_some(())
}

/// Like a browser's `EventSource`. It ends if it is told of a gap.
async fn read(shared: Arc<Shared>, (room, first): (usize, usize), seen: Arc<Mutex<Vec<String>>>) {
    let (query, mut last_id) = (format!("groups=room-{room}&history_last=1000000"), String::new());
    for node in first.. {
        let header = format!("Last-Event-ID: {last_id}\r\n");
        let opened =
            tokio::time::timeout(ATTEMPT_MAX, Events::open(shared.at(node).edge, &query, &header))
                .await;
        let mut events = opened.ok().flatten();
        while let Some(events) = &mut events
            && let Some((name, data)) = events.next().await
        {
            match &*name {
                "message" => seen.lock().push(data),
                "joined" => (),
                _ => return seen.lock().push(data),
            }
            last_id.clone_from(&events.last_id);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
