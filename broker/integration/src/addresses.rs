//! The addresses of backends, and the order in which a connection tries them.
//!
//! Connections are replaced often, so that new pods get calls. A failure of DNS must not make that a failure of calls.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Older addresses may belong to another service by now.
const AGE_MAX: Duration = Duration::from_secs(120);
/// How long a connection waits for DNS if it has earlier addresses.
const WAIT_MAX: Duration = Duration::from_secs(1);
const HOSTS_MAX: usize = 1024;
/// How long an address that did not answer is tried last.
const AVOIDED: Duration = Duration::from_secs(30);

/// The last answer of DNS for each host and port.
#[derive(Default)]
pub(super) struct Addresses(Mutex<BTreeMap<String, (Instant, Vec<SocketAddr>)>>);

/// Addresses that did not answer a connection, and when. DNS may name a pod long after its host has failed.
#[derive(Default)]
pub(super) struct Silent(Mutex<BTreeMap<SocketAddr, Instant>>);

impl Silent {
    pub(super) fn insert(&self, address: SocketAddr, now: Instant) {
        let mut silent = self.0.lock();
        silent.retain(|_, at| now < *at + AVOIDED);
        if silent.len() < HOSTS_MAX {
            silent.insert(address, now);
        }
    }

    pub(super) fn remove(&self, address: SocketAddr) {
        self.0.lock().remove(&address);
    }

    /// Puts the silent addresses last. If the first was one, a random other takes its place, so that no pod gets all its calls.
    pub(super) fn demote(&self, addresses: &mut [SocketAddr], now: Instant) {
        let silent = self.0.lock();
        let is_silent =
            |address: &SocketAddr| silent.get(address).is_some_and(|at| now < *at + AVOIDED);
        let turn = if addresses.first().is_some_and(is_silent) { chance() } else { 0 };
        addresses.sort_by_key(is_silent);
        let others = addresses.partition_point(|address| !is_silent(address));
        addresses[..others].rotate_left(turn.checked_rem(others).unwrap_or(0));
    }
}

impl Addresses {
    pub(super) async fn find(
        &self,
        name: &str,
        look_up: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    ) -> io::Result<Vec<SocketAddr>> {
        let last = self.0.lock().get(name).filter(|(at, _)| at.elapsed() < AGE_MAX).cloned();
        let found = match last {
            None => look_up.await?,
            Some((_, last)) => match tokio::time::timeout(WAIT_MAX, look_up).await {
                Ok(Ok(found)) => found,
                Ok(Err(_)) | Err(_) => return Ok(last),
            },
        };
        let mut known = self.0.lock();
        if known.len() >= HOSTS_MAX {
            known.clear();
        }
        known.insert(name.to_owned(), (Instant::now(), found.clone()));
        Ok(found)
    }
}

/// Puts the addresses of the preferred IP version first, and returns their number. Each `turn` begins with another of them.
pub(super) fn arrange(addresses: &mut [SocketAddr], turn: usize) -> usize {
    let Some(prefers_v4) = addresses.first().map(SocketAddr::is_ipv4) else { return 0 };
    addresses.sort_unstable_by_key(|address| (address.is_ipv4() != prefers_v4, *address));
    let preferred = addresses.partition_point(|address| address.is_ipv4() == prefers_v4);
    addresses[..preferred].rotate_left(turn % preferred);
    preferred
}

pub(super) fn chance() -> usize {
    getrandom::u32().unwrap_or_default() as usize
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn parse<const N: usize>(addresses: [&str; N]) -> Vec<SocketAddr> {
        addresses.map(|address| address.parse().unwrap()).into()
    }

    #[tokio::test]
    async fn the_last_addresses_serve_while_dns_fails_or_hangs() {
        let (addresses, failure) = (Addresses::default(), || ready(Err(io::Error::other("down"))));
        addresses.find("a:1", failure()).await.unwrap_err();
        for own in [parse(["192.0.2.1:1"]), parse(["192.0.2.2:1"])] {
            assert_eq!(addresses.find("a:1", ready(Ok(own.clone()))).await.unwrap(), own);
            assert_eq!(addresses.find("a:1", failure()).await.unwrap(), own);
        }
        assert_eq!(addresses.find("a:1", pending()).await.unwrap(), parse(["192.0.2.2:1"]));
        addresses.find("b:1", failure()).await.unwrap_err();
    }

    #[test]
    fn an_address_that_did_not_answer_is_tried_last_for_a_while() {
        let (silent, now) = (Silent::default(), Instant::now());
        let all = parse(["192.0.2.1:1", "192.0.2.2:1", "192.0.2.3:1"]);
        let order = |at| {
            let mut addresses = all.clone();
            silent.demote(&mut addresses, at);
            addresses
        };
        all[..2].iter().for_each(|address| silent.insert(*address, now));
        assert_eq!(order(now), [all[2], all[0], all[1]]);
        assert_eq!(order(now + AVOIDED), all);
        silent.insert(all[2], now);
        assert_eq!(order(now), all);
    }

    #[test]
    fn a_turn_begins_with_the_same_address_whatever_their_order() {
        let mut addresses = parse(["192.0.2.3:1", "[2001:db8::1]:1", "192.0.2.1:1", "192.0.2.2:1"]);
        assert_eq!(arrange(&mut addresses, 4), 3);
        assert_eq!(
            addresses,
            parse(["192.0.2.2:1", "192.0.2.3:1", "192.0.2.1:1", "[2001:db8::1]:1"])
        );
    }
}
