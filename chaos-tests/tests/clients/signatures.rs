//! Handshakes that AWS's own library has signed.

use posthorn_chaos::backend::Backend;
use posthorn_chaos::signers::{REGION, SECRET, with_signers};
use posthorn_chaos::tools;
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn handshakes_signed_by_botocore_are_accepted() {
    let python = tools::python("boto3").await;
    let backend = Backend::start(|_| (200, String::new())).await;
    let cluster = with_signers(&backend).await;
    let host = cluster.node(0).at("edge").to_string();
    let url = format!("http://{host}/dev?a=b%20c&x=%C3%A4&y=");
    let mut command = python.command("python");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/sign.py"));
    let output = command.args([&*url, "AKIDADA", SECRET, REGION]).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let signed: Value = serde_json::from_slice(&output.stdout).unwrap();
    let path = |url: &str| url.strip_prefix(&format!("http://{host}")).unwrap().to_owned();
    cluster.handshake(&path(signed["url"].as_str().unwrap()), &[]).await.unwrap();
    let header = |name: &str| signed["headers"][name].as_str().unwrap();
    let headers =
        [("x-amz-date", header("X-Amz-Date")), ("authorization", header("Authorization"))];
    cluster.handshake(&path(&url), &headers).await.unwrap();
    let query = &backend.event_of("CONNECT").await["queryStringParameters"];
    assert_eq!((&query["a"], &query["x"], &query["y"]), (&json!("b c"), &json!("ä"), &json!("")));
}
