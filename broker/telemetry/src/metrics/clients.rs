//! Counts how many clients of a *stage* (an instance of an API, such as `chat/prod`) succeed or
//! fail with their requests.
//!
//! Counting requests would not distinguish an outage from one client that floods the stage with
//! invalid requests. So a client counts at most once a minute for each outcome. A bit set remembers
//! the clients that were already counted.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::Counter;
use posthorn_api_gateway::outcome::Outcome;
use posthorn_base::clock::epoch_ms;
use posthorn_types::connection_info::ConnectionInfo;
use posthorn_types::ids::ConnectionId;

use crate::registry::metric_registry::{ByLabel, label};

/// The size of the bit set, in words: about a million bits. With 150,000 active clients, 7 % of
/// them share a bit with an earlier client, and are not counted.
const WORDS: usize = 1 << 14;

/// The clients of all stages that were counted in this minute.
static COUNTED: CountedClients = CountedClients::new();

label! {
    /// The result of a client's request.
    ClientOutcome {
        Served => "served",
        /// A rejection that is normal in small numbers, such as for an expired token.
        Rejected => "rejected",
        Failed => "failed",
    }
}

/// Counts the clients of one stage by the outcomes of their handshakes and messages.
#[derive(Clone)]
pub struct ClientCounters {
    /// A hash of the API's ID and the stage's name.
    stage: u64,
    handshakes: ByLabel<ClientOutcome, Counter>,
    messages: ByLabel<ClientOutcome, Counter>,
}

/// Identifies a client that has no connection yet.
#[derive(Clone, Copy, Hash)]
pub struct Newcomer<'a> {
    pub ip: IpAddr,
    /// The `User-Agent` header, which distinguishes some of the clients behind one proxy.
    pub user_agent: Option<&'a str>,
}

/// A bit set with one bit for each client that was counted in this minute. A hash collision can
/// hide a client for a minute, but never counts one twice.
struct CountedClients {
    /// The minute since 1970 that the bits belong to.
    minute: AtomicU64,
    bits: [AtomicU64; WORDS],
}

impl From<Outcome> for ClientOutcome {
    fn from(outcome: Outcome) -> ClientOutcome {
        match outcome {
            Outcome::Served => ClientOutcome::Served,
            Outcome::ClientsChoice => ClientOutcome::Rejected,
            Outcome::Failed => ClientOutcome::Failed,
        }
    }
}

impl ClientCounters {
    /// Wraps the counters of a stage. `names` are the API's ID and the stage's name.
    pub(crate) fn new(
        names: [&str; 2],
        handshakes: ByLabel<ClientOutcome, Counter>,
        messages: ByLabel<ClientOutcome, Counter>,
    ) -> ClientCounters {
        ClientCounters { stage: hash(names), handshakes, messages }
    }

    /// Counts the client of a handshake, unless it already had this outcome in this minute. Each
    /// accepted handshake counts as a new client.
    pub fn on_handshake(&self, client: Newcomer<'_>, outcome: ClientOutcome) {
        if outcome == ClientOutcome::Served || self.is_first_in_minute((client, outcome as u8)) {
            self.handshakes.at(outcome).increment(1);
        }
    }

    /// Counts the client of a message, unless it already had this outcome in this minute.
    pub fn on_message(&self, connection: ConnectionId, outcome: ClientOutcome) {
        if COUNTED.insert((connection, outcome as u8), epoch_ms()) {
            self.messages.at(outcome).increment(1);
        }
    }

    /// Remembers a key, and returns whether it is new for this stage in this minute.
    pub(crate) fn is_first_in_minute(&self, key: impl Hash) -> bool {
        COUNTED.insert((self.stage, key), epoch_ms())
    }
}

impl<'a> From<&'a ConnectionInfo> for Newcomer<'a> {
    fn from(info: &'a ConnectionInfo) -> Newcomer<'a> {
        Newcomer { ip: info.source_ip, user_agent: info.user_agent.as_deref() }
    }
}

impl CountedClients {
    #[expect(clippy::large_stack_arrays, reason = "the array is the value of a static")]
    const fn new() -> CountedClients {
        CountedClients { minute: AtomicU64::new(0), bits: [const { AtomicU64::new(0) }; WORDS] }
    }

    /// Adds a key, and returns whether it is new in this minute.
    fn insert(&self, key: impl Hash, now_ms: u64) -> bool {
        let minute = now_ms / 60_000;
        // The first call in a new minute clears the set. Threads read before they write, here and
        // below, so that they can share the cache lines.
        if self.minute.load(Ordering::Relaxed) != minute {
            let previous_minute = self.minute.swap(minute, Ordering::Relaxed);
            if previous_minute != minute {
                for word in &self.bits {
                    word.store(0, Ordering::Relaxed);
                }
            }
        }

        // The lowest six bits of the hash select the bit, and the others select the word.
        let hash = hash((key, minute));
        let word = &self.bits[(hash >> 6) as usize % WORDS];
        let bit = 1 << (hash % 64);
        if word.load(Ordering::Relaxed) & bit != 0 {
            return false;
        }
        let previous_word = word.fetch_or(bit, Ordering::Relaxed);
        previous_word & bit == 0
    }
}

pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_counts_once_a_minute_even_at_a_large_node() {
        static COUNTED: CountedClients = CountedClients::new();
        let count =
            |now_ms| (0..150_000_u32).filter(|client| COUNTED.insert(client, now_ms)).count();
        for minute in 1..4 {
            let counted = count(minute * 60_000);
            assert!((138_000..=150_000).contains(&counted), "{counted}");
            assert_eq!(count(minute * 60_000 + 59_999), 0);
        }
    }
}
