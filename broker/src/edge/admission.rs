//! Limits that apply to a new connection before anything is read from it: the rate limit of new connections, the maximum of
//! open connections per IP address, handshakes and memory. Rejecting a connection here costs no more than a response.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::Gauge;
use parking_lot::Mutex;
use posthorn_core::auth::throttle::{Throttle, TokenBucket};
use posthorn_core::gateway::proxies::Proxies;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use crate::config::node::EdgeSettings;
use crate::edge::lingering_close;
use crate::edge::places::{Handshake, Places, Pool};
use crate::edge::reply::Reply;
use crate::telemetry::Refused;

/// Maximum number of rejected connections that are closed gracefully. Closing a socket at once,
/// with its request unread, discards the response; this happens to further ones. With few open
/// files, the limit is a 16th of the clients' share.
const SEEN_OUT_MAX: u64 = 1024;
/// How long a measurement of the memory is reused.
const MEMORY_LOOK: Duration = Duration::from_millis(100);

pub(super) struct Admission {
    /// Open sockets of clients, including handshakes.
    sockets: Pool,
    handshakes: Pool,
    gauge: Gauge,
    rate: Option<(Throttle, Mutex<TokenBucket>)>,
    memory: Option<Memory>,
    retry_after_max: Duration,
    seen_out: Arc<Semaphore>,
}

/// Rejects new connections while the process uses more memory than `bytes_max`.
struct Memory {
    bytes_max: u64,
    last: Mutex<(Option<Instant>, bool)>,
}

impl Admission {
    /// `files_max` is the clients' share of the process's open files.
    pub(super) fn new(settings: &EdgeSettings, files_max: u64, gauge: Gauge) -> Admission {
        let seen_out_max = (files_max / 16).min(SEEN_OUT_MAX);
        let written_max = settings.connections_max.0.unwrap_or(u64::MAX);
        let sockets_max = Some(written_max.min(files_max - seen_out_max));
        let per_address_max = settings.connections_per_address_max.0;
        let rate = settings.connects_throttle();
        Admission {
            sockets: Pool::new(sockets_max, per_address_max, Refused::TooMany),
            handshakes: Pool::new(settings.handshakes_max.0, None, Refused::TooManyHandshakes),
            gauge,
            rate: rate.map(|rate| (rate, Mutex::new(TokenBucket::new(Instant::now())))),
            memory: settings.memory_bytes_max.0.map(Memory::new),
            retry_after_max: settings.retry_after_max_s.0,
            seen_out: Arc::new(Semaphore::new(seen_out_max as usize)),
        }
    }

    /// Reserves places for a connection, or returns why there are none. The address of a trusted
    /// proxy is not counted, because the request will name the client's. The rate comes last, so
    /// that a connection rejected for another reason does not use it up.
    pub(super) fn let_in(&self, address: IpAddr, proxies: &Proxies) -> Result<Places, Refused> {
        let address = (!proxies.trust(address)).then_some(address);
        let socket = self.sockets.acquire(address)?;
        if self.memory.as_ref().is_some_and(Memory::is_short) {
            return Err(Refused::Memory);
        }
        let handshake = self.handshakes.acquire(address)?;
        if let Some((throttle, bucket)) = &self.rate {
            let taken = bucket.lock().take(Instant::now(), *throttle);
            taken.map_err(|_| Refused::TooFast)?;
        }
        let handshake = Some(Handshake::new(handshake, &self.gauge));
        Ok(Places { socket: Some(socket), handshake, stage: None })
    }

    /// A random delay for `Retry-After`, in whole seconds, so that clients that were rejected
    /// together do not return together.
    pub(super) fn retry_after_s(&self) -> u64 {
        let chance = getrandom::u64().unwrap_or_default();
        1 + chance % self.retry_after_max.as_secs().max(1)
    }

    /// The response to a request that exceeds a limit.
    pub(super) fn too_many(&self, label: Refused) -> Reply {
        let reply = match label {
            Refused::TooManyOfAddress | Refused::TooManyOfStage | Refused::Overloaded => {
                Reply::message(429, "Too Many Requests")
            }
            _ => Reply::message(503, "Service Unavailable"),
        };
        reply.with("Retry-After", &self.retry_after_s().to_string())
    }

    /// Sends a rejection to a client, and closes the connection gracefully.
    pub(super) fn turn_away(&self, stream: TcpStream, label: Refused, tasks: &TaskTracker) {
        let status = match label {
            Refused::TooManyOfAddress => "429 Too Many Requests",
            _ => "503 Service Unavailable",
        };
        let response = format!(
            "HTTP/1.1 {status}\r\nRetry-After: {}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            self.retry_after_s()
        );
        // The send buffer of a new socket has room for the response.
        let _ = stream.try_write(response.as_bytes());
        if let Ok(place) = self.seen_out.clone().try_acquire_owned() {
            tasks.spawn(async move {
                let mut stream = stream;
                lingering_close::end(&mut stream).await;
                drop(place);
            });
        }
    }
}

impl Memory {
    fn new(bytes_max: u64) -> Memory {
        Memory { bytes_max, last: Mutex::new((None, false)) }
    }

    fn is_short(&self) -> bool {
        let now = Instant::now();
        let mut last = self.last.lock();
        let is_fresh = |looked: Instant| now.duration_since(looked) < MEMORY_LOOK;
        if !last.0.is_some_and(is_fresh) {
            // If the system does not report the memory, no connection is rejected.
            *last = (Some(now), resident_bytes().is_some_and(|bytes| bytes > self.bytes_max));
        }
        last.1
    }
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::values::Limit;

    #[test]
    fn the_memory_limit_applies_to_the_resident_size() {
        let bytes = resident_bytes().expect("Linux reports it");
        assert!(bytes > 1024 * 1024, "{bytes}");
        assert!(Memory::new(1).is_short());
        assert!(!Memory::new(1 << 50).is_short());
    }

    #[test]
    fn connections_are_rejected_while_memory_is_short() {
        let memory_bytes_max = Limit(Some(1));
        let settings = EdgeSettings { memory_bytes_max, ..EdgeSettings::default() };
        let admission = Admission::new(&settings, u64::MAX, Gauge::noop());
        let entered = admission.let_in([127, 0, 0, 1].into(), &Proxies::default());
        assert_eq!(entered.err().map(|label| format!("{label:?}")).as_deref(), Some("Memory"));
    }

    #[test]
    fn the_rate_does_not_count_connections_over_another_limit() {
        let settings = EdgeSettings {
            connections_max: Limit(Some(1)),
            connects_per_s_max: Limit(Some(1)),
            connects_burst_max: Some(2),
            ..EdgeSettings::default()
        };
        let admission = Admission::new(&settings, u64::MAX, Gauge::noop());
        let enter = || {
            let entered = admission.let_in([127, 0, 0, 1].into(), &Proxies::default());
            entered.map_err(|label| format!("{label:?}"))
        };
        let first = enter();
        assert!(first.is_ok());
        for _ in 0..3 {
            assert_eq!(enter().err().as_deref(), Some("TooMany"));
        }
        drop(first);
        assert!(enter().is_ok(), "a token was left");
        assert_eq!(enter().err().as_deref(), Some("TooFast"));
        assert!((1..=10).contains(&admission.retry_after_s()));
    }
}
