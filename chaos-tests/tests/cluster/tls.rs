//! TLS of the listeners: certificates by server name, their renewal, and connections without valid
//! TLS. Also the certificates of nodes.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::{SinkExt as _, StreamExt as _};
use nix::sys::signal::Signal;
use posthorn_chaos::backend::{Backend, backend_api};
use posthorn_chaos::certificates::{Authority, dial};
use posthorn_chaos::clock::Clock;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::commands::{CommandOutput, check};
use posthorn_chaos::process::binary;
use posthorn_chaos::{eventually, post, within};
use rustls::pki_types::CertificateDer;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tonic::Code;
use tungstenite::Message;
use tungstenite::handshake::server::{Request, Response};

const DAY: Duration = Duration::from_secs(24 * 3600);
const DIALED: &str = "posthorn_fabric_connections_dialed_total{";
const EXPIRED: &str = "posthorn_peers_refused_total{cause=\"expired_certificate\"}";
const BOTH: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];
const APPLIED: &str = "posthorn_certificate_reloads_total{outcome=\"applied\"}";
const REFUSED: &str = "posthorn_certificate_reloads_total{outcome=\"refused\"}";

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_selected_by_server_name_and_can_be_renewed() {
    let backend =
        Backend::start(|event| (200, event["body"].as_str().unwrap_or_default().to_owned())).await;
    let settings = "edge:\n  listen: \"{ip}:0\"\n  handshake_timeout_ms: 2000\n  tls:\n    \
        cert_file: one.pem\n    key_file: one.key\n    \
        more_certificates: [{ cert_file: two.pem, key_file: two.key }]\n";
    let apis = backend_api(&backend.url());
    let mut cluster = Cluster::of(1).apis(apis).settings(settings).prepare();
    let authority = Authority::new();
    let (one, two) = (authority.issue(&["one.test"]), authority.issue(&["*.two.test"]));
    one.write(cluster.folder(), "one");
    two.write(cluster.folder(), "two");
    cluster.bring_up([0]).await;
    let edge = cluster.node(0).at("edge");

    for version in BOTH {
        let (mut client, shown) = open(edge, "one.test", authority.client(&[version])).await;
        assert_eq!(shown, one.certificate);
        let connect = backend.event_of("CONNECT").await;
        let headers = &connect["headers"];
        assert_eq!(headers["X-Forwarded-Proto"], "https");
        assert_eq!(headers["X-Forwarded-Port"], edge.port().to_string());
        assert_eq!(connect["requestContext"]["domainName"], "one.test");
        // Larger than a TLS record.
        let large = "x".repeat(32 * 1024);
        assert_eq!(echo(&mut client, &large).await, large);
    }
    let (mut veteran, shown) = open(edge, "a.two.test", authority.client(BOTH)).await;
    assert_eq!(shown, two.certificate);

    what_is_no_tls_ends(edge).await;

    // New connections get the renewed certificate. Existing ones stay open.
    let until = Duration::from_secs(2_208_988_800);
    let renewed = authority.issue_until(&["one.test"], SystemTime::UNIX_EPOCH + until);
    renewed.write(cluster.folder(), "one");
    eventually("the renewed certificate", || async {
        let stream = dial(edge, "one.test", authority.client(BOTH)).await.unwrap();
        (shown_by(&stream) == renewed.certificate).then_some(())
    })
    .await;
    cluster.await_metric(0, APPLIED, 1.0).await;
    let expiry = "posthorn_certificate_expiry_timestamp_seconds{section=\"edge.tls\"}";
    cluster.await_metric(0, expiry, until.as_secs_f64()).await;
    std::fs::write(cluster.folder().join("one.pem"), "nonsense").unwrap();
    cluster.await_metric(0, REFUSED, 1.0).await;
    cluster.await_log(0, "one.pem: contains no PEM certificate").await;
    let (_, shown) = open(edge, "one.test", authority.client(BOTH)).await;
    assert_eq!(shown, renewed.certificate);
    renewed.write(cluster.folder(), "one");
    cluster.node(0).signal(Signal::SIGHUP);
    cluster.await_value(0, APPLIED, |value| value >= 3.0).await;
    assert_eq!(echo(&mut veteran, "still here").await, "still here");
}

/// Health checks of load balancers end like this, and timeouts cause an alert.
#[tokio::test(flavor = "multi_thread")]
async fn a_socket_that_is_reset_before_its_first_byte_has_not_timed_out() {
    let settings = "edge: { listen: \"{ip}:0\", insecure: true, \
        tls: { cert_file: one.pem, key_file: one.key } }";
    let mut cluster = Cluster::of(1).settings(settings).prepare();
    Authority::new().issue(&["one.test"]).write(cluster.folder(), "one");
    cluster.bring_up([0]).await;
    let stream = TcpStream::connect(cluster.node(0).at("edge")).await.unwrap();
    cluster.await_metric(0, "posthorn_handshakes", 1.0).await;
    stream.set_zero_linger().unwrap();
    drop(stream);
    cluster.await_metric(0, "posthorn_handshakes_refused_total{cause=\"client_left\"}", 1.0).await;
}

#[test]
fn check_loads_the_certificates_of_each_listener() {
    let cluster = Cluster::of(1).prepare();
    let (good, path) = (cluster.config(0), cluster.config_path(0));
    for (listener, key_file, is_good) in [
        ("edge", "node-0.key", true),
        ("api", "node-0.key", true),
        ("edge", "none.key", false),
        ("api", "none.key", false),
        ("edge", "ca.pem", false),
        ("api", "ca.pem", false),
    ] {
        let (from, tls) = (format!("{listener}: {{"), "tls: { cert_file: node-0.pem, key_file: ");
        assert!(good.contains(&from));
        let text = good.replace(&from, &format!("{from} {tls}{key_file} }},"));
        std::fs::write(&path, text).unwrap();
        let CommandOutput { code, stderr: error, .. } = check(&path);
        let file = cluster.folder().join(key_file).display().to_string();
        if is_good {
            assert!(code == 0 && error.is_empty(), "{error}");
        } else {
            assert_eq!((code, error.lines().count()), (2, 1), "{error}");
            assert!(
                error.contains(&format!(": {listener}.tls: ")) && error.contains(&file),
                "{error}"
            );
        }
    }
}

/// An operator's token, and its hash.
const TOKEN: &str = "an operator's token";
const TOKEN_SHA256: &str = "3237d3f1e7cdfff630531615600299dc2ae4ba17b459a020847aa437d21061af";

#[tokio::test(flavor = "multi_thread")]
async fn commands_use_tls_and_report_a_side_without_it() {
    let tls = "tls: { cert_file: one.pem, key_file: one.key }";
    let settings = format!(
        "edge: {{ listen: \"{{ip}}:0\", {tls} }}\napi: {{ listen: \"{{ip}}:0\", {tls} }}\n\
         principals: {{ operator: {{ permissions: ['*/*/admin'], token_sha256: [{TOKEN_SHA256}] }} }}\n"
    );
    let mut cluster = Cluster::of(1).settings(settings).prepare();
    let authority = Authority::new();
    authority.issue(&[&cluster.ip(0).to_string()]).write(cluster.folder(), "one");
    let ca_file = cluster.folder().join("authority.pem");
    std::fs::write(&ca_file, authority.pem()).unwrap();
    let ca_file = ca_file.to_str().unwrap();
    cluster.bring_up([0]).await;

    let [edge, api, plain] = ["edge", "api", "admin"].map(|listener| cluster.node(0).at(listener));
    let (secure, not_secure) = (format!("wss://{edge}/dev"), format!("ws://{edge}/dev"));
    let (api, plain_api, plain) =
        (api.to_string(), plain.to_string(), format!("wss://{plain}/dev"));
    for (arguments, code, said) in [
        (&["connect", &secure, "--ca-file", ca_file][..], 0, ""),
        (&["connect", &secure], 3, "--ca-file FILE"),
        (&["connect", &not_secure], 3, "use wss://"),
        (&["connect", &plain, "--ca-file", ca_file], 3, "does not use TLS"),
        (&["cluster", "status", "--api", &api, "--ca-file", ca_file], 0, "cluster test"),
        (&["cluster", "status", "--api", &api], 3, "--ca-file FILE"),
        (&["cluster", "status", "--api", &plain_api, "--ca-file", ca_file], 3, "does not use TLS"),
    ] {
        let ended = run_command(arguments, "hello\n").await;
        assert!(ended.0 == Some(code) && ended.1.contains(said), "{arguments:?}: {ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_sends_headers_and_offers_subprotocols() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("ws://{}/dev", listener.local_addr().unwrap());
    let headers = ["--header", "Authorization: Bearer a:b", "--header", "host: chat.example"];
    let subprotocols = ["--subprotocol", "bearer", "--subprotocol", "bearer.t"];
    let arguments =
        [&["connect", &url, "--header", "X-Name: Zoë"][..], &headers, &subprotocols].concat();
    let server = async {
        let (stream, _) = within("a client", listener.accept()).await.unwrap();
        let answer = |request: &Request, mut response: Response| {
            let header = |name| request.headers().get(name).unwrap().to_str().unwrap();
            assert_eq!(header("authorization"), "Bearer a:b");
            assert_eq!(header("host"), "chat.example");
            assert_eq!(request.headers()["x-name"].as_bytes(), "Zoë".as_bytes());
            assert_eq!(header("sec-websocket-protocol"), "bearer, bearer.t");
            let selected = "bearer".parse().unwrap();
            response.headers_mut().insert("sec-websocket-protocol", selected);
            Ok(response)
        };
        let mut socket = tokio_tungstenite::accept_hdr_async(stream, answer).await.unwrap();
        while let Some(Ok(message)) = socket.next().await {
            if message.is_text() {
                socket.send(message).await.unwrap();
            }
        }
    };
    let (ended, ()) = tokio::join!(run_command(&arguments, "hello\n"), server);
    assert!(ended.0 == Some(0) && ended.1.starts_with("hello\n"), "{ended:?}");
}

/// A command's exit code, and its standard output and error.
async fn run_command(arguments: &[&str], input: &str) -> (Option<i32>, String) {
    let mut command = tokio::process::Command::new(binary());
    command.args(arguments).env("POSTHORN_TOKEN", TOKEN).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // A command that fails early does not read its input. Dropping the pipe closes it.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes()).await;
    let output = within("the command to exit", child.wait_with_output()).await.unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), printed)
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_stay_connected_when_certificates_are_replaced_or_expire() {
    let mut cluster = Cluster::of(3).prepare();
    let clock = Clock::build(cluster.folder());
    let [before, after] = [(); 2].map(|()| Authority::new());
    let ca_file = cluster.folder().join("ca.pem");
    std::fs::write(&ca_file, before.pem()).unwrap();
    for node in 0..3 {
        write_identity(&cluster, &before, node, DAY);
        cluster.set_launch(node, clock.environment());
    }
    cluster.bring_up(0..3).await;
    let leader = cluster.leader().await;
    let (expiring, other) = ((leader + 1) % 3, (leader + 2) % 3);

    // Replace the authority: nodes trust both until no node uses a certificate of the old one.
    let scenario = async |rounds: &AtomicU64| {
        go_on(rounds, 1).await;
        let dialed = dialed(&cluster).await;
        std::fs::write(&ca_file, format!("{}{}", before.pem(), after.pem())).unwrap();
        reload(&cluster, 1.0).await;
        for node in 0..3 {
            write_identity(&cluster, &after, node, if node == expiring { DAY } else { 9 * DAY });
        }
        reload(&cluster, 2.0).await;
        std::fs::write(&ca_file, after.pem()).unwrap();
        reload(&cluster, 3.0).await;
        // The certificates with which all connections were made have expired.
        clock.step_to(2 * DAY.as_secs().cast_signed());
        go_on(rounds, 10).await;
        assert_eq!(self::dialed(&cluster).await, dialed, "nodes keep their connections");
    };
    let rounds = AtomicU64::new(0);
    tokio::select! {
        () = scenario(&rounds) => (),
        () = traffic(&cluster, &rounds) => (),
    }

    // New connections use the new certificates, and reject expired ones.
    let mut client = cluster.client(expiring).await;
    let id = client.id().await;
    cluster.take(other).kill().await;
    cluster.bring_up([other]).await;
    cluster.await_value(other, EXPIRED, |value| value > 0.0).await;
    let refused = cluster.grpc(other).await.post_to_connection(post(&id, "")).await.unwrap_err();
    assert!(matches!(refused.code(), Code::Unavailable | Code::DeadlineExceeded), "{refused}");
    cluster.grpc(leader).await.post_to_connection(post(&id, "still here")).await.unwrap();
    assert_eq!(client.text().await, "still here");
    cluster.take(expiring).kill().await;
    let (code, error) = cluster.start_expecting_exit(expiring).await;
    let last = error.lines().last().unwrap();
    assert!(code != Some(0) && last.contains("certificate expired"), "{last}");
    write_identity(&cluster, &after, expiring, 9 * DAY);
    cluster.bring_up([expiring]).await;
    tokio::select! {
        () = traffic(&cluster, &rounds) => (),
        () = go_on(&rounds, 1) => (),
    }
}

/// Posts between all pairs of nodes and connects to each, forever. Counts the rounds.
async fn traffic(cluster: &Cluster, rounds: &AtomicU64) {
    let mut clients = Vec::new();
    for node in 0..3 {
        let mut client = cluster.client(node).await;
        clients.push((client.id().await, client));
    }
    loop {
        for through in 0..3 {
            let mut grpc = cluster.grpc(through).await;
            for (id, client) in &mut clients {
                grpc.post_to_connection(post(id, "hi")).await.unwrap();
                assert_eq!(client.text().await, "hi");
            }
            cluster.client(through).await.close().await;
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits until `more` rounds have started and finished.
async fn go_on(rounds: &AtomicU64, more: u64) {
    let seen = rounds.load(Ordering::Relaxed);
    eventually("posts and connects", async || {
        (rounds.load(Ordering::Relaxed) > seen + more).then_some(())
    })
    .await;
}

/// Writes a node's certificate, valid from now for `reload_state`.
fn write_identity(cluster: &Cluster, authority: &Authority, node: usize, reload_state: Duration) {
    let until = SystemTime::now() + reload_state;
    let identity = authority.issue_until(&[&format!("node-{node}.test")], until);
    identity.write(cluster.folder(), &format!("node-{node}"));
}

/// Waits until every node has reloaded its certificates this many times.
async fn reload(cluster: &Cluster, times: f64) {
    for node in 0..3 {
        cluster.await_value(node, APPLIED, |value| value >= times).await;
    }
}

/// The number of connections ever opened between nodes.
async fn dialed(cluster: &Cluster) -> f64 {
    let mut sum = 0.0;
    for node in 0..3 {
        let (_, text) = cluster.get(node, "/metrics").await.unwrap();
        let lines = text.lines().filter(|line| line.starts_with(DIALED));
        let values = lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap());
        sum += values.sum::<f64>();
    }
    sum
}

/// Connections without valid TLS end with an alert. Silent ones are closed without one.
async fn what_is_no_tls_ends(edge: SocketAddr) {
    // A minimal ClientHello that offers only TLS 1.0.
    let mut hello = vec![0x16, 3, 1, 0, 47, 1, 0, 0, 43, 3, 1];
    hello.extend([7; 32]);
    hello.extend([0, 0, 4, 0, 0x2f, 0, 0x35, 1, 0]);
    let mut hello_11 = hello.clone();
    hello_11[10] = 2;
    let plain = b"GET /dev HTTP/1.1\r\nHost: a\r\n\r\n".to_vec();
    for (what, bytes) in [
        ("plain HTTP", plain),
        ("garbage", vec![0xff; 1000]),
        ("TLS 1.0", hello),
        ("TLS 1.1", hello_11),
    ] {
        let mut stream = TcpStream::connect(edge).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        let mut answer = Vec::new();
        within(what, stream.read_to_end(&mut answer)).await.unwrap();
        assert!(matches!(answer[..], [0x15, 3, _, 0, 2, 2, _]), "{what}: {answer:02x?}");
    }
    let mut silent = TcpStream::connect(edge).await.unwrap();
    let mut answer = Vec::new();
    within("the connection to close", silent.read_to_end(&mut answer)).await.unwrap();
    assert!(answer.is_empty());
}

type Socket = WebSocketStream<TlsStream<TcpStream>>;

async fn open(
    edge: SocketAddr,
    name: &str,
    client: ClientConfig,
) -> (Socket, CertificateDer<'static>) {
    let stream = dial(edge, name, client).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    let shown = shown_by(&stream);
    let url = format!("wss://{name}/dev");
    let opened = Box::pin(tokio_tungstenite::client_async(url, stream));
    let (socket, _) = within("a handshake", opened).await.unwrap();
    (socket, shown)
}

fn shown_by(stream: &TlsStream<TcpStream>) -> CertificateDer<'static> {
    stream.get_ref().1.peer_certificates().unwrap()[0].clone()
}

async fn echo(socket: &mut Socket, text: &str) -> String {
    socket.send(Message::text(text)).await.unwrap();
    match within("an echo", socket.next()).await {
        Some(Ok(Message::Text(text))) => text.as_str().to_owned(),
        other => panic!("expected a text message, got {other:?}"),
    }
}
