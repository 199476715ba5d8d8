//! A stream of server-sent events is a connection like any other.

use posthorn_chaos::backend::id_in;
use posthorn_chaos::raw;
use tokio::net::TcpStream;

use super::{Stage, json};

fn event(name: &str, data: &str) -> Option<(String, String)> {
    Some((name.to_owned(), data.to_owned()))
}

#[tokio::test]
async fn a_backend_sees_posts_to_and_closes_a_stream() {
    let stage = Stage::start(3).await;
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
    let stage = Stage::start(3).await;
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
