//! A drain meets a client whose queue is full, and the oracle checks what the client gets.

use std::sync::Arc;

use nix::sys::signal::Signal;
use posthorn_chaos::audiences::group;
use posthorn_chaos::backend::backend_api;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::history::{EVERYONE, Event, History, Outcome};
use posthorn_chaos::oracle::{self, End};
use posthorn_chaos::recorder::Recorder;
use posthorn_chaos::{eventually, load, post};
use posthorn_proto::v1::PublishRequest;
use posthorn_proto::v1::publish_request::Payload;
use tungstenite::Message;

/// Few such messages fill the socket's buffers.
const MESSAGE_BYTES: usize = 100_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_writes_a_full_queue_before_the_close_frame() {
    let history = Arc::new(History::default());
    let recorder = Recorder::start(([127, 0, 0, 1], 0).into(), history.clone()).await;
    let settings = "edge: { listen: '{ip}:0', close_timeout_ms: 30000 }\n".to_owned();
    let apis = backend_api(&recorder.url());
    let mut cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    let mut client = Client::connect(&format!("{}?client=1", cluster.url(0))).await.unwrap();
    let id = recorder.connection_of(1).unwrap();
    history.record(Event::Opened { client: 1, connection: id.clone() });
    client.stop_reading();
    fill_queue(&cluster, &history, &id).await;

    let groups = cluster.groups(0).await;
    cluster.node(0).signal(Signal::SIGTERM);
    // No member has room for this message. One that is closing does not count as rejected.
    let probe = PublishRequest {
        audience: Some(group(EVERYONE)),
        payload: Some(Payload::Text(text(u64::MAX))),
        ..PublishRequest::default()
    };
    eventually("the node to begin the close", || async {
        let reached = groups.clone().publish(probe.clone()).await.unwrap().into_inner().reached?;
        (reached.accepted + reached.rejected == 0).then_some(())
    })
    .await;

    let code = loop {
        match client.next().await.unwrap() {
            Message::Close(frame) => break frame.map(|frame| frame.code.into()),
            // If the socket took more after all, a probe has found room.
            message if message == Message::text(text(u64::MAX)) => (),
            message => {
                let sequence = message.to_text().unwrap().trim().parse().unwrap();
                let target = id.clone();
                history.record(Event::Received { client: 1, target, sender: 0, sequence });
            }
        }
    };
    history.record(Event::Closed { client: 1, code });
    drop(client);
    assert_eq!(cluster.take(0).wait().await.code(), Some(0));
    assert_eq!(code, Some(1012));
    assert_eq!(oracle::check(&history.records(), End::InPeace), []);
}

/// Posts until the node rejects a message.
async fn fill_queue(cluster: &Cluster, history: &History, id: &str) {
    let mut grpc = cluster.grpc(0).await;
    for sequence in 0.. {
        history.record(Event::PostBegin { sender: 0, sequence, connection: id.into(), node: 0 });
        let posted = grpc.post_to_connection(post(id, &text(sequence)));
        let outcome = load::call(history, 0, sequence, posted).await.err().unwrap_or(Outcome::Ok);
        history.record(Event::PostEnd { sender: 0, sequence, outcome });
        if outcome != Outcome::Ok {
            return assert_eq!(outcome, Outcome::Busy);
        }
    }
}

fn text(sequence: u64) -> String {
    sequence.to_string() + &" ".repeat(MESSAGE_BYTES)
}
