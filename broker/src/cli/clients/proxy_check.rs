//! Keeps `posthorn bans block` from locking out all clients by mistake.
//!
//! Behind a proxy that the nodes do not trust, every client has the proxy's address. So an address
//! that has most of a stage's connections is probably the proxy's.

use std::net::IpAddr;
use std::time::Duration;

use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::{BusiestKind, ListBusiestRequest, ListConnectionsRequest};
use posthorn_types::network::Network;

use crate::cli::api_client::access::ApiAccess;
use crate::cli::{Exit, print};

/// The number of listed connections that is enough as a sample. Their order does not depend on
/// their addresses.
const SAMPLE_SIZE: u16 = 1000;
/// An address with fewer connections is not taken for a proxy's.
const SUSPICIOUS_MIN: u64 = 3;
/// The most rows that `ListBusiest` returns.
const BUSIEST_MAX: u32 = 100;
/// The longest time for which the check delays a block.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A block of an address or a network that is about to be made.
pub(super) struct AddressBlock<'a> {
    pub(super) api_id: &'a str,
    pub(super) stage: &'a str,
    pub(super) address: &'a str,
}

/// Some connections of the stage, and how many of them the block would close.
#[derive(Default)]
struct Sample {
    blocked: u64,
    total: u64,
}

impl AddressBlock<'_> {
    /// Warns if the address has most of the stage's connections. At a terminal, it then asks for a
    /// confirmation, and fails without one.
    ///
    /// If the connections cannot be counted, the block goes ahead, because it may be urgent.
    pub(super) async fn confirm_if_proxy(&self, access: &ApiAccess) -> Result<(), Exit> {
        let sample = tokio::time::timeout(CHECK_TIMEOUT, self.sample(access)).await;
        let Ok(Some(Sample { blocked, total })) = sample else { return Ok(()) };
        if blocked < SUSPICIOUS_MIN || blocked <= total / 2 {
            return Ok(());
        }

        let AddressBlock { api_id, stage, address } = self;
        print::warning(&format!(
            "{address} has most connections of {api_id}/{stage} ({blocked} of {total} checked). If it is \
             your proxy or load balancer, the block locks out every client. To see the clients' own \
             addresses, set `edge.trusted_proxies`"
        ));
        if !print::can_confirm() || print::confirm() {
            return Ok(());
        }
        Err(print::fail(Exit::Failed, &format!("{address} was not blocked"), None))
    }

    async fn sample(&self, access: &ApiAccess) -> Option<Sample> {
        // The node reports an invalid address.
        let network = self.address.parse().ok()?;
        match self.sample_listed(access, network).await {
            Some(sample) => Some(sample),
            // The permission `operate` allows blocks and `ListBusiest`, but no lists.
            None => self.sample_active(access, network).await,
        }
    }

    /// Counts the first connections in the stage's list.
    async fn sample_listed(&self, access: &ApiAccess, network: Network) -> Option<Sample> {
        let mut client = ConnectionServiceClient::new(access.channel.clone());
        let mut request = ListConnectionsRequest {
            page_size: SAMPLE_SIZE.into(),
            api_id: self.api_id.to_owned(),
            stage: self.stage.to_owned(),
            ..ListConnectionsRequest::default()
        };
        let mut sample = Sample::default();
        loop {
            let response = client.list_connections(access.request(request.clone())).await;
            let page = response.ok()?.into_inner();
            for connection in &page.connections {
                sample.total += 1;
                if connection.source_ip.parse().is_ok_and(|ip| network.contains(ip)) {
                    sample.blocked += 1;
                }
            }
            if page.next_page_token.is_empty() || sample.total >= u64::from(SAMPLE_SIZE) {
                return Some(sample);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Counts the connections with recent messages, as `posthorn top addresses` shows them.
    async fn sample_active(&self, access: &ApiAccess, network: Network) -> Option<Sample> {
        let request = access.request(ListBusiestRequest {
            kind: BusiestKind::Addresses.into(),
            api_id: self.api_id.to_owned(),
            stage: self.stage.to_owned(),
            count: BUSIEST_MAX,
            ..ListBusiestRequest::default()
        });
        let response = AdminServiceClient::new(access.channel.clone()).list_busiest(request).await;

        // The row of an IPv6 client is its /64 network, which may be larger than the blocked one.
        let enclosing = Network::for_client(first_address(self.address)?);
        let mut sample = Sample::default();
        for row in response.ok()?.into_inner().rows {
            sample.total += row.connections;
            let address = first_address(&row.address);
            if address.is_some_and(|ip| network.contains(ip) || enclosing.contains(ip)) {
                sample.blocked += row.connections;
            }
        }
        Some(sample)
    }
}

/// Parses an address, or the address in a network such as `2001:db8::/64`.
fn first_address(network: &str) -> Option<IpAddr> {
    network.split('/').next()?.parse().ok()
}
