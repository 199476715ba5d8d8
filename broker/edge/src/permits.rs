//! The permits of a client's socket. A *permit* is a guard that counts the socket towards a limit
//! until it is dropped. There are three limits: the node's sockets, its handshakes in progress, and
//! the connections of one stage.
//!
//! A socket beyond the limits gets only an *overflow permit*, with which it can send its request:
//! see `admission`.

use std::net::IpAddr;
use std::sync::Arc;

use metrics::Gauge;
use parking_lot::Mutex;
use posthorn_base::count_limit::CountPermit;
use posthorn_telemetry::{GaugeGuard, Refused};
use posthorn_types::limits::fair_share::{FairShare, NoSlot, TooManyOfAddress};

/// The permits that a socket holds while it is open.
#[derive(Default)]
pub(super) struct Permits {
    /// The permit among the node's sockets. `None` if the client's socket is at another node, or
    /// has only an overflow permit.
    pub(super) socket: Option<PoolPermit>,
    /// The permit among the handshakes, or the overflow permit. `None` once the handshake is
    /// complete.
    pub(super) handshake: Option<HandshakePermit>,
    /// The permit among the connections of the stage. `None` until the stage is known.
    pub(super) stage: Option<CountPermit>,
    /// The limit that was exceeded, if the socket has only an overflow permit. If the socket turns
    /// out to be a new client, this is the reason for its rejection.
    pub(super) exceeded: Option<Refused>,
}

/// The permit of a handshake in progress.
pub(super) struct HandshakePermit {
    permit: PoolPermit,
    _counted: GaugeGuard,
}

/// A limited number of permits, shared fairly between client addresses.
pub(super) struct PermitPool {
    shared: Arc<Mutex<FairShare>>,
    /// The reason for rejecting connections when the pool is full.
    full: Refused,
}

/// One permit in a pool, released on drop.
pub(super) struct PoolPermit {
    shared: Arc<Mutex<FairShare>>,
    /// The client's address, which the permit counts towards. `None` while only a proxy's address
    /// is known.
    address: Option<IpAddr>,
}

impl Permits {
    /// Like [`Permits::attribute`], but an overflow permit is not enough for a new client.
    pub(super) fn attribute_new(&mut self, address: IpAddr) -> Result<(), Refused> {
        if let Some(exceeded) = self.exceeded {
            return Err(exceeded);
        }
        self.attribute(address)
    }

    /// Counts the permits towards the client's address, if only the address of its proxy was known
    /// so far. Fails if the client's address has too many permits.
    pub(super) fn attribute(&mut self, address: IpAddr) -> Result<(), Refused> {
        if let Some(socket) = &mut self.socket {
            socket.attribute(address)?;
        }
        if let Some(handshake) = &mut self.handshake {
            handshake.permit.attribute(address)?;
        }
        Ok(())
    }
}

impl HandshakePermit {
    pub(super) fn new(permit: PoolPermit, gauge: &Gauge) -> HandshakePermit {
        HandshakePermit { permit, _counted: GaugeGuard::new(gauge) }
    }
}

impl PermitPool {
    /// Creates a pool without limits. Once it has limits and is full, it rejects with the label
    /// `full`.
    pub(super) fn new(full: Refused) -> PermitPool {
        PermitPool { shared: Arc::new(Mutex::new(FairShare::new(None, None))), full }
    }

    pub(super) fn set_limits(&self, max: Option<u64>, per_address_max: Option<u64>) {
        self.shared.lock().set_limits(max, per_address_max);
    }

    /// The number of permits in use. It needs no lock: each permit holds one reference to `shared`,
    /// and so does the pool.
    pub(super) fn taken(&self) -> u64 {
        Arc::strong_count(&self.shared) as u64 - 1
    }

    /// Acquires a permit. `address` is `None` if the client's address is not known yet.
    pub(super) fn acquire(&self, address: Option<IpAddr>) -> Result<PoolPermit, Refused> {
        match self.shared.lock().acquire(address) {
            Ok(()) => Ok(PoolPermit { shared: self.shared.clone(), address }),
            Err(NoSlot::Full) => Err(self.full),
            Err(NoSlot::TooManyOfAddress) => Err(Refused::TooManyOfAddress),
        }
    }
}

impl PoolPermit {
    /// Counts the permit towards `address`, unless it already has an address.
    fn attribute(&mut self, address: IpAddr) -> Result<(), Refused> {
        if self.address.is_some() {
            return Ok(());
        }
        let counted = self.shared.lock().attribute(address);
        counted.map_err(|TooManyOfAddress| Refused::TooManyOfAddress)?;
        self.address = Some(address);
        Ok(())
    }
}

impl Drop for PoolPermit {
    fn drop(&mut self) {
        self.shared.lock().release(self.address);
    }
}
