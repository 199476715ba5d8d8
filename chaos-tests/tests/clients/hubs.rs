//! Clients and backends that use the published SDKs for hubs, against three nodes.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Stdio;

use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::{Cluster, ECHO_API};
use posthorn_chaos::hub_client::UNRELIABLE;
use posthorn_chaos::hub_key::{HUB_KEY, HUB_PRINCIPAL, hub_token};
use posthorn_chaos::hubs::hub_cluster;
use posthorn_chaos::reliable::await_copies;
use posthorn_chaos::tools;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::watch;

use crate::reverse_proxy::{FAILURES, Proxy, recover, start_nodes};

/// Runs a program with the access key and the address of each node.
pub async fn run(mut command: Command, cluster: &Cluster) {
    command
        .arg(HUB_KEY)
        .args((0..3).map(|index| format!("http://{}", cluster.node(index).at("edge"))));
    let output = posthorn_chaos::within("the program to end", command.output()).await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "ok\n", "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sdks_for_javascript_use_every_node() {
    let cluster = hub_cluster(3).start().await;
    let mut command = tools::node("web-pubsub").await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/chat.mjs"));
    run(command, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_invoke_events_and_send_streams() {
    let cluster = hub_cluster(3).start().await;
    let mut command = tools::node("web-pubsub").await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/streams.mjs"));
    run(command, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sdks_for_python_use_every_node() {
    let cluster = hub_cluster(3).start().await;
    let mut command = tools::python("web-pubsub").await.command("python");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/chat.py"));
    run(command, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sdk_for_java_calls_every_node() {
    let cluster = hub_cluster(3).start().await;
    let mut command = tools::java(&["com.azure:azure-messaging-webpubsub:1.4.0"]).await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/Server.java"));
    run(command, &cluster).await;
}

/// Sends all events of the hub `chat` to a webhook.
fn webhook_api(port: &str) -> String {
    format!(
        "
apis:
  chat:
    route_selection_expression: $request.body.action
    routes:
      $connect: {{ target: integrations/webhook }}
      $connected: {{ target: integrations/webhook }}
      $disconnect: {{ target: integrations/webhook }}
      $default: {{ target: integrations/webhook, route_response_selection_expression: $default }}
    integrations:
      webhook:
        integration_type: CLOUD_EVENT
        integration_uri: http://127.0.0.1:{port}/hubs/{{hub}}/
    stages: {{ live: {{}} }}
"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn handlers_of_the_middleware_for_express_get_all_events() {
    let mut command = tools::node("web-pubsub-express").await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/webhooks.mjs"));
    let mut handlers = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(handlers.stdout.take().unwrap()).lines();
    let mut told = async || {
        posthorn_chaos::within("an event", lines.next_line()).await.unwrap().expect("a line")
    };
    let port = told().await.split(' ').next_back().unwrap().to_owned();
    let cluster = hub_cluster(1).apis(webhook_api(&port)).start().await;
    let connect = async |user: &str| {
        let claims = json!({ "sub": user, "plan": "pro" });
        let token = hub_token("/client/hubs/chat", &claims);
        let url = cluster.url(0).replace("/dev", "/client/hubs/chat");
        let protocol = [("sec-websocket-protocol", UNRELIABLE)];
        Client::handshake(&format!("{url}?room=1&access_token={token}"), &protocol).await
    };
    assert_eq!(connect("eve").await.err().unwrap().status, 401);
    assert_eq!(told().await, r#""connect" "eve" ["1"] ["pro"]"#);

    let (mut client, _) = connect("ann").await.unwrap();
    assert_eq!(told().await, r#""connect" "ann" ["1"] ["pro"]"#);
    assert_eq!(told().await, r#""connected" "ann!""#);
    let first = client.json().await;
    assert_eq!(first["userId"], "ann!");
    // The handler has allowed to send to groups, and has added the connection to one.
    client
        .send(r#"{"type":"sendToGroup","group":"a,b","dataType":"text","data":"hi","ackId":1}"#)
        .await;
    let message = r#"{"type":"message","from":"group","group":"a,b","fromUserId":"ann!","dataType":"text","data":"hi"}"#;
    let mut received = [client.text().await, client.text().await];
    received.sort();
    assert_eq!(received, [r#"{"type":"ack","ackId":1,"success":true}"#, message]);
    for (number, data_type, data, answer) in
        [(2, "text", r#""5""#, r#""got 5""#), (3, "json", r#"{"a":1}"#, r#"{"got":{"a":1}}"#)]
    {
        let event = format!(
            r#"{{"type":"event","event":"Say","ackId":{number},"dataType":"{data_type}","data":{data}}}"#
        );
        client.send(&event).await;
        let calls = number - 1;
        assert_eq!(told().await, format!(r#""Say" "ann!" {calls} "{data_type}" {data}"#));
        let reply = format!(
            r#"{{"type":"message","from":"server","dataType":"{data_type}","data":{answer}}}"#
        );
        assert_eq!(client.text().await, reply);
        assert_eq!(
            client.text().await,
            format!(r#"{{"type":"ack","ackId":{number},"success":true}}"#)
        );
    }
    client
        .send(r#"{"type":"event","event":"broken","ackId":4,"dataType":"text","data":"x"}"#)
        .await;
    // The call is repeated three times.
    for _ in 0..4 {
        assert_eq!(told().await, r#""broken" "ann!" 3 "text" "x""#);
    }
    let ack = client.json().await;
    assert_eq!(ack["error"]["name"], "InternalServerError");
    client.close().await;
    assert_eq!(told().await, r#""disconnected" "ann!" 3"#);
}

/// A program that reads and writes lines, such as one of the documented chat room.
struct Guest {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Guest {
    async fn enter(mut command: Command, address: SocketAddr, name: &str) -> Guest {
        command
            .arg(format!("Endpoint=http://{address};AccessKey={HUB_KEY};Version=1.0;"))
            .arg(name);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut guest = Guest { process, lines };
        assert_eq!(guest.hear().await, format!("{name} is in the room"));
        guest
    }

    async fn say(&mut self, text: &str) {
        let input = self.process.stdin.as_mut().unwrap();
        input.write_all(format!("{text}\n").as_bytes()).await.unwrap();
    }

    async fn hear(&mut self) -> String {
        let line = posthorn_chaos::within("a line", self.lines.next_line()).await.unwrap();
        line.expect("the program is running")
    }
}

/// Returns a command for an example in JavaScript, and a copy of the examples in which it runs: modules are looked for
/// beside the script.
async fn example(name: &str, environment: &str) -> (Command, TempDir) {
    // Express serves no files from hidden folders.
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    let mut node = tools::node(environment).await.command();
    let packages = node.as_std().get_envs().find(|(name, _)| *name == "NODE_PATH").unwrap().1;
    std::os::unix::fs::symlink(packages.unwrap(), folder.path().join("node_modules")).unwrap();
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/examples");
    let entries = std::fs::read_dir(examples).unwrap().map(Result::unwrap);
    for file in entries.filter(|entry| entry.path().is_file()) {
        std::fs::copy(file.path(), folder.path().join(file.file_name())).unwrap();
    }
    node.arg(folder.path().join(name));
    (node, folder)
}

/// The application has a list, shows which users are online, and sends notifications to all devices of a user.
/// It goes on when the node of its tabs is killed or frozen.
#[tokio::test(flavor = "multi_thread")]
async fn tabs_of_a_browser_share_the_documented_list() {
    let (mut backend, folder) = example("list.mjs", "web-pubsub-express").await;
    // The backend and the cluster must know each other's address.
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let definition = std::fs::read_to_string(folder.path().join("list.yaml")).unwrap();
    let definition = definition.replace("127.0.0.1:9000", &format!("127.0.0.1:{port}"));
    let mut cluster = start_nodes(definition, HUB_PRINCIPAL.to_owned()).await;
    let proxy = Proxy::in_order(&cluster).await;
    backend.arg(format!("Endpoint=http://{};AccessKey={HUB_KEY};Version=1.0;", proxy.address));
    backend.env("PORT", port.to_string()).stdout(Stdio::piped());
    let mut backend = backend.spawn().unwrap();
    let mut lines = BufReader::new(backend.stdout.take().unwrap()).lines();
    let line = posthorn_chaos::within("the backend to start", lines.next_line()).await.unwrap();
    assert_eq!(line.as_deref(), Some("listening"));

    let mut tabs = tools::node("playwright").await.command();
    tabs.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/hubs/tabs.mjs"));
    let browser = tools::installed("chromium");
    tabs.arg(browser.as_std().get_program()).arg(format!("http://127.0.0.1:{port}"));
    let mut process = tabs.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut tabs = Guest { process, lines };
    for (node, failure) in FAILURES {
        assert_eq!(tabs.hear().await, "ready");
        recover(&mut cluster).await;
        await_copies(&cluster, 3).await;
        failure.hit(&mut cluster, node).await;
        tabs.say(&format!("{failure:?}")).await;
    }
    assert_eq!(tabs.hear().await, "ok");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_chat_rooms_are_one_room_also_when_their_node_is_killed_or_frozen() {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/examples");
    let apis = ECHO_API.replace("dev: {}", "dev: { connection_copies: 2 }");
    let mut cluster = start_nodes(apis, HUB_PRINCIPAL.to_owned()).await;
    let proxy = Proxy::in_order(&cluster).await;
    let (node, _folder) = example("hub.mjs", "web-pubsub").await;
    let mut python = tools::python("web-pubsub").await.command("python");
    python.arg(examples.join("hub.py"));

    let mut ann = Guest::enter(node, proxy.address, "ann").await;
    let mut bob = Guest::enter(python, proxy.address, "bob").await;
    ann.say("hello, bob").await;
    assert_eq!(bob.hear().await, "ann: hello, bob");
    bob.say("hello, ann").await;
    assert_eq!(ann.hear().await, "bob: hello, ann");
    for (node, failure) in FAILURES {
        recover(&mut cluster).await;
        await_copies(&cluster, 2).await;
        failure.hit(&mut cluster, node).await;
        ann.say(&format!("{failure:?}")).await;
        bob.say(&format!("{failure:?}")).await;
        assert_eq!(bob.hear().await, format!("ann: {failure:?}"));
        assert_eq!(ann.hear().await, format!("bob: {failure:?}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_chat_rooms_send_a_line_once_although_its_acknowledgement_is_lost() {
    let cluster = start_nodes(ECHO_API.to_owned(), HUB_PRINCIPAL.to_owned()).await;
    let edge = cluster.node(0).at("edge");
    let listener = tokio::net::TcpListener::bind((edge.ip(), 0)).await.unwrap();
    let (relay, is_deaf) = (listener.local_addr().unwrap(), watch::Sender::new(false));
    tokio::spawn(relay_until_deaf(listener, edge, is_deaf.subscribe()));
    let (direct, _folder) = example("hub.mjs", "web-pubsub").await;
    let mut ann = Guest::enter(direct, edge, "ann").await;

    let (node, _folder) = example("hub.mjs", "web-pubsub").await;
    let mut python = tools::python("web-pubsub").await.command("python");
    python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/examples/hub.py"));
    for (name, command) in [("node", node), ("python", python)] {
        let mut guest = Guest::enter(command, relay, name).await;
        for (text, loses_acknowledgement) in [("first", true), ("second", false)] {
            is_deaf.send_replace(loses_acknowledgement);
            guest.say(text).await;
            assert_eq!(ann.hear().await, format!("{name}: {text}"));
        }
    }
}

/// While `is_deaf` is true, clients receive nothing. Their sockets are closed afterwards.
async fn relay_until_deaf(
    listener: tokio::net::TcpListener,
    node: SocketAddr,
    is_deaf: watch::Receiver<bool>,
) {
    while let Ok((client, _)) = listener.accept().await {
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(node).await.unwrap().into_split();
        let mut is_deaf = is_deaf.clone();
        let down = async move {
            tokio::select! {
                biased;
                _ = is_deaf.wait_for(|is_deaf| *is_deaf) => (),
                _ = tokio::io::copy(&mut from_node, &mut to_client) => return,
            }
            drop(is_deaf.wait_for(|is_deaf| !is_deaf).await);
        };
        tokio::spawn(async move {
            tokio::select! {
                () = down => (),
                _ = tokio::io::copy(&mut from_client, &mut to_node) => (),
            }
        });
    }
}
