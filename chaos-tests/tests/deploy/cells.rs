//! Two releases of the chart run side by side as cells, and one replaces the other.

use std::process::Output;

use axum::http::Uri;
use axum::{Json, Router};
use posthorn_chaos::placeholders::fill_token_hashes;
use posthorn_chaos::process::binary;
use posthorn_chaos::tools;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::manifests::{Objects, deploy, objects, succeed};

const OLD: &str = "config.cell.id=0,config.cell.others.1.url=http://posthorn-b-cell:8081,config.cell.others.1.insecure=true";
const NEW: &str = "config.cell.id=1,config.cell.others.0.url=http://posthorn-cell:8081,config.cell.others.0.insecure=true";
const MOVED: &str = "cell.sendClientsTo=posthorn-b,cell.sendBackendsTo=posthorn-b";

struct Release {
    name: &'static str,
    objects: Objects,
}

impl Release {
    async fn with(name: &'static str, settings: &str) -> Release {
        let objects = objects(&succeed(&mut template(name, settings).await).await);
        Release { name, objects }
    }

    /// The object whose name is that of the release with this suffix.
    fn object(&self, kind: &str, suffix: &str) -> &Value {
        &self.objects[&(kind.to_owned(), format!("{}{suffix}", self.name))]
    }

    fn pod(&self) -> &Value {
        &self.object("StatefulSet", "")["spec"]["template"]
    }

    fn config(&self) -> &str {
        self.object("ConfigMap", "")["data"]["posthorn.yaml"].as_str().unwrap()
    }

    fn is_behind(&self, service: &Value) -> bool {
        service["spec"]["selector"] == self.pod()["metadata"]["labels"]
    }
}

#[tokio::test]
async fn two_releases_share_no_object_and_can_call_each_other() {
    let closed =
        "networkPolicy.backends=null,networkPolicy.egress=null,certificates.mode=certManager";
    let old = Release::with("posthorn", &format!("{OLD},{closed}")).await;
    let new = Release::with("posthorn-b", &format!("{NEW},{closed}")).await;
    assert!(old.objects.keys().all(|key| !new.objects.contains_key(key)));
    let nodes =
        json!([{ "podSelector": { "matchLabels": { "app.kubernetes.io/name": "posthorn" } } }]);
    let ports = json!([{ "port": 8081 }]);
    for release in [old, new] {
        assert!(release.is_behind(release.object("Service", "-cell")));
        let policy = &release.object("NetworkPolicy", "")["spec"];
        let rules = |direction: &str| policy[direction].as_array().unwrap();
        assert!(rules("ingress").contains(&json!({ "from": nodes, "ports": ports })), "{policy}");
        assert!(rules("egress").contains(&json!({ "to": nodes, "ports": ports })), "{policy}");
    }
}

#[tokio::test]
async fn clients_and_backends_move_to_another_release_without_a_restart_and_links_stay() {
    let before = Release::with("posthorn", OLD).await;
    let new = Release::with("posthorn-b", NEW).await;
    for (settings, expected) in [
        ("cell.sendClientsTo=posthorn-b", &[""][..]),
        (MOVED, &["", "-api", "-api-nodes"]),
        (&format!("{MOVED},replicas=0"), &["", "-api", "-api-nodes"]),
        ("cell.sendClientsTo=posthorn", &[]),
        ("config.cell.others.1.retired=true,config.cell.others.2.url=https://other.test", &[]),
    ] {
        let old = Release::with("posthorn", &format!("{OLD},{settings}")).await;
        for suffix in ["", "-api", "-api-nodes", "-cell", "-peers", "-admin"] {
            let target = if expected.contains(&suffix) { &new } else { &old };
            assert!(target.is_behind(old.object("Service", suffix)), "{settings}: {suffix}");
        }
        assert_eq!(old.pod(), before.pod(), "{settings}");
    }
}

#[tokio::test]
async fn the_nodes_and_the_validation_get_the_token_for_other_cells() {
    // The second is as after an upgrade with `--reuse-values`.
    for (setting, secret) in [("cell.secretName=links", "links"), ("cell=null", "posthorn-cell")] {
        let release = Release::with("posthorn-b", &format!("{NEW},{setting}")).await;
        for pod in [release.pod(), &release.object("Job", "-validate")["spec"]["template"]] {
            let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array().unwrap();
            let mount = mounts.iter().find(|mount| mount["mountPath"] == "/etc/posthorn-cell");
            let volumes = pod["spec"]["volumes"].as_array().unwrap();
            let volume = volumes.iter().find(|volume| volume["name"] == mount.unwrap()["name"]);
            assert_eq!(volume.unwrap()["secret"]["secretName"], secret);
        }
        let folder = TempDir::with_prefix("posthorn-").unwrap();
        std::fs::write(folder.path().join("token"), "a-token-for-other-cells").unwrap();
        let config = release.config().replace("/etc/posthorn-cell/token", "token");
        assert_ne!(config, release.config());
        let file = folder.path().join("posthorn.yaml");
        std::fs::write(&file, fill_token_hashes(&config)).unwrap();
        let mut check = Command::new(binary());
        let said = succeed(check.arg("check").arg(&file).env("POSTHORN_NODE__ID", "0")).await;
        assert!(said.contains("cell 0: at http://posthorn-cell:8081"), "{said}");
    }
    for settings in ["replicas=3", &format!("{NEW},cell.secretName=")] {
        let release = Release::with("posthorn-b", settings).await;
        let all = format!("{}{}", release.pod(), release.config());
        assert!(!all.contains("/etc/posthorn-cell"), "{settings}");
    }
}

#[tokio::test]
async fn cells_in_other_regions_can_get_a_load_balancer() {
    let service = "cell.service.type=LoadBalancer,cell.service.annotations.internal=yes,\
        cell.service.loadBalancerSourceRanges={10.0.0.0/8}";
    let release = Release::with("posthorn", &format!("{OLD},{service}")).await;
    let service = release.object("Service", "-cell");
    assert_eq!(service["metadata"]["annotations"], json!({ "internal": "yes" }));
    assert_eq!(service["spec"]["type"], "LoadBalancer");
    assert_eq!(service["spec"]["loadBalancerSourceRanges"], json!(["10.0.0.0/8"]));
}

#[tokio::test]
async fn the_chart_rejects_a_replacement_that_would_lose_clients() {
    for (settings, complaint) in [
        ("cell.sendClientsTo=posthorn-b", "config.cell.others: list the other release"),
        ("config.cell.id=0,cell.sendBackendsTo=posthorn-b", "config.cell.others"),
        (&format!("{OLD},cell.sendClientsTo=posthorn-b,replicas=0"), "0 nodes are too few"),
        (&format!("{OLD},{MOVED},replicas=1"), "1 nodes are too few"),
        (&format!("{OLD},{MOVED},replicas=0,autoscaling.enabled=true"), "autoscaling.enabled"),
        ("cell.sendClientTo=posthorn-b", "'sendClientTo' not allowed"),
    ] {
        let Output { status, stderr, .. } =
            template("posthorn", settings).await.output().await.unwrap();
        let error = String::from_utf8_lossy(&stderr);
        assert!(!status.success() && error.contains(complaint), "{settings}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_release_must_exist() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, Router::new().fallback(as_kubernetes)).into_future());
    let cache = TempDir::with_prefix("posthorn-").unwrap();
    // After rendering, Helm fails in any case, because this server has no schemas.
    let error_for = async |release: &str| {
        let mut helm = template("posthorn", &format!("{OLD},cell.sendClientsTo={release}")).await;
        helm.args(["--dry-run=server", "--kubeconfig", "/dev/null", "--kube-apiserver", &server]);
        let output = helm.env("KUBECACHEDIR", cache.path()).output().await.unwrap();
        String::from_utf8(output.stderr).unwrap()
    };
    let error = error_for("posthorn-c").await;
    assert!(error.contains("has no release posthorn-c, only posthorn, posthorn-b"), "{error}");
    let error = error_for("posthorn-b").await;
    assert!(error.contains("from release manifest"), "{error}");
}

/// An API server whose namespace has both releases.
async fn as_kubernetes(uri: Uri) -> Json<Value> {
    let of_release = |name: &str| {
        let labels =
            json!({ "app.kubernetes.io/name": "posthorn", "app.kubernetes.io/instance": name });
        json!({ "metadata": { "labels": labels } })
    };
    Json(match uri.path() {
        "/version" => json!({ "gitVersion": "v1.35.0", "major": "1", "minor": "35" }),
        "/api" | "/apis" => json!({}),
        "/api/v1" => {
            let resource =
                json!({ "name": "serviceaccounts", "kind": "ServiceAccount", "namespaced": true });
            json!({ "groupVersion": "v1", "resources": [resource] })
        }
        path if path.contains("/serviceaccounts/") => {
            json!({ "apiVersion": "v1", "kind": "ServiceAccount" })
        }
        "/apis/apps/v1" => {
            let resource =
                json!({ "name": "statefulsets", "kind": "StatefulSet", "namespaced": true });
            json!({ "groupVersion": "apps/v1", "resources": [resource] })
        }
        _ => {
            let items =
                [of_release("posthorn"), of_release("posthorn-b"), json!({ "metadata": {} })];
            json!({ "apiVersion": "apps/v1", "kind": "StatefulSetList", "items": items })
        }
    })
}

/// `settings` are the argument of Helm's `--set`.
async fn template(release: &str, settings: &str) -> Command {
    let mut helm = tools::kubernetes().await.command("helm");
    helm.args(["template", release, "--set", settings]).arg(deploy("helm/posthorn"));
    helm.arg("--values").arg(deploy("kubernetes/values.yaml"));
    helm
}
