//! The networks by which limits, operators and bans group the addresses of clients.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

/// An IP network with only one form: the bits after its prefix are zero, and an IPv4 address is
/// never mapped to IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network(IpNet);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be an IP address, or a network such as 192.0.2.0/24")]
pub struct NotANetwork;

impl Network {
    /// Returns the network that counts as one client. That is a single IPv4 address, or the /64
    /// network of an IPv6 address, in which a client can choose freely.
    pub fn for_client(address: IpAddr) -> Network {
        Network::within(address, 64)
    }

    /// Returns the network that counts as one site. That is a single IPv4 address, or the /48
    /// network of an IPv6 address, which providers assign to a customer on request.
    pub fn for_site(address: IpAddr) -> Network {
        Network::within(address, 48)
    }

    /// Returns the network of `ipv6_length` bits around an IPv6 address, or a single IPv4 address.
    /// `ipv6_length` must be more than 32.
    fn within(address: IpAddr, ipv6_length: u8) -> Network {
        // An IPv4 address is shorter than `ipv6_length`, so `around` returns `None` for it.
        Network::around(address, ipv6_length).unwrap_or(Network(address.to_canonical().into()))
    }

    pub fn prefix_length(self) -> u8 {
        self.0.prefix_len()
    }

    /// Formats the network like `Display`, but omits the prefix length of a single IPv4 address.
    pub fn name(self) -> String {
        match self.0 {
            IpNet::V4(network) if network.prefix_len() == 32 => network.addr().to_string(),
            network => network.to_string(),
        }
    }

    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }

    /// Returns the network with this prefix length that contains `address`, or `None` if the
    /// address is shorter than the prefix.
    pub fn around(address: IpAddr, prefix_length: u8) -> Option<Network> {
        Some(Network(IpNet::new(address.to_canonical(), prefix_length).ok()?.trunc()))
    }
}

impl FromStr for Network {
    type Err = NotANetwork;

    fn from_str(text: &str) -> Result<Network, NotANetwork> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(Network(address.to_canonical().into()));
        }
        let network: IpNet = text.parse().map_err(|_| NotANetwork)?;
        Network::around(network.addr(), network.prefix_len()).ok_or(NotANetwork)
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
