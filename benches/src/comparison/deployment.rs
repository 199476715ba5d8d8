//! The processes of Posthorn or Centrifugo, behind one interface.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;

use super::Comparison;
use super::centrifugo::{self, Centrifugo};
use super::posthorn::{self, Posthorn};
use super::process::Process;
use crate::client::Client;
use crate::usage::{cpu_time, process};

pub struct Deployment {
    pub name: String,
    pub nodes: usize,
    pub server: Server,
}

pub enum Server {
    Posthorn(Box<Posthorn>),
    Centrifugo(Centrifugo),
}

#[derive(Clone, Copy)]
pub enum Group {
    Plain(usize),
    WithHistory(usize),
}

/// Makes the bytes of an HTTP request that publishes a text.
pub type Publish = fn(Group, &str) -> Bytes;

impl Deployment {
    /// Starts one deployment for each binary of Posthorn.
    pub async fn posthorns(
        comparison: &Comparison,
        nodes: u16,
        stage: &str,
    ) -> io::Result<Vec<Deployment>> {
        let mut deployments = Vec::new();
        for (name, binary) in comparison.binaries() {
            let server = Server::Posthorn(Box::new(Posthorn::start(binary, nodes, stage).await?));
            let name = if nodes == 1 {
                format!("{name}, 1 node")
            } else {
                format!("{name}, {nodes} nodes")
            };
            deployments.push(Deployment { name, nodes: nodes.into(), server });
        }
        Ok(deployments)
    }

    pub async fn centrifugo(nodes: u16) -> io::Result<Deployment> {
        let name = match nodes {
            1 => "Centrifugo, 1 node".to_owned(),
            _ => format!("Centrifugo, {nodes} nodes and Redis"),
        };
        let server = Server::Centrifugo(Centrifugo::start(nodes).await?);
        Ok(Deployment { name, nodes: nodes.into(), server })
    }

    /// Returns a member of the group, and frames that it has already received. It gets the messages after the position first.
    pub async fn join(
        &self,
        node: usize,
        group: Group,
        after: Option<&Value>,
    ) -> io::Result<(Client, Bytes)> {
        match &self.server {
            Server::Posthorn(server) => Ok((server.join(node, group, after).await?, Bytes::new())),
            Server::Centrifugo(server) => server.join(node, group, after).await,
        }
    }

    /// The address for backends.
    pub fn api(&self, node: usize) -> SocketAddr {
        match &self.server {
            Server::Posthorn(server) => server.cluster.node(node).at("api"),
            Server::Centrifugo(server) => server.addresses[node],
        }
    }

    pub fn publish(&self) -> Publish {
        match self.server {
            Server::Posthorn(_) => posthorn::publish,
            Server::Centrifugo(_) => centrifugo::publish,
        }
    }

    /// The position in the response to a publish.
    pub fn position(&self, response: &[u8]) -> io::Result<Value> {
        let field = match self.server {
            Server::Posthorn(_) => "position",
            Server::Centrifugo(_) => "result",
        };
        let position = serde_json::from_slice::<Value>(response)?.get_mut(field).map(Value::take);
        position.ok_or_else(|| io::Error::other("the response to a publish has no position"))
    }

    /// The node and the process of Raft's leader.
    pub async fn leader(&self) -> Option<(usize, u32)> {
        let Server::Posthorn(server) = &self.server else { return None };
        let leader = server.cluster.leader().await;
        Some((leader, process(&server.cluster, leader)))
    }

    pub fn processes(&self) -> Vec<u32> {
        match &self.server {
            Server::Posthorn(server) => {
                (0..self.nodes).map(|node| process(&server.cluster, node)).collect()
            }
            Server::Centrifugo(server) => server.processes.iter().map(Process::id).collect(),
        }
    }

    /// The time that all processes have used so far.
    pub fn cpu_time(&self) -> Duration {
        self.processes().into_iter().map(cpu_time).sum()
    }
}
