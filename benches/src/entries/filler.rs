//! A real node that also commits entries without sockets, each with a user. A file beside its configuration tells it what to do.

use std::error::Error;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use posthorn::node::Node;
use posthorn_api_gateway::event::connection_info::{Authorized, ConnectionInfo, StageEndpoint};
use posthorn_chaos::management::now_ms;
use posthorn_cluster::directory::TopicChange;
use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_config::Config;
use posthorn_consensus::Consensus;
use posthorn_fabric::PROTOCOL_VERSIONS;
use posthorn_types::ids::{ConnectionId, NodeRun};
use posthorn_types::message::topic::{Audience, Topic};
use tokio::sync::watch;

use crate::users::{self, APP};

/// Instead of a number of entries: lengthen the log, so that a snapshot becomes due.
pub const LENGTHEN: &str = "lengthen";
const BATCH: u64 = 2048;
const FILLING_BYTES: usize = 200_000;
const PAUSE: Duration = Duration::from_millis(100);
const BROWSER: &str = "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0";

struct Filler {
    consensus: Consensus,
    endpoint: Arc<StageEndpoint>,
    entries: u64,
    last: Option<ConnectionInfo>,
}

pub fn orders_path(config: &Path) -> PathBuf {
    config.with_extension("orders")
}

/// Runs until the process is killed.
pub async fn serve(path: &Path) -> Result<(), Box<dyn Error>> {
    let config = Config::load(path).map_err(|errors| format!("{errors:?}"))?;
    let _log = posthorn_telemetry::start_log(&config.log)?;
    let node = Node::start(config, PROTOCOL_VERSIONS).await?;
    let at = node.listening();
    println!("listening edge={} api={} admin={}", at.edge, at.api, at.admin);
    let [api_id, stage, domain_name, host] =
        [APP, APP, "example.com", "example.com"].map(Arc::from);
    let endpoint = Arc::new(StageEndpoint { api_id, stage, domain_name, host });
    let filler = Filler { consensus: node.consensus(), endpoint, entries: 0, last: None };
    tokio::spawn(filler.obey(orders_path(path)));
    let (_hangup, hangups) = watch::channel(());
    Ok(Box::pin(node.run(hangups)).await?)
}

impl Filler {
    async fn obey(mut self, orders: PathBuf) {
        loop {
            let order = std::fs::read_to_string(&orders).unwrap_or_default();
            let missing = order.parse().unwrap_or(0_u64).saturating_sub(self.entries);
            let changes = match order == LENGTHEN {
                true => self.lengthen(),
                false => (0..missing.min(BATCH)).flat_map(|_| self.open()).collect(),
            };
            match self.consensus.lease().run().filter(|_| !changes.is_empty()) {
                Some(run) => self.commit(run, changes).await,
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    fn open(&mut self) -> [DirectoryChange; 2] {
        self.entries += 1;
        let user = users::name(std::process::id(), self.entries);
        let info = ConnectionInfo {
            connection: ConnectionId::from_random(posthorn_base::ids::random()),
            endpoint: self.endpoint.clone(),
            source_ip: Ipv4Addr::from_bits(self.entries as u32).into(),
            user_agent: Some(BROWSER.into()),
            connected_at_ms: now_ms(),
            api_key: None,
            authorized: Some(Box::new(Authorized {
                claim_types: None,
                principal_id: user.as_str().into(),
                context: Vec::new(),
            })),
            signer: None,
        };
        let (api, stage) = (self.endpoint.api_id.clone(), self.endpoint.stage.clone());
        let topic = Topic { api, stage, audience: Audience::User(user.into()) }.id();
        let opened = DirectoryChange::Opened(info.connection, info.encode().into());
        self.last = Some(info);
        [DirectoryChange::Topic(TopicChange { topic, is_added: true }), opened]
    }

    /// Gives the last entry a long user, again and again.
    fn lengthen(&self) -> Vec<DirectoryChange> {
        let user = "x".repeat(FILLING_BYTES);
        let amend = |info: &ConnectionInfo| {
            DirectoryChange::Amended(info.connection, info.encode_with_user(Some(&user)).into())
        };
        self.last.iter().map(amend).collect()
    }

    async fn commit(&self, run: NodeRun, changes: Vec<DirectoryChange>) {
        let (registrar, mut last) = (self.consensus.registrar(), None);
        for change in changes {
            last = registrar.change(run, change);
        }
        registrar.committed(run, last).await;
    }
}
