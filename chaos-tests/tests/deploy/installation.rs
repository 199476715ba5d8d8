//! The files of `posthorn init --helm` go through the chart, and the commands of its pods run as processes.

#[path = "../shared/pod_files.rs"]
mod pod_files;

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pod_files::PodFiles;
use posthorn_chaos::certificates::Authority;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::unique_loopback_ip;
use posthorn_chaos::placeholders::fill_token_hashes;
use posthorn_chaos::process::{Launch, Process, binary};
use posthorn_chaos::tools;
use posthorn_tls::{provider, read_chain, read_roots};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::UnixTime;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use crate::manifests::{deploy, objects, succeed};

const CELLS_PAGE: &str = include_str!("../../../docs/cells.md");
const PLAIN: &str = "tls: { edge: '', api: '' }";
const GUARDED: &str = "
extraVolumes: [{ name: keys, projected: { sources: [{ secret: { name: posthorn-keys } }, { secret: { name: tls } }] } }]
test: { tlsSecretName: tls }
config:
  api:
    tls: &tls
      cert_file: /etc/posthorn-keys/tls.crt
      key_file: /etc/posthorn-keys/tls.key
      clients: { ca_file: /etc/posthorn-keys/ca.crt }
  edge: { tls: *tls, proxy_protocol: true, trusted_proxies: [127.0.0.0/8] }
";

/// The only node of a release.
struct Node {
    process: Process,
    _files: PodFiles,
}

#[tokio::test]
async fn the_values_of_init_pass_the_validation_job_and_contain_no_secret() {
    let pinned = format!("localhost:5000/posthorn@sha256:{}", "1".repeat(64));
    for (image, more, namespaces) in [
        ("localhost:5000/posthorn:1.10", "--name null", 1),
        ("posthorn:1", "--grant chat --grant-backend http://*.chat.svc:8080", 1),
        ("posthorn:1", "--grant preview-* --grant-function preview-*", 1),
        (pinned.as_str(), "--nodes 7 --namespace ours", 0),
    ] {
        let folder = TempDir::new().unwrap();
        succeed(&mut init(folder.path(), &format!("--helm --image {image} {more}"))).await;
        let all = render(folder.path(), "apiConfigMapSlots: 2").await;
        succeed(&mut PodFiles::of("Job", &all).command()).await;
        assert_eq!(all.iter().filter(|one| one["kind"] == "Namespace").count(), namespaces);
        let nodes = all.iter().find(|one| one["kind"] == "StatefulSet").unwrap();
        assert_eq!(nodes["spec"]["template"]["spec"]["containers"][0]["image"], image);

        let read = |file: &str| std::fs::read_to_string(folder.path().join(file)).unwrap();
        for file in ["backend.token", "operator.token", "hub.key", "test.key", "kubernetes.json"] {
            let file = format!("secrets/{file}");
            assert!(!read("values.yaml").contains(read(&file).trim()), "{file}");
            let mode = folder.path().join(&file).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{file}");
        }
        for file in ["secrets/operator.token", "secrets/authority/ca.key"] {
            assert!(!read("secrets/kubernetes.json").contains(&STANDARD.encode(read(file))));
        }
    }
}

#[tokio::test]
async fn init_writes_nothing_after_a_mistake() {
    let folder = TempDir::new().unwrap();
    std::fs::write(folder.path().join("values.yaml"), "mine").unwrap();
    for (arguments, complaint) in [
        ("--helm", "--image"),
        ("--image posthorn", "--helm"),
        ("--namespace ours", "--helm"),
        ("--helm --image posthorn:", "REPOSITORY:TAG"),
        ("--helm --image https://example.com/posthorn", "REPOSITORY:TAG"),
        ("--helm --image posthorn@latest", "REPOSITORY:TAG"),
        ("--helm --image posthorn --namespace Ours", "lower case"),
        ("--helm --image posthorn --cell 1", "--cell"),
        ("--helm --image posthorn", "values.yaml exists already"),
    ] {
        assert_fails(&mut init(folder.path(), arguments), 2, complaint).await;
        assert_eq!(folder.path().read_dir().unwrap().count(), 1, "{arguments}");
    }
}

#[tokio::test]
async fn the_helm_test_needs_its_key_and_every_node() {
    let all = one_node(PLAIN).await;
    let node = Node::start(&all).await;
    let report = succeed(&mut node.test(&all, &[]).command()).await;
    let post = format!("it received a gRPC post through {}", node.process.at("api"));
    assert!(report.contains(&post), "{report}");
    for path in ["helm-test/helm-test", "client/hubs/helm-test", "chat/hub", "client/hubs/chat"] {
        let url = format!("ws://{}/{path}", node.process.at("edge"));
        assert!(Client::connect(&url).await.is_err(), "{path}");
    }

    node.assert_test_fails(&one_node(PLAIN).await, &[], "401").await;
    node.assert_test_fails(&all, &[("--nodes", "2")], "only 1 of 2").await;
    // It has the same keys, but is a cluster of its own.
    let apart = Node::start(&all).await;
    succeed(&mut apart.test(&all, &[]).command()).await;
    let api = apart.process.at("api").to_string();
    let complaint = format!("cannot send a gRPC post through {api}");
    node.assert_test_fails(&all, &[("--api", &api)], &complaint).await;
}

#[tokio::test]
async fn the_helm_test_passes_with_the_tls_of_init() {
    let all = one_node("{}").await;
    let node = Node::start(&all).await;
    succeed(&mut node.test(&all, &[]).command()).await;
}

#[tokio::test]
async fn plain_text_is_accepted_only_without_tls_or_from_a_proxy() {
    // Whether `edge` has TLS and accepts plain text, and then the same for `api`.
    for (values, expected) in [
        ("{}", [true, false, true, false]),
        ("ingress: { enabled: true }", [true, true, true, false]),
        (
            "{ ingress: { enabled: true }, config: { edge: { insecure: false } } }",
            [true, false, true, false],
        ),
        ("config: { edge: { insecure: true } }", [true, true, true, false]),
        ("{ tls: null, config: { api: { insecure: null } } }", [false, true, false, false]),
        // The values of a release that was installed before the chart had `tls`.
        ("tls: null", [false, true, false, true]),
    ] {
        let files = PodFiles::of("StatefulSet", &one_node(values).await);
        let config = std::fs::read_to_string(files.path("/etc/posthorn/posthorn.yaml")).unwrap();
        let config: Value = serde_saphyr::from_str(&config).unwrap();
        let actual = ["edge", "api"].map(|section| {
            [config[section]["tls"].is_object(), config[section]["insecure"] == true]
        });
        assert_eq!(actual.concat(), expected, "{values}");
    }
}

#[tokio::test]
async fn the_helm_test_passes_mutual_tls_and_the_proxy_protocol() {
    let mut all = one_node(GUARDED).await;
    all.push(tls_secret());
    let node = Node::start(&all).await;
    let report = succeed(node.test(&all, &[]).command().arg("--json")).await;
    let expected = json!({ "edge": node.process.at("edge"), "nodes": [node.process.at("api")] });
    assert_eq!(serde_json::from_str::<Value>(&report).unwrap(), expected);

    *all.last_mut().unwrap() = tls_secret();
    node.assert_test_fails(&all, &[], "not that of `cert_file`").await;
    let mut all = one_node(&GUARDED.replace("test: { tlsSecretName: tls }", "")).await;
    all.push(tls_secret());
    assert_fails(&mut node.test(&all, &[]).command(), 2, "test.tlsSecretName").await;
}

#[tokio::test]
async fn a_release_of_init_can_be_replaced_as_the_page_on_cells_says() {
    let folder = TempDir::new().unwrap();
    let folder = folder.path();
    succeed(&mut init(folder, "--helm --image posthorn")).await;
    let steps = between(CELLS_PAGE, "### With Helm", "To roll back");
    let shared = fill_token_hashes(between(steps, "```yaml values\n", "```"));
    std::fs::write(folder.join("cell.yaml"), shared).unwrap();
    std::fs::write(folder.join("new.yaml"), between(steps, "```yaml other\n", "```")).unwrap();
    let certs = between(steps, "\nposthorn certs ", "\n").split(' ');
    succeed(Command::new(binary()).arg("certs").args(certs).current_dir(folder)).await;

    let manifest = std::fs::read(folder.join("secrets/kubernetes.json")).unwrap();
    let manifest: Value = serde_json::from_slice(&manifest).unwrap();
    let mut secrets = manifest["items"].as_array().unwrap().clone();
    let token = json!({ "token": STANDARD.encode("the-token-for-links-between-cells") });
    secrets
        .push(json!({ "kind": "Secret", "metadata": { "name": "posthorn-cell" }, "data": token }));
    let nodes = folder.join(between(steps, "posthorn-b-fabric --from-file ", "\n"));
    secrets.push(secret_from_folder("posthorn-b-fabric", &nodes));

    let link = between(steps, "--reuse-values --set ", "\n");
    let mut releases = Vec::new();
    for arguments in [["posthorn", "--set", link], ["posthorn-b", "-f", "new.yaml"]] {
        let mut helm = tools::kubernetes().await.command("helm");
        helm.args(["template", "-n", "chat", "-f", "values.yaml", "-f", "cell.yaml"]);
        helm.args(arguments).arg(deploy("helm/posthorn")).current_dir(folder);
        let chart = objects(&succeed(&mut helm).await);
        let all: Vec<Value> = chart.into_values().chain(secrets.clone()).collect();
        succeed(&mut PodFiles::of("Job", &all).command()).await;
        releases.push(all);
    }

    let pods: Vec<_> = releases.iter().map(|all| PodFiles::of("StatefulSet", all)).collect();
    for (own, other) in [(0, 1), (1, 0)] {
        let config = std::fs::read_to_string(pods[own].path("/etc/posthorn/posthorn.yaml"));
        let config: Value = serde_saphyr::from_str(&config.unwrap()).unwrap();
        let url = config["cell"]["others"][other.to_string()]["url"].as_str().unwrap();
        let ca_file = Path::new(config["cell"]["ca_file"].as_str().unwrap());
        assert_certified(&pods[other], ca_file, between(url, "https://", ":8081"));

        // The commands of `kubectl exec`.
        let nodes = releases[own].iter().find(|one| one["kind"] == "StatefulSet").unwrap();
        let variables = nodes["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
        let variable = |name: &str| {
            let found = variables.unwrap().iter().find(|variable| variable["name"] == name);
            found.unwrap()["value"].as_str().unwrap()
        };
        let ca_file = pods[own].path(variable("POSTHORN_CA_FILE"));
        assert_certified(&pods[own], &ca_file, variable("POSTHORN_SERVER_NAME"));
        // Backends keep the old release's Service.
        assert_certified(&pods[own], &ca_file, "posthorn-api.chat");
    }
}

impl Node {
    async fn start(all: &[Value]) -> Node {
        let files = PodFiles::of("StatefulSet", all);
        let file = files.path("/etc/posthorn/posthorn.yaml");
        let ip = unique_loopback_ip().to_string();
        let mut config = std::fs::read_to_string(&file).unwrap();
        for host in ["posthorn-0.", "posthorn-{id}."] {
            config = config.replace(host, "");
        }
        for host in ["0.0.0.0", "posthorn-peers", "posthorn-voter-0"] {
            config = config.replace(host, &ip);
        }
        std::fs::write(&file, config).unwrap();
        let launch = Launch::from(vec![("POSTHORN_NODE__ID".to_owned(), "0".to_owned())]);
        Node { process: Process::start_with(&file, &launch).await, _files: files }
    }

    /// The test's pod, with this node in place of the Services, and with other values for some flags.
    fn test(&self, all: &[Value], flags: &[(&str, &str)]) -> PodFiles {
        let mut all = all.to_vec();
        let pod = all.iter_mut().find(|object| object["kind"] == "Pod").unwrap();
        let words = pod["spec"]["containers"][0]["args"].as_array_mut().unwrap();
        let edge = self.process.at("edge").to_string();
        let api = self.process.at("api").to_string();
        for &(flag, value) in [("--edge", &*edge), ("--api", &*api)].iter().chain(flags) {
            let place = words.iter().position(|word| word == flag).unwrap();
            words[place + 1] = json!(value);
        }
        PodFiles::of("Pod", &all)
    }

    async fn assert_test_fails(&self, all: &[Value], flags: &[(&str, &str)], complaint: &str) {
        let pod = self.test(all, flags);
        assert_fails(pod.command().args(["--timeout-s", "0"]), 1, complaint).await;
    }
}

fn init(folder: &Path, arguments: &str) -> Command {
    let mut command = Command::new(binary());
    command.arg("init").arg(folder).args(arguments.split(' '));
    command
}

async fn one_node(more_values: &str) -> Vec<Value> {
    let folder = TempDir::new().unwrap();
    succeed(&mut init(folder.path(), "--helm --image posthorn --nodes 1")).await;
    render(folder.path(), more_values).await
}

/// The objects of the chart, and those that `init` has written.
async fn render(folder: &Path, more_values: &str) -> Vec<Value> {
    std::fs::write(folder.join("more.yaml"), more_values).unwrap();
    let mut helm = tools::kubernetes().await.command("helm");
    helm.args(["template", "posthorn", "-f", "values.yaml", "-f", "more.yaml"]);
    let chart = objects(&succeed(helm.arg(deploy("helm/posthorn")).current_dir(folder)).await);
    let manifest = std::fs::read(folder.join("secrets/kubernetes.json")).unwrap();
    let manifest: Value = serde_json::from_slice(&manifest).unwrap();
    chart.into_values().chain(manifest["items"].as_array().unwrap().clone()).collect()
}

fn tls_secret() -> Value {
    let folder = TempDir::new().unwrap();
    let authority = Authority::new();
    authority.issue(&["ws.example.com"]).write(folder.path(), "tls");
    let read = |file: &str| STANDARD.encode(std::fs::read(folder.path().join(file)).unwrap());
    let ca = STANDARD.encode(authority.pem());
    let data = json!({ "ca.crt": ca, "tls.crt": read("tls.pem"), "tls.key": read("tls.key") });
    json!({ "kind": "Secret", "metadata": { "name": "tls" }, "data": data })
}

/// The Secret of `kubectl create secret generic NAME --from-file FOLDER`.
fn secret_from_folder(name: &str, folder: &Path) -> Value {
    let mut data = json!({});
    for file in std::fs::read_dir(folder).unwrap() {
        let file = file.unwrap();
        let content = STANDARD.encode(std::fs::read(file.path()).unwrap());
        data[file.file_name().to_str().unwrap()] = json!(content);
    }
    json!({ "kind": "Secret", "metadata": { "name": name }, "data": data })
}

/// Returns the text after the first `start`, up to the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(start).unwrap_or_else(|| panic!("no {start} in {text}"));
    rest.split_once(end).unwrap().0
}

/// Asserts that a client that trusts `ca_file` accepts the certificate of a pod's API for `name`.
fn assert_certified(pod: &PodFiles, ca_file: &Path, name: &str) {
    let chain = read_chain(&pod.path("/etc/posthorn-tls/api/tls.crt")).unwrap();
    let roots = read_roots(ca_file).unwrap().into();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider()).build().unwrap();
    let name = name.try_into().unwrap();
    verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).unwrap();
}

async fn assert_fails(command: &mut Command, code: i32, complaint: &str) {
    let output = command.output().await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && error.contains(complaint), "{output:?}");
}
