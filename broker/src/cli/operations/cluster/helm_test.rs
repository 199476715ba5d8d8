//! `posthorn cluster test` runs in the pod of `helm test`. It connects one client, and posts to it
//! through every node.
//!
//! The Helm chart gives the test an API and a *principal* (an identity with permissions) of its
//! own. So the test needs no credential of the application, and calls no backend. The client
//! connects to the API's *hub*, the endpoint for clients with a signed token.

mod trust;

use std::collections::BTreeSet;
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::StreamExt as _;
use hyper::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};
use posthorn_auth::hub::client_token::HubAccessKey;
use posthorn_base::clock::epoch_ms;
use posthorn_config::Config;
use posthorn_proto::v1::PostToConnectionRequest;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::post_to_connection_request::Payload;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::{WebSocketStream, client_async};
use tokio_util::either::Either;
use tonic::transport::Endpoint;
use tungstenite::Message;
use tungstenite::client::IntoClientRequest as _;

use crate::cli::operations::cluster::helm_test::trust::{ClientCertificate, PinnedTls};
use crate::cli::{Exit, print};

/// The name of the API and the principal that the chart adds, and the issuer of that principal's
/// tokens.
const NAME: &str = "helm-test";
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TOKEN_LIFETIME_S: u64 = 300;

/// Failures are only printed, so their type does not matter.
type TestError = Box<dyn Error>;
type Socket = WebSocketStream<Either<TcpStream, TlsStream<TcpStream>>>;

#[derive(clap::Args)]
pub(in crate::cli) struct HelmTestArguments {
    /// The nodes' configuration, as the chart renders it with `test.secretName`.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Where the client connects: host and port.
    #[arg(long, value_name = "ADDR")]
    edge: String,
    /// The nodes' API: host and port. Each address of the host gets a post. Can be repeated.
    #[arg(long, value_name = "ADDR", required = true)]
    api: Vec<String>,
    /// Fail if --api leads to fewer nodes than this.
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// Retry a failed test for this many seconds, because the nodes may still be starting.
    #[arg(long, default_value_t = 120, value_name = "SECONDS")]
    timeout_s: u16,
    #[command(flatten)]
    certificate: ClientCertificate,
    /// Print JSON: `edge`, and in `nodes` the addresses whose posts have arrived.
    #[arg(long)]
    json: bool,
}

/// The inputs of the test.
struct HelmTest<'a> {
    arguments: &'a HelmTestArguments,
    config: Config,
    /// The hub key of the test's principal, which signs the tokens of the client and of the posts.
    key: HubAccessKey,
}

/// Repeats the test until it passes, or until `--timeout-s` has passed.
pub(super) async fn helm_test(arguments: &HelmTestArguments) -> Result<(), Exit> {
    let test = HelmTest::new(arguments)
        .map_err(|error| print::fail(Exit::Usage, &error.to_string(), None))?;

    let deadline = Instant::now() + Duration::from_secs(arguments.timeout_s.into());
    let mut previous = String::new();
    loop {
        let failure = match Box::pin(test.run()).await {
            Ok(nodes) => return report(arguments, &nodes),
            Err(failure) => print::plain(&failure.to_string()),
        };
        if Instant::now() >= deadline {
            let next = "check that all pods are ready, and that no NetworkPolicy blocks this one";
            return Err(print::fail(Exit::Failed, &failure, Some(next)));
        }
        if failure != previous {
            print::warning(&format!("{failure}; trying again"));
        }
        previous = failure;
        sleep(RETRY_PAUSE).await;
    }
}

impl HelmTest<'_> {
    fn new(arguments: &HelmTestArguments) -> Result<HelmTest<'_>, TestError> {
        let config =
            Config::load_valid_files(&arguments.config).map_err(|errors| errors.to_string())?;
        let hub_key = config.principals.hub_keys.iter().find(|key| &*key.principal == NAME);
        let key = hub_key
            .and_then(|key| HubAccessKey::new(&key.secret).ok())
            .ok_or("there is no principal `helm-test`: set the chart's `test.secretName`")?;
        arguments.certificate.check("edge", config.edge.tls.as_ref())?;
        arguments.certificate.check("api", config.api.tls.as_ref())?;
        Ok(HelmTest { arguments, config, key })
    }

    /// Runs the test once, and returns the nodes that it has tested.
    async fn run(&self) -> Result<BTreeSet<SocketAddr>, TestError> {
        let edge = &self.arguments.edge;
        let nodes = step("find the nodes", self.nodes()).await?;
        let mut socket = step(&format!("connect to {edge}"), Box::pin(self.connect())).await?;
        let id = step("read the connection's ID", receive(&mut socket, "connectionId")).await?;

        for &node in &nodes {
            let sent = format!("a gRPC post through {node}");
            step(&format!("send {sent}"), Box::pin(self.post(node, &id, &sent))).await?;
            let received = step(&format!("receive {sent}"), receive(&mut socket, "data")).await?;
            if received != sent {
                return Err(format!("the client received `{received}` instead of `{sent}`").into());
            }
        }
        step("close the connection", async { Ok(socket.close(None).await?) }).await?;
        Ok(nodes)
    }

    /// Resolves `--api` to the addresses of the nodes. Fails if there are fewer than `--nodes`.
    async fn nodes(&self) -> Result<BTreeSet<SocketAddr>, TestError> {
        let HelmTestArguments { api, nodes, .. } = self.arguments;
        let mut found = BTreeSet::new();
        for name in api {
            let addresses = lookup_host(name.as_str()).await;
            found.extend(addresses.map_err(|error| format!("{name}: {error}"))?);
        }
        if found.len() < *nodes {
            let names = api.join(", ");
            return Err(format!("only {} of {nodes} are at {names}", found.len()).into());
        }
        Ok(found)
    }

    /// Connects the client to the test's hub.
    async fn connect(&self) -> Result<Socket, TestError> {
        let HelmTestArguments { edge, certificate, .. } = self.arguments;
        let settings = &self.config.edge;
        let mut stream = TcpStream::connect(edge.as_str()).await?;
        // Pods often share a network with the load balancer, so the node may expect the PROXY
        // protocol from this one.
        if settings.proxy_protocol && settings.trusted_proxies.is_trusted(stream.local_addr()?.ip())
        {
            stream.write_all(b"PROXY UNKNOWN\r\n").await?;
        }

        let stream = match &settings.tls {
            Some(tls) => Either::Right(PinnedTls::new(tls, certificate)?.connect(stream).await?),
            None => Either::Left(stream),
        };

        let hub = format!("{edge}/client/hubs/{NAME}");
        let mut request = format!("ws://{hub}").into_client_request()?;
        let headers = request.headers_mut();
        headers.insert(AUTHORIZATION, self.authorization(&format!("https://{hub}")).parse()?);
        headers.insert(SEC_WEBSOCKET_PROTOCOL, "json.webpubsub.azure.v1".parse()?);
        Ok(client_async(request, stream).await?.0)
    }

    /// Posts `text` to the connection `id`, by gRPC through one node.
    async fn post(&self, node: SocketAddr, id: &str, text: &str) -> Result<(), TestError> {
        let endpoint = match &self.config.api.tls {
            Some(tls) => PinnedTls::new(tls, &self.arguments.certificate)?.endpoint(node)?,
            None => Endpoint::from_shared(format!("http://{node}"))?,
        };

        let mut request = tonic::Request::new(PostToConnectionRequest {
            connection_id: id.to_owned(),
            payload: Some(Payload::Text(text.to_owned())),
            ..PostToConnectionRequest::default()
        });
        request.metadata_mut().insert("authorization", self.authorization(NAME).parse()?);
        let mut client = ConnectionServiceClient::new(endpoint.connect().await?);
        client.post_to_connection(request).await?;
        Ok(())
    }

    /// Returns an `Authorization` header with a new token.
    fn authorization(&self, audience: &str) -> String {
        let expiry = epoch_ms() / 1000 + TOKEN_LIFETIME_S;
        let claims = json!({ "iss": NAME, "sub": NAME, "aud": audience, "exp": expiry });
        format!("Bearer {}", self.key.sign(&claims))
    }
}

fn report(arguments: &HelmTestArguments, nodes: &BTreeSet<SocketAddr>) -> Result<(), Exit> {
    if arguments.json {
        return print::json(&json!({ "edge": arguments.edge, "nodes": nodes }));
    }
    print::line(&format!("a client connected to {}", arguments.edge))?;
    for node in nodes {
        print::line(&format!("it received a gRPC post through {node}"))?;
    }
    Ok(())
}

/// Limits the time of a step, and names it in its failure.
async fn step<T>(
    what: &str,
    work: impl Future<Output = Result<T, TestError>>,
) -> Result<T, TestError> {
    match timeout(STEP_TIMEOUT, work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(failure)) => {
            let mut cause: &dyn Error = &*failure;
            while let Some(deeper) = cause.source() {
                cause = deeper;
            }
            Err(format!("cannot {what}: {cause}").into())
        }
        Err(_) => {
            Err(format!("cannot {what}: timed out after {} s", STEP_TIMEOUT.as_secs()).into())
        }
    }
}

/// Returns one field of the next frame.
async fn receive(socket: &mut Socket, field: &str) -> Result<String, TestError> {
    while let Some(message) = socket.next().await {
        if let Message::Text(text) = message? {
            let frame: Value = serde_json::from_str(&text)?;
            let value = frame[field].as_str().ok_or_else(|| format!("unexpected frame {frame}"))?;
            return Ok(value.to_owned());
        }
    }
    Err("the node closed the connection".into())
}
