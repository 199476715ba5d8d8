//! A stream of server-sent events is a connection like any other.

use posthorn_chaos::audiences::{audience, group};
use posthorn_chaos::backend::id_in;
use posthorn_chaos::{raw, within};
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::{PublishRequest, ReadHistoryRequest};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use super::{Stage, json};

fn event(name: &str, data: &str) -> Option<(String, String)> {
    Some((name.to_owned(), data.to_owned()))
}

#[tokio::test]
async fn a_backend_sees_posts_to_and_closes_a_stream() {
    let stage = Stage::start_steady(3).await;
    let mut events = stage.events(0, "groups=plain", "").await;
    for line in [
        "HTTP/1.1 200",
        "Content-Type: text/event-stream",
        "X-Accel-Buffering: no",
        "Allow-Origin: *",
    ] {
        assert!(events.head.contains(line), "{}", events.head);
    }
    let id = id_in(&json(stage.backend.request().await.text()));
    stage.cluster.post(1, &id, "a\rid: forged\n\nb").await.unwrap();
    assert_eq!(events.next().await, event("message", "a\nid: forged\n\nb"));
    let binary = [("content-type", "application/octet-stream")];
    stage.api(2).call("POST", "/dev/@groups/plain", &binary, &[0xff]).await;
    assert_eq!(events.next().await, event("binary", "/w=="));
    assert_eq!(events.last_id, "");

    assert_eq!(stage.api(1).delete(&format!("/dev/@connections/{id}")).await.status, 204);
    assert_eq!(events.next().await.unwrap().0, "close");
    assert_eq!(events.next().await, None);
    assert_eq!(
        json(stage.backend.request().await.text())["requestContext"]["eventType"],
        "DISCONNECT"
    );
    // The browser returns by itself, and must be stopped.
    let again = stage.events(1, "", &format!("Last-Event-ID: {}\r\n", events.last_id)).await;
    assert!(again.head.starts_with("HTTP/1.1 204"), "{}", again.head);

    drop(stage.events(0, "", "").await);
    stage.backend.request().await;
    assert_eq!(
        json(stage.backend.request().await.text())["requestContext"]["disconnectStatusCode"],
        1001
    );
}

#[tokio::test]
async fn one_event_id_resumes_several_groups_at_another_node() {
    let stage = Stage::start_steady(3).await;
    stage.count("room-1", 0..2).await;
    let query = "groups=room-1,room-2&history_last=1&envelope=json";
    let mut events = stage.events(0, query, "").await;
    let mut names = Vec::new();
    for _ in 0..3 {
        names.push(events.next().await.unwrap().0);
    }
    names.sort();
    assert_eq!(names, ["joined", "joined", "message"]);
    let header = format!("Last-Event-ID: {}\r\n", events.last_id);
    drop(events);
    stage.count("room-1", 2..4).await;
    stage.count("room-2", 4..6).await;
    stage.publish(0, "room-2?ends=true", "6").await;

    let (mut events, mut seen) = (stage.events(1, query, &header).await, Vec::new());
    while seen.len() < 6 {
        match events.next().await.unwrap() {
            (name, data) if name == "message" => {
                seen.push(json(&data)["data"].as_str().unwrap().to_owned());
            }
            (name, data) if name == "end" => seen.push(data),
            _ => (),
        }
    }
    seen.sort();
    assert_eq!(seen, ["2", "3", "4", "5", "6", "room-2"]);
}

#[tokio::test]
async fn only_a_lasting_refusal_stops_a_browser() {
    let stage = Stage::start_with(1, "allowed_origins: ['https://app.example']", "").await;
    let origin = "Origin: https://app.example\r\n";
    let busy = stage.events(0, "status=503", origin).await;
    for line in [
        "HTTP/1.1 200",
        "text/event-stream",
        "Allow-Origin: https://app.example",
        "Allow-Credentials: true",
    ] {
        assert!(busy.head.contains(line), "{}", busy.head);
    }
    assert!(busy.rest().await.contains("\nretry: "));
    assert!(stage.events(0, "status=401", origin).await.head.starts_with("HTTP/1.1 401"));
    let foreign = stage.events(0, "", "Origin: https://other.example\r\n").await.head;
    assert!(foreign.starts_with("HTTP/1.1 403") && !foreign.contains("Allow-Origin"), "{foreign}");
    for (header, status) in [
        ("Sec-Fetch-Mode: no-cors", "403"),
        ("Sec-Fetch-Mode: navigate\r\nSec-Fetch-Site: same-site", "403"),
        ("Sec-Fetch-Mode: cors\r\nSec-Fetch-Site: same-origin", "200"),
        ("Sec-Fetch-Mode: cors", "200"),
        ("Referer: http://other.example:7000/", "403"),
        ("Referer: https://app.example/a/page", "200"),
    ] {
        assert_eq!(
            &stage.events(0, "", &format!("{header}\r\n")).await.head[9..12],
            status,
            "{header}"
        );
    }

    let ask = async |request: String| {
        raw::ask(
            &mut TcpStream::connect(stage.cluster.node(0).at("edge")).await.unwrap(),
            request.as_bytes(),
        )
        .await
    };
    let asks =
        "Access-Control-Request-Method: GET\r\nAccess-Control-Request-Headers: authorization\r\n";
    let (status, preflight) =
        ask(format!("OPTIONS /dev HTTP/1.1\r\nHost: localhost\r\n{origin}{asks}\r\n")).await;
    assert!(status == 204 && preflight.contains("Allow-Headers: authorization"), "{preflight}");
    // This stage has not opted in.
    assert_eq!(ask("GET /live HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n".to_owned()).await.0, 403);
}

#[tokio::test]
async fn any_client_of_http_gets_a_stream_in_its_own_framing() {
    let stage = Stage::start_with(1, "allowed_origins: ['*', 'https://app.example']", "").await;
    let ask = async |line: &str, header: &str| {
        let mut stream = TcpStream::connect(stage.cluster.node(0).at("edge")).await.unwrap();
        let request = format!("GET {line}\r\nHost: localhost\r\n{header}\r\n\r\n");
        (raw::ask(&mut stream, request.as_bytes()).await, stream)
    };
    for (line, header, expected) in [
        ("/dev HTTP/1.1", "Accept: */*", 200),
        ("/dev HTTP/1.1", "Upgrade: h2c", 200),
        ("/dev HTTP/1.1", "Last-Event-ID: 4711", 200),
        ("/dev?lastEventId=urn:a HTTP/1.1", "Sec-Fetch-Mode: no-cors", 200),
        ("/dev?lastEventId=closed HTTP/1.1", "Last-Event-ID:", 204),
        ("/dev HTTP/1.1", "Accept: text/html,*/*;q=0.8", 426),
        ("/dev HTTP/1.1", "Sec-WebSocket-Key: a", 426),
        ("/live HTTP/1.1", "Accept: */*", 426),
    ] {
        assert_eq!(ask(line, header).await.0.0, expected, "{line} {header}");
    }
    for (origin, allowed, has_cookies) in [
        ("https://app.example", "https://app.example", true),
        ("https://other.example", "*", false),
    ] {
        let ((_, head), _) = ask("/dev HTTP/1.1", &format!("Origin: {origin}")).await;
        assert!(head.contains(&format!("Allow-Origin: {allowed}\r\n")), "{head}");
        assert_eq!(head.contains("Allow-Credentials"), has_cookies, "{head}");
    }
    for (version, end) in [("1.0", "\nid: closed\n\n"), ("1.1", "\nid: closed\n\n\r\n0\r\n\r\n")] {
        let ((_, head), mut stream) =
            ask(&format!("/dev?groups={version} HTTP/{version}"), "A: b").await;
        assert_eq!(head.contains("Transfer-Encoding: chunked"), version == "1.1", "{head}");
        let request = posthorn_proto::v1::CloseConnectionsRequest {
            audience: Some(group(version)),
            ..Default::default()
        };
        stage.grpc(0).await.close_connections(request).await.unwrap();
        let mut body = String::new();
        within("the end", stream.read_to_string(&mut body)).await.unwrap();
        assert!(body.ends_with(end) && body.matches("\n\n").count() == 1, "{body:?}");
    }
}

#[tokio::test]
async fn the_name_of_an_event_reaches_other_nodes_and_later_readers() {
    let stage = Stage::start_steady(3).await;
    let mut live = stage.events(0, "groups=plain", "").await;
    let id = id_in(&json(stage.backend.request().await.text()));
    stage.publish(1, "plain?event=price", "1").await;
    assert_eq!(live.next().await, event("price", "1"));
    let audience = Some(audience(Some(Members::ConnectionId(id))));
    let request = PublishRequest { audience, event: "only you".to_owned(), ..Default::default() };
    stage.grpc(2).await.publish(request).await.unwrap();
    assert_eq!(live.next().await, event("only you", ""));

    let first = stage.count("room-1", 0..1).await.remove(0);
    stage.publish_once(1, "room-1?event=price", "2", "key").await;
    // The position in the query wins over `history_last`.
    let query = format!("groups=room-1&history_last=9&lastEventId={first}");
    let mut late = stage.events(2, &query, "").await;
    assert_eq!(late.next().await.unwrap().0, "joined");
    assert_eq!(late.next().await, event("price", "2"));
    let mut socket =
        stage.client(0, &format!("groups=room-1&envelope=json&history_after={first}")).await;
    socket.text().await;
    assert_eq!(socket.json().await["event"], "price");
    let request = ReadHistoryRequest { audience: Some(group("room-1")), ..Default::default() };
    let page = stage.grpc(0).await.read_history(request).await.unwrap().into_inner();
    assert_eq!(page.messages.iter().map(|one| &*one.event).collect::<Vec<_>>(), ["", "price"]);

    for (name, status) in [("a%0Aid:%201", 400), ("a%0D", 400), ("reset", 400), ("other", 409)] {
        let (path, key) =
            (format!("/dev/@groups/room-1?event={name}"), [("idempotency-key", "key")]);
        assert_eq!(stage.api(1).call("POST", &path, &key, b"2").await.status, status, "{name}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_client_whose_packets_vanish_is_disconnected() {
    let edge = "edge: { listen: '{ip}:0', ping_interval_s: 1, pong_timeout_s: 1 }";
    let stage = Stage::start_with(1, "", edge).await;
    let (lost, mut other) =
        (stage.events(0, "", "").await, stage.events(0, "groups=plain", "").await);
    let id = id_in(&json(stage.backend.request().await.text()));
    stage.backend.request().await;
    drop_incoming_packets(lost.socket());
    let end = json(stage.backend.request().await.text());
    assert_eq!((id_in(&end), &end["requestContext"]["disconnectStatusCode"]), (id, &1006.into()));

    stage.publish(0, "plain", "still here").await;
    assert!(other.line().await.unwrap().starts_with("retry: "));
    assert_eq!(other.line().await.unwrap(), ":\n");
    assert_ne!(other.line().await.unwrap(), "\n");
}

/// Demands a higher time to live than packets have. A socket filter would need root on some kernels.
#[cfg(target_os = "linux")]
fn drop_incoming_packets(socket: &TcpStream) {
    use nix::{libc, setsockopt_impl, sockopt_impl};

    sockopt_impl!(MinTtl, SetOnly, libc::IPPROTO_IP, libc::IP_MINTTL, usize);
    nix::sys::socket::setsockopt(socket, MinTtl, &255).unwrap();
}
