//! An OpenID provider behind a private authority is configured by its issuer alone.

use std::process::Stdio;

use posthorn_chaos::backend::{Backend, backend_api};
use posthorn_chaos::certificates::Authority;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::{tools, within};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_a_real_provider_is_accepted() {
    let (folder, authority) = (TempDir::with_prefix("posthorn-").unwrap(), Authority::new());
    authority.issue(&["127.0.0.1"]).write(folder.path(), "issuer");
    let ca_file = folder.path().join("ca.pem");
    std::fs::write(&ca_file, authority.pem()).unwrap();
    let mut command = tools::node("oidc-provider").await.command();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/openid.mjs"));
    command.current_dir(&folder).env("NODE_EXTRA_CA_CERTS", &ca_file).stdout(Stdio::piped());
    let mut provider = command.spawn().unwrap();
    let mut lines = BufReader::new(provider.stdout.take().unwrap()).lines();
    let line = within("a token", lines.next_line()).await.unwrap().unwrap();
    let (issuer, token) = line.split_once(' ').unwrap();

    let backend = Backend::start(|_| (200, String::new())).await;
    let apis = backend_api(&backend.url())
        .replace("$connect: {", "$connect: { authorization_type: JWT, authorizer_id: a,")
        + &format!(
            "    authorizers: {{ a: {{ authorizer_type: JWT, identity_source: [route.request.header.Authorization], \
             jwt_configuration: {{ issuer: '{issuer}', audience: [chat] }} }} }}\n"
        );
    let settings = format!("integrations: {{ ca_file: '{}' }}", ca_file.display());
    let cluster = Cluster::of(1).apis(apis).settings(settings).start().await;
    cluster.handshake("/dev", &[("authorization", token)]).await.expect(&line);
    let event = backend.event().await;
    assert_eq!(event["requestContext"]["authorizer"]["roles"], r#"["staff","night"]"#);
    let forged = format!("{}AAAA", &token[..token.len() - 4]);
    assert_eq!(
        cluster.handshake("/dev", &[("authorization", &forged)]).await.err().unwrap().status,
        401
    );
}
