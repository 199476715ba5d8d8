//! The manual's recipe for the blackbox exporter pages when the public URL does not work.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

use posthorn_chaos::certificates::Authority;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::tools;
use serde_json::Value;
use tokio::process::Child;

use super::SPEED;
use super::nginx::{Nginx, WEBSOCKETS};
use super::prometheus::{Changes, Prometheus};

const PAGES: &str = "ALERTS{alertname='PublicUrlFails',alertstate='firing',api='chat'}";
const WORKS: &str = "probe_success == 1 unless on () ALERTS{alertname='PublicUrlFails'}";
const AUTHORIZER: &str = ", authorizer_id: login";
/// The authorizer is never called, because the probe has no token.
const APIS: &str = "
apis:
  chat:
    routes:
      $connect: { target: integrations/backend, authorizer_id: login }
    integrations:
      backend: { integration_type: MOCK }
    authorizers:
      login: { identity_source: [route.request.header.Authorization], authorizer_uri: 'http://{ip}:1' }
    stages:
      prod: {}
";

#[tokio::test(flavor = "multi_thread")]
async fn the_probe_sees_a_dead_proxy_a_dropped_upgrade_and_an_expired_certificate() {
    let ip = posthorn_chaos::cluster::unique_loopback_ip();
    let cluster = Cluster::of(1).apis(APIS.replace("{ip}", &ip.to_string())).start().await;
    let edges = [cluster.node(0).at("edge")];
    let authority = Authority::new();
    let mut nginx = Nginx::start(&edges, &authority).await;

    let [module, scraping, rules] = recipe();
    let exporter = SocketAddr::new(ip, 19_115);
    let _exporter = start_exporter(cluster.folder(), exporter, &module, &authority);
    let scraping = scraping
        .replace("chat.example.com:443", &nginx.address.to_string())
        .replace("10.0.1.1:9115", &exporter.to_string());
    let scraping: Value = serde_saphyr::from_str(&scraping).unwrap();
    let job = Some(scraping["scrape_configs"][0].clone());
    let changes = Changes { job, rules: Some(rules), replacement: None };
    let nodes = [cluster.node(0).at("admin")];
    let prometheus = Prometheus::start_with(cluster.folder(), &nodes, SPEED, changes).await;
    prometheus.await_result(WORKS).await;

    nginx.stop().await;
    prometheus.await_result(PAGES).await;
    nginx.restart(&edges, WEBSOCKETS).await;
    prometheus.await_result(WORKS).await;

    nginx.restart(&edges, "").await;
    prometheus.await_result(PAGES).await;
    nginx.restart(&edges, WEBSOCKETS).await;
    prometheus.await_result(WORKS).await;

    // Without an authorizer, the stage accepts the probe.
    cluster.write_config(0, &cluster.config(0).replace(AUTHORIZER, ", authorization_type: NONE"));
    let accepted = "posthorn_api_handshakes_total{outcome='accepted'} > 2";
    prometheus.await_result(&format!("{accepted} and on () probe_success == 1")).await;

    nginx.expire_certificate(&authority);
    prometheus.await_result(PAGES).await;
}

/// Returns the exporter's module, the scrape configuration and the rules from the manual.
fn recipe() -> [String; 3] {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/alerts.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, section) = page.split_once("\n## Check the public URL\n").unwrap();
    let mut blocks = section.split("```yaml other\n").skip(1);
    std::array::from_fn(|_| blocks.next().unwrap().split_once("```").unwrap().0.to_owned())
}

/// Starts an exporter that trusts the authority. Dropping the result ends it.
fn start_exporter(
    folder: &Path,
    address: SocketAddr,
    module: &str,
    authority: &Authority,
) -> Child {
    std::fs::write(folder.join("blackbox.yml"), module).unwrap();
    std::fs::write(folder.join("trusted.pem"), authority.pem()).unwrap();
    let mut command = tools::installed("prometheus-blackbox-exporter");
    command.args(["--config.file=blackbox.yml", &format!("--web.listen-address={address}")]);
    command.env("SSL_CERT_FILE", "trusted.pem").current_dir(folder);
    command.stderr(File::create(folder.join("blackbox.log")).unwrap()).spawn().unwrap()
}
