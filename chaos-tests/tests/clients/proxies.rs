//! nginx and HAProxy stand in front of three nodes, with the configurations of the documentation.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use posthorn_chaos::backend::Backend;
use posthorn_chaos::certificates::Authority;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::{Cluster, own_ip};
use posthorn_chaos::hub_key::hub_token;
use posthorn_chaos::reliable::{self, RELIABLE, await_copies};
use posthorn_chaos::{eventually, raw, tools};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::process::Child;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tungstenite::client::IntoClientRequest as _;

const CLIENT: [u8; 4] = [127, 0, 0, 77];

struct Installation {
    _proxy: Child,
    cluster: Cluster,
    backend: Backend,
    authority: Authority,
    address: SocketAddr,
}

impl Installation {
    async fn start(program: &str) -> Installation {
        let backend = Backend::start(|_| (200, String::new())).await;
        let is_nginx = program == "nginx";
        let edge = format!(", trusted_proxies: [127.0.0.1], proxy_protocol: {}", !is_nginx);
        let cluster = reliable::start_with(&backend, &edge, "connection_copies: 2").await;
        let (folder, authority) = (cluster.folder(), Authority::new());
        authority.issue(&["chat.test"]).write(folder, "chat");
        let both = ["chat.pem", "chat.key"].map(|name| std::fs::read(folder.join(name)).unwrap());
        std::fs::write(folder.join("chat.both"), both.concat()).unwrap();
        let address = TcpListener::bind((own_ip(), 0)).unwrap().local_addr().unwrap();
        let config = match is_nginx {
            true => include_str!("../../../docs/examples/nginx.conf"),
            false => include_str!("../../../docs/examples/haproxy.cfg"),
        };
        // nginx must write only into this folder.
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = temporary.map(|kind| format!("{kind}_temp_path {kind};")).concat();
        let mut config = config
            .replace("http {", &format!("http {{ {temporary}"))
            .replace("/var/log/nginx", folder.to_str().unwrap())
            .replace("0.0.0.0:443", &address.to_string())
            .replace("/etc/ssl", folder.to_str().unwrap());
        for node in 0..3 {
            let edge = cluster.node(node).at("edge").to_string();
            config = config.replace(&format!(" 10.0.0.{}:8080", node + 1), &format!(" {edge}"));
        }
        std::fs::write(folder.join("proxy.conf"), config).unwrap();
        let arguments: &[&str] = match is_nginx {
            true => &[
                "-p",
                ".",
                "-c",
                "proxy.conf",
                "-e",
                "proxy.log",
                "-g",
                "daemon off; master_process off; pid pid;",
            ],
            false => &["-q", "-n", "100", "-f", "proxy.conf"],
        };
        let proxy = tools::installed(program).current_dir(folder).args(arguments).spawn().unwrap();
        Installation { _proxy: proxy, cluster, backend, authority, address }
    }

    /// Like the libraries, it tries again after an error.
    async fn connect(&self, path: &str) -> Client<TlsStream<TcpStream>> {
        eventually("a connection through the proxy", || async {
            let stream = raw::connect_from(CLIENT.into(), self.address).await.ok()?;
            let tls = TlsConnector::from(Arc::new(self.authority.client(rustls::ALL_VERSIONS)));
            let stream = tls.connect("chat.test".try_into().unwrap(), stream).await.ok()?;
            let mut request = format!("wss://chat.test{path}").into_client_request().unwrap();
            if path.starts_with("/client/") {
                request.headers_mut().insert("sec-websocket-protocol", RELIABLE.parse().unwrap());
            }
            let opened = Box::pin(tokio_tungstenite::client_async(request, stream)).await;
            Some(Client::from(opened.ok()?.0))
        })
        .await
    }
}

async fn a_client_keeps_its_address_and_survives_its_node(program: &str) {
    let mut all = Installation::start(program).await;
    let claims = json!({ "webpubsub.group": "room", "role": "webpubsub.sendToGroup" });
    let token = hub_token("/client/hubs/dev", &claims);
    let mut client = all.connect(&format!("/client/hubs/dev?access_token={token}")).await;
    let first: Value = serde_json::from_str(&client.text().await).unwrap();
    let event = all.backend.event().await;
    assert_eq!(event["requestContext"]["identity"]["sourceIp"], "127.0.0.77");
    assert_eq!(event["headers"]["X-Forwarded-Proto"], "https");
    assert_eq!(event["headers"]["X-Forwarded-Port"], all.address.port().to_string());

    await_copies(&all.cluster, 1).await;
    let publish = |data: u8| {
        json!({ "type": "sendToGroup", "group": "room", "dataType": "json", "data": data, "ackId": data }).to_string()
    };
    client.send(&publish(1)).await;
    while !client.text().await.contains(r#""success":true"#) {}
    for node in 0..3 {
        if all.cluster.metric(node, "posthorn_connections").await == Some(1.0) {
            all.cluster.take(node).kill().await;
            break;
        }
    }
    assert_eq!(all.cluster.running().len(), 2);
    let [id, token] =
        ["connectionId", "reconnectionToken"].map(|name| first[name].as_str().unwrap());
    let query = format!("awps_connection_id={id}&awps_reconnection_token={token}");
    let mut client = all.connect(&format!("/client/hubs/dev?{query}")).await;
    for number in [1, 2] {
        let message: Value = serde_json::from_str(&client.text().await).unwrap();
        assert_eq!((&message["sequenceId"], &message["data"]), (&json!(number), &json!(number)));
        client.send(&publish(number + 1)).await;
    }
    assert_eq!(all.backend.drain().await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_nginx() {
    a_client_keeps_its_address_and_survives_its_node("nginx").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_haproxy() {
    a_client_keeps_its_address_and_survives_its_node("haproxy").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes three minutes"]
async fn idle_clients_stay() {
    let stays = async |program| {
        let all = Installation::start(program).await;
        let mut socket = all.connect("/dev").await.into_inner();
        let pings = async {
            while futures_util::StreamExt::next(&mut socket)
                .await
                .is_some_and(|frame| frame.is_ok_and(|frame| frame.is_ping()))
            {}
        };
        let ended = tokio::time::timeout(Duration::from_secs(185), pings).await;
        assert!(ended.is_err(), "{program} closed the connection");
    };
    tokio::join!(stays("nginx"), stays("haproxy"));
}
