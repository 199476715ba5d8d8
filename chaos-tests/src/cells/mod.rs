//! Several clusters that are each other's cells. `cells[1]` is the cluster of cell 1.
//!
//! Each direction between two cells has its own [`Link`]. Nodes keep their ports when they restart.

mod link;
pub mod observed;
mod settings;

use std::ops::{Index, IndexMut};
use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::signal::Signal;
use posthorn_proto::v1::GetConnectionRequest;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use tonic::Status;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic_types::StatusExt as _;

pub use self::link::Link;
pub use self::settings::{
    ACCESS_KEY_ID, CellSettings, LINK_TOKEN, Other, TOKEN, backend_principal, principal,
};
use crate::certificates::Authority;
use crate::cluster::{Cluster, ClusterBuilder};
use crate::{authorized, eventually, post};

/// Between cells that are [`Distance::Far`].
pub const ROUND_TRIP: Duration = Duration::from_millis(150);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distance {
    /// No delay, and no TLS.
    Near,
    /// [`ROUND_TRIP`], and TLS at the API listeners.
    Far,
}

pub struct Cells {
    clusters: Vec<Cluster>,
    /// By the calling cell, and then by the called one.
    links: Vec<Vec<Link>>,
    /// Absent without TLS.
    authority: Option<Authority>,
}

impl Cells {
    /// Starts cells with the numbers from 0, and waits for their links. `describe` must not set `api` or `principals`.
    pub async fn start(
        count: usize,
        distance: Distance,
        describe: impl Fn() -> ClusterBuilder,
    ) -> Cells {
        let mut cells = Cells::prepare(count, distance, describe).await;
        cells.bring_up(&(0..count).collect::<Vec<_>>()).await;
        cells.await_links().await;
        cells
    }

    /// Prepares files and links, but starts no process.
    pub async fn prepare(
        count: usize,
        distance: Distance,
        describe: impl Fn() -> ClusterBuilder,
    ) -> Cells {
        let mut cells = Cells {
            clusters: Vec::new(),
            links: Vec::new(),
            authority: (distance == Distance::Far).then(Authority::new),
        };
        let round_trip = match distance {
            Distance::Near => Duration::ZERO,
            Distance::Far => ROUND_TRIP,
        };
        for _ in 0..count {
            cells.clusters.push(cells.prepare_cluster(describe()));
            cells.links.push(join_all((0..count).map(|_| Link::open(round_trip))).await);
        }
        for cell in 0..count {
            cells.configure(cell, &cells.settings(cell));
        }
        cells
    }

    /// Starts all nodes of these cells, and waits until they are ready.
    pub async fn bring_up(&mut self, cells: &[usize]) {
        let clusters = self.clusters.iter_mut().enumerate();
        let clusters = clusters.filter(|(cell, _)| cells.contains(cell));
        join_all(clusters.map(|(_, cluster)| cluster.bring_up(0..cluster.len()))).await;
        for links in &self.links {
            for cell in cells {
                links[*cell].lead_to(&self[*cell], "api");
            }
        }
    }

    /// Settings with which a cell reaches all others, and accepts their calls.
    pub fn settings(&self, cell: usize) -> CellSettings {
        let others = (0..self.clusters.len()).filter(|other| *other != cell);
        let others = others.map(|other| (other, Other::At(self.url(self.link(cell, other)))));
        let ca_file = self.authority.as_ref().map(|_| "cells-ca.pem");
        CellSettings::new(cell, others.collect(), ca_file)
    }

    /// Writes the configurations of a cell, and makes its running nodes reload them. It does not wait for that.
    pub fn configure(&self, cell: usize, settings: &CellSettings) {
        let token_file = self[cell].folder().join(settings::TOKEN_FILE);
        let draft = token_file.with_extension("new");
        std::fs::write(&draft, &settings.token).expect("the file can be written");
        std::fs::rename(draft, token_file).expect("the file can be renamed");
        self.write(cell, &settings.sections());
    }

    /// The same for a cluster that knows nothing of cells.
    pub fn configure_alone(&self, cell: usize) {
        self.write(cell, &settings::backend_principal());
    }

    pub fn clusters(&self) -> &[Cluster] {
        &self.clusters
    }

    pub fn link(&self, from: usize, to: usize) -> &Link {
        &self.links[from][to]
    }

    /// The links from and to a cell.
    pub fn links_of(&self, cell: usize) -> impl Iterator<Item = &Link> {
        self.links[cell].iter().chain(self.links.iter().map(move |links| &links[cell]))
    }

    /// The URL of a link that leads to API listeners.
    pub fn url(&self, link: &Link) -> String {
        format!("{}://{}", self.scheme(), link.address)
    }

    /// Waits until each running node has a link to each other cell that runs.
    pub async fn await_links(&self) {
        let runs = |cell: &usize| !self[*cell].running().is_empty();
        let running: Vec<_> = (0..self.clusters.len()).filter(runs).collect();
        let mut links = Vec::new();
        for from in &running {
            for to in running.iter().filter(|to| *to != from) {
                let nodes = self[*from].running().into_iter();
                links.extend(nodes.map(|node| await_link(self.channel(*from, node), *to)));
            }
        }
        join_all(links).await;
    }

    /// Waits until no running node of a cell has a link to another.
    pub async fn await_no_link(&self, from: usize, to: usize) {
        let series = format!("posthorn_cell_unreachable{{cell=\"{to}\"}}");
        for node in self[from].running() {
            self[from].await_metric(node, &series, 1.0).await;
        }
    }

    /// A backend's channel to a node. It connects on first use.
    pub fn channel(&self, cell: usize, node: usize) -> Channel {
        self.channel_to(format!("{}://{}", self.scheme(), self[cell].node(node).at("api")))
    }

    pub fn channel_to(&self, url: String) -> Channel {
        let endpoint = Endpoint::from_shared(url).expect("the URL is valid");
        let Some(authority) = &self.authority else { return endpoint.connect_lazy() };
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority.pem()));
        endpoint.tls_config(tls).expect("the certificate is valid").connect_lazy()
    }

    /// Posts a text to a connection, through node 0 of a cell.
    pub async fn post(&self, cell: usize, id: &str, text: &str) -> Result<(), Status> {
        let mut grpc = ConnectionServiceClient::new(self.channel(cell, 0));
        grpc.post_to_connection(authorized(TOKEN, post(id, text))).await.map(drop)
    }

    fn prepare_cluster(&self, builder: ClusterBuilder) -> Cluster {
        let Some(authority) = &self.authority else {
            return builder.settings("api: { listen: \"{ip}:0\" }\n").prepare();
        };
        let api = "api: { listen: \"{ip}:0\", tls: { cert_file: api.pem, key_file: api.key } }\n";
        let cluster = builder.settings(api).file("cells-ca.pem", authority.pem()).prepare();
        authority.issue(&["127.0.0.1", &cluster.ip(0).to_string()]).write(cluster.folder(), "api");
        cluster
    }

    fn write(&self, cell: usize, sections: &str) {
        let cluster = &self[cell];
        for node in 0..cluster.len() {
            cluster.write_config(node, &(cluster.config_with_fixed_ports(node) + sections));
        }
        for node in cluster.running() {
            cluster.node(node).signal(Signal::SIGHUP);
        }
    }

    fn scheme(&self) -> &'static str {
        if self.authority.is_some() { "https" } else { "http" }
    }
}

impl Index<usize> for Cells {
    type Output = Cluster;

    fn index(&self, cell: usize) -> &Cluster {
        &self.clusters[cell]
    }
}

impl IndexMut<usize> for Cells {
    fn index_mut(&mut self, cell: usize) -> &mut Cluster {
        &mut self.clusters[cell]
    }
}

/// Only the other cell can say that a connection with its letter is gone.
async fn await_link(api: Channel, cell: usize) {
    let request = GetConnectionRequest { connection_id: unused_id(cell) };
    eventually(&format!("a link to cell {cell}"), || async {
        let mut grpc = ConnectionServiceClient::new(api.clone());
        let found = grpc.get_connection(authorized(TOKEN, request.clone())).await;
        (reason_of(&found) == "CONNECTION_GONE").then_some(())
    })
    .await;
}

fn unused_id(cell: usize) -> String {
    let letter = ('f'..='z').nth(cell).expect("there are 21 cells");
    format!("{letter}{}", "A".repeat(21))
}

/// The reason of a call's error, or `OK`. It is empty if no node has answered.
pub fn reason_of<T>(result: &Result<T, Status>) -> String {
    match result {
        Ok(_) => "OK".to_owned(),
        Err(status) => status.get_details_error_info().map(|info| info.reason).unwrap_or_default(),
    }
}
