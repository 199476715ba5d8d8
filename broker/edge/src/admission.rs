//! The limits of the clients' listener: sockets, handshakes, memory and the rate of new clients.
//!
//! A socket counts towards a limit by holding a *permit* from the limit's pool. The limits reject
//! only new clients. Clients that resume a connection and API calls are *exempt*. But only the
//! request shows what a socket is for. So a socket beyond the limits is not rejected at once: it
//! gets one of a few *overflow permits*, and a short time to send its request. If the socket turns
//! out to be exempt, it may use a reserve of files that new clients never get. Each socket is an
//! open file. The *clients' share* is the part of the process's limit of open files that this
//! listener may use. `FileBudget` divides it between the pools.
//!
//! Invariants:
//!
//! * Until its caller has authenticated, a socket holds either a handshake permit or an overflow
//!   permit.
//! * All sockets together stay within the clients' share of the open files, also after a reload has
//!   changed the limits.
//! * A reload closes no socket.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use metrics::Gauge;
use parking_lot::Mutex;
use posthorn_api_gateway::proxies::Proxies;
use posthorn_auth::throttle::{Sender, SharedBucket, Throttle};
use posthorn_authorization::throttles::sender_id;
use posthorn_config::node::EdgeSettings;
use posthorn_telemetry::Refused;
use posthorn_types::network::Network;
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio_util::task::TaskTracker;

use crate::lingering_close;
use crate::permits::{HandshakePermit, PermitPool, Permits, PoolPermit};
use crate::request::HeadLimits;
use crate::response::HttpResponse;

/// The largest size of the reserve: the files that new clients never get. Otherwise, the reserve is
/// a 16th of the clients' share.
const RESERVE_MAX: u64 = 12 * 1024;
/// The number of overflow permits is `edge.handshakes_max`, within these bounds and the free files.
const OVERFLOW_MIN: u64 = 64;
const OVERFLOW_MAX: u64 = 4096;
/// Maximum time for a socket with an overflow permit to send its request.
const OVERFLOW_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a measurement of the memory is reused.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Decides which sockets the listener accepts, and gives them their permits.
pub(super) struct ListenerAdmission {
    /// Open sockets of clients, including handshakes.
    sockets: PermitPool,
    /// Sockets whose handshake is in progress.
    handshakes: PermitPool,
    /// Handshakes of sockets that got no permit from `sockets` or from `handshakes`.
    overflow: PermitPool,
    /// Sockets of exempt clients and backends that got no permit from `sockets`.
    extra: PermitPool,
    /// The metric that counts the handshakes in progress.
    handshakes_gauge: Gauge,
    /// The clients' share of the process's open files.
    files_max: u64,
    limits: ArcSwap<AdmissionLimits>,
    /// The token bucket for the rate of new clients.
    connect_rate: Mutex<SharedBucket>,
    /// Limits how many rejected sockets, which have no other permit, are closed gracefully. Closing
    /// one at once, with its request unread, may discard the response.
    lingering: Arc<Semaphore>,
    /// Notified when a socket arrives while most socket permits are taken. Idle sockets of backends
    /// then close.
    pub(super) shortage: Notify,
}

/// The limits besides those of the pools. A reload replaces them.
struct AdmissionLimits {
    /// The limit of the pools `sockets` and `extra` together. After a reload, one of them may hold
    /// more than its own limit.
    open_max: u64,
    /// Idle sockets of backends are closed if at least this many sockets are open.
    shortage_threshold: u64,
    /// The maximum rate of new clients.
    rate: Option<Throttle>,
    memory: Option<MemoryLimit>,
    retry_after_max: Duration,
    handshake_timeout: Duration,
    head: HeadLimits,
}

/// How the clients' open files are divided.
struct FileBudget {
    /// The limit of the pool `sockets`.
    sockets_max: u64,
    /// The limit of the pool `overflow`.
    overflow_max: u64,
    /// The sum of `sockets_max` and the limit of the pool `extra`.
    open_max: u64,
}

/// Rejects new connections while the process uses more memory than `bytes_max`.
struct MemoryLimit {
    bytes_max: u64,
    /// The time of the last measurement, and whether it exceeded the limit.
    last_measurement: Mutex<(Option<Instant>, bool)>,
}

impl ListenerAdmission {
    /// Creates the pools. `files_max` is the clients' share of the process's open files.
    pub(super) fn new(settings: &EdgeSettings, files_max: u64, gauge: Gauge) -> ListenerAdmission {
        let open_sockets = 0;
        let files = FileBudget::new(settings, files_max, open_sockets);
        let admission = ListenerAdmission {
            sockets: PermitPool::new(Refused::TooMany),
            handshakes: PermitPool::new(Refused::TooManyHandshakes),
            overflow: PermitPool::new(Refused::TooManyHandshakes),
            extra: PermitPool::new(Refused::TooMany),
            handshakes_gauge: gauge,
            files_max,
            limits: ArcSwap::from_pointee(AdmissionLimits::new(settings, &files)),
            connect_rate: Mutex::new(SharedBucket::new(Instant::now())),
            lingering: Arc::new(Semaphore::new(FileBudget::lingering_max(files_max) as usize)),
            shortage: Notify::new(),
        };
        admission.limit_pools(settings, &files);
        admission
    }

    /// Applies new limits to the sockets that are opened from now on.
    pub(super) fn set_limits(&self, settings: &EdgeSettings) {
        let files = FileBudget::new(settings, self.files_max, self.open_sockets());
        self.limits.store(Arc::new(AdmissionLimits::new(settings, &files)));
        self.limit_pools(settings, &files);
    }

    /// Sets the limit of each pool. Only `sockets` also has a configured limit per address.
    fn limit_pools(&self, settings: &EdgeSettings, files: &FileBudget) {
        self.sockets.set_limits(Some(files.sockets_max), settings.connections_per_address_max.0);
        self.handshakes.set_limits(settings.handshakes_max.0, None);
        self.overflow.set_limits(Some(files.overflow_max), None);
        self.extra.set_limits(Some(files.open_max - files.sockets_max), None);
    }

    pub(super) fn head_limits(&self) -> HeadLimits {
        self.limits.load().head
    }

    /// The time that a socket has to send its request.
    pub(super) fn handshake_timeout(&self, permits: &Permits) -> Duration {
        let timeout = self.limits.load().handshake_timeout;
        if permits.exceeded.is_some() { timeout.min(OVERFLOW_TIMEOUT) } else { timeout }
    }

    /// Acquires the permits for a socket whose request is not known yet, or returns why there are
    /// none. The address of a trusted proxy is not counted, because the request will name the
    /// client's address.
    pub(super) fn acquire_permits(
        &self,
        address: IpAddr,
        proxies: &Proxies,
    ) -> Result<Permits, Refused> {
        let address = if proxies.is_trusted(address) { None } else { Some(address) };
        let socket = self.acquire_socket(&self.sockets, address);
        if self.open_sockets() >= self.limits.load().shortage_threshold {
            self.shortage.notify_waiters();
        }

        // The socket needs both a socket permit and a handshake permit, or else an overflow permit.
        match socket.and_then(|socket| Ok((socket, self.handshakes.acquire(address)?))) {
            Ok((socket, handshake)) => {
                let handshake = Some(HandshakePermit::new(handshake, &self.handshakes_gauge));
                Ok(Permits { socket: Some(socket), handshake, ..Permits::default() })
            }
            Err(exceeded) => self.acquire_overflow(address, exceeded),
        }
    }

    /// Applies the limits for a new client, once its request is known. The rate is checked last, so
    /// that a client that is rejected for another reason does not use it up.
    pub(super) fn admit_new(&self, permits: &mut Permits, client: IpAddr) -> Result<(), Refused> {
        // Behind a proxy, the permits count towards the client's address only from now on.
        permits.attribute_new(client)?;

        let limits = self.limits.load();
        if limits.memory.as_ref().is_some_and(MemoryLimit::is_exceeded) {
            return Err(Refused::Memory);
        }

        let Some(throttle) = limits.rate else { return Ok(()) };
        let sender = Sender { client: Some(sender_id(&Network::for_client(client))), api: None };
        self.connect_rate
            .lock()
            .take(Instant::now(), throttle, sender)
            .map_err(|_| Refused::TooFast)
    }

    /// Acquires the permits for an exempt socket, which may exceed the limits for new clients.
    /// Fails only for lack of files or of overflow permits.
    pub(super) fn admit_exempt(
        &self,
        permits: &mut Permits,
        client: IpAddr,
    ) -> Result<(), Refused> {
        // Count the permits towards the client's address. If it already has too many, the socket
        // continues like one that has arrived beyond the limits.
        if let Err(exceeded) = permits.attribute(client) {
            *permits = self.acquire_overflow(Some(client), exceeded)?;
        }

        // A socket with only an overflow permit still needs a socket permit, if necessary from
        // `extra`.
        let has_only_overflow_permit = permits.exceeded.take().is_some();
        if has_only_overflow_permit {
            let acquire_from = |pool| self.acquire_socket(pool, Some(client));
            permits.socket =
                Some(acquire_from(&self.sockets).or_else(|_| acquire_from(&self.extra))?);
        }
        Ok(())
    }

    /// Acquires a permit from `pool`, unless all files for sockets are in use.
    fn acquire_socket(
        &self,
        pool: &PermitPool,
        address: Option<IpAddr>,
    ) -> Result<PoolPermit, Refused> {
        if self.open_sockets() >= self.limits.load().open_max {
            return Err(Refused::TooMany);
        }
        pool.acquire(address)
    }

    fn open_sockets(&self) -> u64 {
        self.sockets.taken() + self.extra.taken()
    }

    /// Acquires an overflow permit for a socket that is beyond the limit `exceeded`. If none is
    /// left, it fails with that limit.
    fn acquire_overflow(
        &self,
        address: Option<IpAddr>,
        exceeded: Refused,
    ) -> Result<Permits, Refused> {
        let permit = self.overflow.acquire(address).map_err(|_| exceeded)?;
        let handshake = Some(HandshakePermit::new(permit, &self.handshakes_gauge));
        Ok(Permits { handshake, exceeded: Some(exceeded), ..Permits::default() })
    }

    /// A random delay for `Retry-After`, in whole seconds, so that clients that were rejected
    /// together do not reconnect together.
    pub(super) fn retry_after_s(&self) -> u64 {
        let random = getrandom::u64().unwrap_or_default();
        1 + random % self.limits.load().retry_after_max.as_secs().max(1)
    }

    /// The response to a request that exceeds a limit.
    pub(super) fn limit_response(&self, reason: Refused) -> HttpResponse {
        let response = match reason {
            Refused::TooManyOfAddress | Refused::TooManyOfStage | Refused::Overloaded => {
                HttpResponse::message(429, "Too Many Requests")
            }
            _ => HttpResponse::message(503, "Service Unavailable"),
        };
        response.with_header("Retry-After", &self.retry_after_s().to_string())
    }

    /// Rejects a socket that has got no permit, without reading its request. Closes it gracefully
    /// if a permit of `lingering` is free.
    pub(super) fn reject_socket(&self, stream: TcpStream, reason: Refused, tasks: &TaskTracker) {
        let status = match reason {
            Refused::TooManyOfAddress => "429 Too Many Requests",
            _ => "503 Service Unavailable",
        };
        let response = format!(
            "HTTP/1.1 {status}\r\nRetry-After: {}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            self.retry_after_s()
        );

        // The send buffer of a new socket has room for the response.
        let _ = stream.try_write(response.as_bytes());

        if let Ok(permit) = self.lingering.clone().try_acquire_owned() {
            tasks.spawn(async move {
                let mut stream = stream;
                lingering_close::close(&mut stream).await;
                drop(permit);
            });
        }
    }
}

impl AdmissionLimits {
    fn new(settings: &EdgeSettings, files: &FileBudget) -> AdmissionLimits {
        AdmissionLimits {
            open_max: files.open_max,
            shortage_threshold: files.sockets_max - files.sockets_max / 16,
            rate: settings.connects_throttle(),
            memory: settings.memory_bytes_max.0.map(MemoryLimit::new),
            retry_after_max: settings.retry_after_max_s.0,
            handshake_timeout: settings.handshake_timeout_ms.0,
            head: HeadLimits::new(settings),
        }
    }
}

impl FileBudget {
    /// Divides `files_max` between the pools. `open` is the number of sockets that are already
    /// open. They keep their files, even if they exceed the new limit.
    fn new(settings: &EdgeSettings, files_max: u64, open: u64) -> FileBudget {
        let unreserved = files_max - FileBudget::reserve(files_max);
        let sockets_max = settings.connections_max.0.unwrap_or(u64::MAX).min(unreserved);
        let usable = files_max - FileBudget::lingering_max(files_max);

        // Overflow permits get at most half of the files that ordinary sockets leave. The rest is
        // for the pool `extra`.
        let left = usable - sockets_max.max(open).min(unreserved);
        let handshakes_max = settings.handshakes_max.0.unwrap_or(u64::MAX);
        let overflow_max = handshakes_max.clamp(OVERFLOW_MIN, OVERFLOW_MAX).min(left / 2);
        FileBudget { sockets_max, overflow_max, open_max: usable - overflow_max }
    }

    /// Returns the number of files that new clients never get.
    fn reserve(files_max: u64) -> u64 {
        (files_max / 16).min(RESERVE_MAX)
    }

    /// Returns the number of files for rejected sockets that are closed gracefully.
    fn lingering_max(files_max: u64) -> u64 {
        FileBudget::reserve(files_max) / 4
    }
}

impl MemoryLimit {
    fn new(bytes_max: u64) -> MemoryLimit {
        if cfg!(not(target_os = "linux")) {
            tracing::warn!("`edge.memory_bytes_max` has no effect: it needs Linux");
        }
        MemoryLimit { bytes_max, last_measurement: Mutex::new((None, false)) }
    }

    /// Whether the process uses more memory than the limit. A recent measurement is reused.
    fn is_exceeded(&self) -> bool {
        let now = Instant::now();
        let mut last = self.last_measurement.lock();
        let (measured_at, is_exceeded) = &mut *last;
        if measured_at.is_none_or(|at| now.duration_since(at) >= MEMORY_CHECK_INTERVAL) {
            *measured_at = Some(now);
            // If the system does not report the memory, no connection is rejected.
            *is_exceeded = resident_bytes().is_some_and(|bytes| bytes > self.bytes_max);
        }
        *is_exceeded
    }
}

/// Returns the resident memory of the process. `None` if the system does not report it.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use posthorn_config::parsing::values::Limit;

    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn the_memory_limit_applies_to_the_resident_size() {
        let bytes = resident_bytes().expect("Linux reports it");
        assert!(bytes > 1024 * 1024, "{bytes}");
        assert!(MemoryLimit::new(1).is_exceeded());
        assert!(!MemoryLimit::new(1 << 50).is_exceeded());
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn connections_are_rejected_while_memory_is_short() {
        let memory_bytes_max = Limit(Some(1));
        let settings = EdgeSettings { memory_bytes_max, ..EdgeSettings::default() };
        let admission = ListenerAdmission::new(&settings, u64::MAX, Gauge::noop());
        assert_eq!(enter(&admission, 1, ListenerAdmission::admit_new).err(), Some(Refused::Memory));
    }

    #[test]
    fn the_rate_does_not_count_connections_over_another_limit() {
        let settings = EdgeSettings {
            connections_max: Limit(Some(1)),
            connects_per_s_max: Limit(Some(1)),
            connects_burst_max: Some(2),
            ..EdgeSettings::default()
        };
        let admission = ListenerAdmission::new(&settings, u64::MAX, Gauge::noop());
        let enter = || enter(&admission, 1, ListenerAdmission::admit_new);
        let first = enter();
        assert!(first.is_ok());
        for _ in 0..3 {
            assert_eq!(enter().err(), Some(Refused::TooMany));
        }
        drop(first);
        assert!(enter().is_ok(), "a token was left");
        assert_eq!(enter().err(), Some(Refused::TooFast));
        assert!((1..=10).contains(&admission.retry_after_s()));
    }

    #[test]
    fn sockets_beyond_the_limits_stay_within_the_files() {
        let admission = ListenerAdmission::new(&EdgeSettings::default(), 160, Gauge::noop());
        let mut held = Vec::new();
        let mut fill = |admit: Admit| {
            let before = held.len();
            for host in 0..=255 {
                let opened = enter(&admission, host, admit);
                held.extend(opened.map(|permits| Permits { handshake: None, ..permits }));
            }
            held.len() - before
        };
        assert_eq!(
            (fill(ListenerAdmission::admit_new), fill(ListenerAdmission::admit_exempt)),
            (150, 4)
        );
        // Probes still get a permit, but silent sockets only these few.
        let unread: Vec<_> =
            (0..=255).flat_map(|host| enter(&admission, host, |_, _, _| Ok(()))).collect();
        assert_eq!((unread.len(), admission.lingering.available_permits()), (4, 2));
    }

    #[test]
    fn sockets_stay_within_the_files_when_a_reload_changes_the_limit() {
        let limited = EdgeSettings { connections_max: Limit(Some(10)), ..EdgeSettings::default() };
        let admission = ListenerAdmission::new(&EdgeSettings::default(), 160, Gauge::noop());
        let fill = |admit: Admit| -> Vec<Permits> {
            let opened = (0..=255).flat_map(|host| enter(&admission, host, admit));
            opened.map(|permits| Permits { handshake: None, ..permits }).collect()
        };
        let before = fill(ListenerAdmission::admit_new);
        admission.set_limits(&limited);
        assert_eq!(fill(ListenerAdmission::admit_new).len(), 0);
        assert_eq!(before.len() + fill(ListenerAdmission::admit_exempt).len(), 154);
        drop(before);
        assert_eq!(fill(ListenerAdmission::admit_new).len(), 10);
        let returned = fill(ListenerAdmission::admit_exempt);
        admission.set_limits(&EdgeSettings::default());
        assert_eq!(returned.len() + fill(ListenerAdmission::admit_new).len(), 154);
    }

    type Admit = fn(&ListenerAdmission, &mut Permits, IpAddr) -> Result<(), Refused>;

    /// Opens a socket from the address 192.0.2.`host`, and admits its request with `admit`.
    fn enter(admission: &ListenerAdmission, host: u8, admit: Admit) -> Result<Permits, Refused> {
        let address = [192, 0, 2, host].into();
        let mut permits = admission.acquire_permits(address, &Proxies::default())?;
        admit(admission, &mut permits, address).map(|()| permits)
    }
}
