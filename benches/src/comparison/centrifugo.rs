//! Centrifugo: one node alone, or several with Redis.

use std::io;
use std::net::SocketAddr;
use std::process::Command;

use bytes::Bytes;
use posthorn_chaos::cluster::own_ip;
use posthorn_chaos::raw::frame;
use serde_json::{Value, json};

use super::deployment::Group;
use super::http;
use super::process::Process;
use crate::client::Client;
use crate::frames::TEXT;

const REDIS_PORT: u16 = 9310;
const FIRST_PORT: u16 = 9311;
const API_KEY: &str = "load";
/// Centrifugo's ping, and the answer to it.
pub const PING: &[u8] = b"{}";

pub struct Centrifugo {
    pub addresses: Vec<SocketAddr>,
    /// Of the nodes and of Redis.
    pub processes: Vec<Process>,
}

impl Centrifugo {
    pub async fn start(nodes: u16) -> io::Result<Centrifugo> {
        let ip = own_ip();
        let redis = (nodes > 1).then_some(SocketAddr::new(ip, REDIS_PORT));
        let mut processes = Vec::new();
        if let Some(redis) = redis {
            let mut command = Command::new("redis-server");
            command.args(["--bind", &ip.to_string(), "--port", &REDIS_PORT.to_string()]);
            processes.push(Process::start(command.args(["--save", ""]), redis).await?);
        }
        let addresses: Vec<_> =
            (0..nodes).map(|node| SocketAddr::new(ip, FIRST_PORT + node)).collect();
        for address in &addresses {
            let mut command = Command::new("centrifugo");
            command.args(["-c", "centrifugo-rooms.json"]);
            command.env("CENTRIFUGO_HTTP_SERVER_ADDRESS", ip.to_string());
            command.env("CENTRIFUGO_HTTP_SERVER_PORT", address.port().to_string());
            command.env("CENTRIFUGO_HTTP_API_KEY", API_KEY);
            if let Some(redis) = redis {
                command.env("CENTRIFUGO_ENGINE_TYPE", "redis");
                command.env("CENTRIFUGO_ENGINE_REDIS_ADDRESS", redis.to_string());
            }
            processes.push(Process::start(&mut command, *address).await?);
        }
        Ok(Centrifugo { addresses, processes })
    }

    /// Returns a member of the group, and its first frames. They contain the messages after the position.
    pub async fn join(
        &self,
        node: usize,
        group: Group,
        after: Option<&Value>,
    ) -> io::Result<(Client, Bytes)> {
        let mut subscribe = after.cloned().unwrap_or_default();
        subscribe["channel"] = channel(group).into();
        subscribe["recover"] = after.is_some().into();
        let commands = format!(
            "{}\n{}",
            json!({ "id": 1, "connect": {} }),
            json!({ "id": 2, "subscribe": subscribe })
        );
        let mut client = Client::open(self.addresses[node], "/connection/websocket", "").await?;
        client.send(&frame(0x80 | TEXT, commands.as_bytes())).await?;
        loop {
            let replies = client.next().await?;
            let text = String::from_utf8_lossy(&replies);
            if text.contains(r#""error":"#) {
                return Err(io::Error::other(text));
            }
            if text.contains(r#""id":2"#) {
                return Ok((client, replies));
            }
        }
    }
}

pub fn publish(group: Group, payload: &str) -> Bytes {
    let headers = format!("X-API-Key: {API_KEY}\r\nContent-Type: application/json\r\n");
    let body = format!(r#"{{"channel":"{}","data":"{payload}"}}"#, channel(group));
    http::post("/api/publish", &headers, &body)
}

fn channel(group: Group) -> String {
    match group {
        Group::Plain(number) => format!("user-{number}"),
        Group::WithHistory(number) => format!("room:{number}"),
    }
}
