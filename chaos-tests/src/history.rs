//! A record of what clients, senders and backends observed, on one clock. It does not depend on what
//! the broker reports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// One observation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Microseconds since the history began.
    pub at: u64,
    #[serde(flatten)]
    pub event: Event,
}

/// The group of all clients, and the target of messages that are published to it.
pub const EVERYONE: &str = "everyone";

/// Clients, senders and posts have numbers given by the harness. Connections have the IDs given by the
/// broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    OpenBegin {
        client: u64,
        node: usize,
    },
    /// The node accepted the handshake.
    Opened {
        client: u64,
        connection: String,
    },
    /// `status` is absent if there was no response.
    OpenFailed {
        client: u64,
        status: Option<u16>,
    },
    /// A client received the message that `sender` posted to `target` with this `sequence` number.
    Received {
        client: u64,
        target: String,
        sender: u64,
        sequence: u64,
    },
    /// A client sends a message. The time of this record is its `sent_at` in [`Event::Called`].
    Sent {
        client: u64,
    },
    /// A client received the error frame `Internal server error`.
    MessageFailed {
        client: u64,
    },
    /// A client starts to close, or has disappeared.
    CloseBegin {
        client: u64,
    },
    /// A client observed the end of its connection. `code` is absent if there was no Close frame.
    Closed {
        client: u64,
        code: Option<u16>,
    },
    PostBegin {
        sender: u64,
        sequence: u64,
        connection: String,
        node: usize,
    },
    PostEnd {
        sender: u64,
        sequence: u64,
        outcome: Outcome,
    },
    /// `sender` publishes to [`EVERYONE`].
    PublishBegin {
        sender: u64,
        sequence: u64,
    },
    PublishEnd {
        sender: u64,
        sequence: u64,
        outcome: Outcome,
        /// Absent if the call failed.
        reached: Option<Reached>,
    },
    /// The details of a post or a publish that has failed.
    CallFailed {
        sender: u64,
        sequence: u64,
        /// The node's reason, `TIMEOUT` or `TRANSPORT`.
        status: String,
        detail: String,
        took_ms: u64,
    },
    /// A backend was called, and answered with this status.
    Called {
        kind: Kind,
        connection: String,
        run: String,
        sequence: u64,
        context: Context,
        status: u16,
        /// When the client sent the handshake or the message. Absent for `$disconnect`.
        sent_at: Option<u64>,
    },
    /// The threads that serve a node's clients have stopped.
    Frozen {
        node: usize,
    },
    FaultBegin {
        fault: String,
    },
    FaultEnd {
        fault: String,
    },
    /// All nodes and clients work again.
    Recovered,
}

/// The counts in the response to a publish.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    pub accepted: u64,
    pub rejected: u64,
    pub unknown_nodes: u32,
}

/// The result that a sender got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Ok,
    Gone,
    Busy,
    Unavailable,
    Unknown,
    /// No response, so the outcome is unknown. [`Event::CallFailed`] says whether the sender's
    /// socket has failed, or its time has run out.
    Silence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Connect,
    Message,
    Disconnect,
}

/// The fields that must be the same in all events of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// The client's identity, as JSON.
    pub identity: String,
    pub connected_at: u64,
    pub api_id: String,
    pub stage: String,
    pub domain_name: String,
    /// The authorizer's context, as JSON. Empty if there is none.
    pub authorizer: String,
}

pub struct History {
    began: Instant,
    records: Mutex<Vec<Record>>,
}

impl Default for History {
    fn default() -> History {
        History { began: Instant::now(), records: Mutex::default() }
    }
}

impl History {
    /// Records an event. Returns its time.
    pub fn record(&self, event: Event) -> u64 {
        // Take the time under the lock, so that the records are in order.
        let mut records = self.records.lock();
        let at = self.now();
        records.push(Record { at, event });
        at
    }

    pub fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).expect("the time fits")
    }

    pub fn records(&self) -> Vec<Record> {
        self.records.lock().clone()
    }

    /// The records from this time on.
    pub fn since(&self, at: u64) -> Vec<Record> {
        let records = self.records.lock();
        let first = records.partition_point(|record| record.at < at);
        records[first..].to_vec()
    }

    /// A line for each of the last failed calls from this time on, except posts to clients that
    /// have left.
    pub fn failed_calls(&self, since: u64) -> String {
        let line = |record: Record| match &record.event {
            Event::CallFailed { status, .. } if status != "CONNECTION_GONE" => {
                Some(format!("{record:?}\n"))
            }
            _ => None,
        };
        self.since(since).into_iter().rev().filter_map(line).take(50).collect()
    }

    /// The connections that their clients began to close before this time.
    pub fn left_before(&self, at: u64) -> BTreeSet<String> {
        let (records, mut open, mut left) = (self.records.lock(), BTreeMap::new(), BTreeSet::new());
        for record in records.iter().take_while(|record| record.at < at) {
            match &record.event {
                Event::Opened { client, connection } => _ = open.insert(client, connection),
                Event::CloseBegin { client } => left.extend(open.remove(client).cloned()),
                _ => (),
            }
        }
        left
    }
}

/// Writes one JSON object per line.
pub fn save(records: &[impl Serialize], path: &Path) -> std::io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for record in records {
        serde_json::to_writer(&mut file, record)?;
        file.write_all(b"\n")?;
    }
    file.flush()
}

pub fn load<T: DeserializeOwned>(path: &Path) -> std::io::Result<Vec<T>> {
    let lines = BufReader::new(File::open(path)?).lines();
    lines.map(|line| Ok(serde_json::from_str(&line?)?)).collect()
}
