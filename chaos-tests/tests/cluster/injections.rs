//! A client cannot override the parts of a backend's request that the API's definition sets.

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::server::{Reply, Server};
use serde_json::{Value, json};

const INTERNAL: &str = "Internal server error";

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_control_the_request_to_a_backend() {
    let server = Server::start(|_| Reply::new(200, "", "secret")).await;
    let apis = include_str!("injections.yaml").replace("{server}", &server.url());
    let cluster = Cluster::of(1)
        .apis(apis)
        .variable("AWS_ENDPOINT_URL", &server.url())
        .variable("AWS_ACCESS_KEY_ID", "test")
        .variable("AWS_SECRET_ACCESS_KEY", "test");
    let cluster = cluster.start().await;
    let (mut client, _) = cluster.handshake("/dev?role=admin&room=1", &[]).await.unwrap();
    assert_eq!(server.request().await.target, "/?role=guest&room=1");

    for (message, frame) in [
        (r#"{"action":"note","kind":"number","text":"1, \"user\": \"ben\""}"#, INTERNAL),
        (r#"{"action":"note","kind":"graphql","text":"1, admin: true"}"#, INTERNAL),
        (r#"{"action":"note","user":"ben"}"#, INTERNAL),
        (r#"{"action":"store","TableName":"secrets"}"#, INTERNAL),
        (r#"{"action":"pay","amount":5000,"amount":1}"#, "Bad request body"),
        (r#"{"action":"pay","action":"note","kind":"raw"}"#, "Bad request body"),
    ] {
        client.send(message).await;
        let text = client.text().await;
        assert!(text.contains(frame), "{message}: {text}");
    }

    // The server records all requests in order, so none of those messages has reached it.
    for (kind, text) in
        [("raw", r#"hi", "user": "ben"#), ("raw", r"\u0061dmin"), ("escaped", "it's late")]
    {
        client.send(&json!({ "action": "note", "kind": kind, "text": text }).to_string()).await;
        let body: Value = serde_json::from_str(server.request().await.text()).unwrap();
        assert_eq!(body, json!({ "user": "ann", "text": text }));
    }
    client.send(r#"{"action":"note","kind":"framed","text":"', 'user': 'ben"}"#).await;
    let framed = r"42['note', {'user': 'ann', 'text': '\', \'user\': \'ben'}]";
    assert_eq!(server.request().await.text(), framed);
    client.send(r#"{"action":"note","kind":"partiql","text":"' OR ''='"}"#).await;
    let statement = r#"{"Statement": "DELETE FROM notes WHERE text = ''' OR ''''='''"}"#;
    assert_eq!(server.request().await.text(), statement);
    client.send(r#"{"action":"note","kind":"replaced","note":["TEXT"],"text":"a\",\"b"}"#).await;
    assert_eq!(server.request().await.text(), r#"["a\",\"b"]"#);

    // A response that selects no template is withheld. That is an error only if a reply is due.
    client.send(r#"{"action":"tell","requestId":"1"}"#).await;
    client.send(r#"{"action":"ask","requestId":"2"}"#).await;
    let text = client.text().await;
    assert!(text.contains(INTERNAL) && text.ends_with(r#""2"}"#), "{text}");
}
