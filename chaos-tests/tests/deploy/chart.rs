//! What the chart derives from its values: restarts, the autoscaler's target, and settings for platforms.

use posthorn_chaos::placeholders::fill_token_hashes;
use posthorn_chaos::tools;
use posthorn_config::Config;
use posthorn_config::output::schema;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::manifests::{LARGEST_DRAIN_S, Objects, deploy, objects, succeed};

const PLAIN_NODE: &str = r#"
node: { id: 0, data_dir: data }
cluster: { name: chat, initial_voters: [{ id: 0, address: "127.0.0.1:7946" }] }
fabric:
  listen: "127.0.0.1:7946"
  advertise: "127.0.0.1:7946"
  ca_file: ca.pem
  cert_file: node.pem
  key_file: node.key
edge: { listen: "127.0.0.1:8080" }
api: { listen: "127.0.0.1:8081" }
admin: { listen: "127.0.0.1:9090" }
"#;
const EVERY_SECTION: &str = include_str!("every_section.yaml");

/// The objects of the release `posthorn`.
struct Release(Objects);

impl Release {
    /// `settings` are the argument of Helm's `--set`.
    async fn with(settings: &str) -> Release {
        Release::with_flags(&["--set", settings]).await
    }

    async fn with_flags(flags: &[&str]) -> Release {
        let kubernetes = tools::kubernetes().await;
        let mut helm = kubernetes.command("helm");
        helm.args(["template", "posthorn"]).args(flags).arg(deploy("helm/posthorn"));
        helm.arg("--values").arg(deploy("kubernetes/values.yaml"));
        Release(objects(&succeed(&mut helm).await))
    }

    /// The object of this kind that has the release's name.
    fn object(&self, kind: &str) -> &Value {
        &self.0[&(kind.to_owned(), "posthorn".to_owned())]
    }

    /// The pod templates of the nodes and of the validation job.
    fn pods(&self) -> [&Value; 2] {
        let job = &self.0[&("Job".to_owned(), "posthorn-validate".to_owned())];
        [self.object("StatefulSet"), job].map(|owner| &owner["spec"]["template"])
    }

    fn config(&self) -> Value {
        let text = self.object("ConfigMap")["data"]["posthorn.yaml"].as_str().unwrap();
        serde_saphyr::from_str(text).unwrap()
    }

    fn checksum(&self) -> &str {
        let pod = &self.object("StatefulSet")["spec"]["template"]["metadata"];
        pod["annotations"]["checksum/restarting-sections"].as_str().unwrap()
    }
}

#[test]
fn the_reloaded_sections_of_the_chart_are_those_of_the_node() {
    let whole = schema::of_node();
    let mut sections: Vec<_> = whole["properties"].as_object().unwrap().keys().collect();
    sections.sort();
    let changed: Value = serde_saphyr::from_str(EVERY_SECTION).unwrap();
    for section in &sections {
        assert!(changed.get(section.as_str()).is_some(), "add {section} to every_section.yaml");
    }
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    std::fs::write(folder.path().join("more.yaml"), "apis: {}").unwrap();
    let load = |text: &str| {
        let file = folder.path().join("posthorn.yaml");
        std::fs::write(&file, fill_token_hashes(text)).unwrap();
        Config::load(&file).unwrap()
    };
    let restarting = load(PLAIN_NODE).sections_that_differ(&load(EVERY_SECTION));
    sections.retain(|section| !restarting.contains(&section.as_str()));

    let command = "UPDATE=1 .ci/test deploy reloaded_sections";
    let lines: Vec<_> = sections.iter().map(|section| format!("  - {section}\n")).collect();
    let expected = format!("# Generated from the code: {command}\nsections:\n{}", lines.concat());
    let file = deploy("helm/posthorn/files/reloaded-sections.yaml");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&file, &expected).unwrap();
    }
    assert_eq!(std::fs::read_to_string(&file).unwrap(), expected, "run `{command}`");
}

#[tokio::test]
async fn nodes_restart_for_settings_that_they_do_not_reload() {
    let before = Release::with("replicas=3").await;
    for (setting, is_restarting) in [
        ("config.aws.region=eu-west-2", false),
        ("config.apis.chat.stages.prod.stage_variables.table=other", false),
        ("config.log.filter=debug", false),
        ("config.edge.connects_per_s_max=100,config.edge.connections_per_address_max=9", false),
        ("config.edge.connections_max=15000", true),
        ("config.edge.message_bytes_max=1000", true),
        ("config.log.format=text", true),
        ("config.tracing.sample_ratio=1", true),
        ("config.integrations.ca_file=ca.pem", true),
        ("config.history.bytes_max=100000000", true),
        ("config.of_a_later_release.enabled=true", true),
    ] {
        let after = Release::with(setting).await;
        assert_eq!(after.checksum() != before.checksum(), is_restarting, "{setting}");
    }
}

#[tokio::test]
async fn the_held_protocol_version_changes_with_the_image_of_each_pod() {
    let plain = Release::with("replicas=3").await;
    let held = Release::with("config.cluster.protocol_version_max=6").await;
    assert_eq!(held.config(), plain.config(), "the old release might reject the version");
    let variable = json!({ "name": "POSTHORN_CLUSTER__PROTOCOL_VERSION_MAX", "value": "6" });
    for pod in held.pods() {
        assert!(pod["spec"]["containers"][0]["env"].as_array().unwrap().contains(&variable));
    }
    assert!(!plain.object("StatefulSet").to_string().contains("PROTOCOL_VERSION_MAX"));
}

#[tokio::test]
async fn an_empty_section_keeps_the_settings_of_the_chart() {
    let plain = Release::with("replicas=3").await;
    for section in ["cluster", "node"] {
        let emptied = Release::with(&format!("config.{section}=null")).await;
        assert_eq!(emptied.config(), plain.config(), "{section}");
    }
}

#[tokio::test]
async fn the_nodes_and_the_validation_get_the_config_maps_of_all_teams() {
    let release = Release::with("apiConfigMaps={chat,shop},config.api_files={own.yaml}").await;
    let folders = ["own.yaml", "/etc/posthorn-apis/chat", "/etc/posthorn-apis/shop"];
    assert_eq!(release.config()["api_files"], json!(folders));
    for pod in release.pods() {
        let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array().unwrap();
        let volumes = pod["spec"]["volumes"].as_array().unwrap();
        for (team, folder) in ["chat", "shop"].iter().zip(&folders[1..]) {
            let mount = mounts.iter().find(|mount| mount["mountPath"] == *folder).unwrap();
            let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]).unwrap();
            assert_eq!(volume["configMap"]["name"], *team);
        }
    }
}

#[tokio::test]
async fn the_http_route_does_not_limit_the_life_of_event_streams() {
    for (setting, timeouts) in [
        ("replicas=3", json!({ "request": "0s" })),
        // As after an upgrade with `--reuse-values`.
        ("httpRoute.requestTimeout=null", json!({ "request": "0s" })),
        ("httpRoute.requestTimeout=12h", json!({ "request": "12h" })),
        ("httpRoute.requestTimeout=", Value::Null),
    ] {
        let route = "httpRoute.enabled=true,httpRoute.parentRefs[0].name=public";
        let release = Release::with(&format!("{route},{setting}")).await;
        let rule = &release.object("HTTPRoute")["spec"]["rules"][0];
        assert_eq!(rule["timeouts"], timeouts, "{setting}");
    }
}

#[tokio::test]
async fn a_pod_gets_time_for_a_slow_drain_unless_its_process_hangs() {
    for (setting, grace, if_it_hangs) in [
        ("replicas=3", 360, 60),
        ("config.edge.connections_max=250000", 580, 80),
        ("config.edge.connections_max=500000", 1130, 130),
        ("config.edge.connections_max=2000000", LARGEST_DRAIN_S, 230),
        ("config.edge.connections_max=null", LARGEST_DRAIN_S, 230),
        ("config.drain.window_s=4000", 4330, 4030),
        ("config.edge.finish_timeout_s=200", 735, 60),
        ("config.api.post_timeout_ms=300000", 515, 60),
        ("terminationGracePeriodSeconds=90", 90, 60),
    ] {
        let gke = "ingress.enabled=true,ingress.gke.enabled=true";
        let release = Release::with(&format!("{gke},{setting}")).await;
        let pod = &release.object("StatefulSet")["spec"]["template"]["spec"];
        assert_eq!(pod["terminationGracePeriodSeconds"], grace, "{setting}");
        for probe in ["startupProbe", "livenessProbe"] {
            let own = &pod["containers"][0][probe]["terminationGracePeriodSeconds"];
            assert_eq!(*own, if_it_hangs, "{setting}");
        }
        // GKE rejects more than an hour.
        let draining = &release.object("BackendConfig")["spec"]["connectionDraining"];
        assert_eq!(draining["drainingTimeoutSec"], grace.min(3600), "{setting}");
    }
}

#[tokio::test]
async fn the_load_balancer_of_gke_checks_readiness_and_keeps_connections() {
    let settings = "ingress.enabled=true,ingress.gke.enabled=true,edgeService.annotations.own=kept";
    let release = Release::with(settings).await;
    let annotations = json!({
        "cloud.google.com/backend-config": r#"{"default":"posthorn"}"#,
        "cloud.google.com/neg": r#"{"ingress":true}"#,
        "own": "kept",
    });
    assert_eq!(release.object("Service")["metadata"]["annotations"], annotations);
    let backend = &release.object("BackendConfig")["spec"];
    let pod = &release.object("StatefulSet")["spec"]["template"]["spec"];
    assert_eq!(backend["timeoutSec"], 86_400);
    assert_eq!(backend["healthCheck"]["requestPath"], "/readyz");
    assert_eq!(backend["healthCheck"]["port"], pod["containers"][0]["ports"][0]["containerPort"]);
    let draining = &backend["connectionDraining"]["drainingTimeoutSec"];
    assert_eq!(*draining, pod["terminationGracePeriodSeconds"]);

    let elsewhere = Release::with("ingress.enabled=true").await;
    assert!(elsewhere.0.keys().all(|(kind, _)| kind != "BackendConfig"));
    assert_eq!(elsewhere.object("Service")["metadata"]["annotations"], Value::Null);
}

#[tokio::test]
async fn further_ingress_rules_are_added_to_those_of_the_chart() {
    let rules = async |settings: &str| {
        let release = Release::with(settings).await;
        release.object("NetworkPolicy")["spec"]["ingress"].as_array().unwrap().clone()
    };
    let mut expected = rules("replicas=3").await;
    expected.push(json!({ "ports": [{ "port": 15008 }] }));
    assert_eq!(rules("networkPolicy.ingress[0].ports[0].port=15008").await, expected);
}

#[tokio::test]
async fn the_autoscaler_leaves_room_to_lose_a_node() {
    for (settings, target) in [
        // Three nodes with 10 % more than this have 27,997 clients, and two take 28,000.
        ("autoscaling.minReplicas=3", "8484"),
        ("autoscaling.minReplicas=5", "10181"),
        ("autoscaling.minReplicas=1,cluster.initialVoters=1,config.cluster.voters_max=1", "6363"),
        ("config.edge.connections_max=2200000", "1333333"),
        ("config.edge.connections_max=none", "12000"),
        ("autoscaling.connectionsPerNode=13000", "13000"),
    ] {
        let release = Release::with(&format!("autoscaling.enabled=true,{settings}")).await;
        let metric = &release.object("HorizontalPodAutoscaler")["spec"]["metrics"][0];
        assert_eq!(metric["pods"]["target"]["averageValue"], target, "{settings}");
    }
}

#[tokio::test]
async fn the_autoscaler_cannot_shrink_a_cluster_out_of_its_quorum() {
    let kubernetes = tools::kubernetes().await;
    let five = "config.cluster.voters_max=5";
    let variable = "extraEnv[0].name=POSTHORN_CLUSTER__VOTERS_MAX,extraEnv[0].value=1";
    // The advice has the values for `minReplicas` and for `voters_max`.
    for (least, most, settings, advice) in [
        (1, 2, "", None),
        (1, 3, "", Some((3, 1))),
        (2, 5, "", Some((3, 1))),
        (1, 5, "config.cluster.voters_max=null", Some((3, 1))),
        (3, 5, "", None),
        (1, 5, "config.cluster.voters_max=1", None),
        (1, 5, variable, None),
        (2, 4, five, Some((3, 1))),
        (3, 4, five, None),
        (3, 5, five, Some((5, 3))),
        (4, 5, five, None),
    ] {
        let range = format!("autoscaling.minReplicas={least},autoscaling.maxReplicas={most}");
        let settings =
            format!("autoscaling.enabled=true,cluster.initialVoters=1,{range},{settings}");
        let mut helm = kubernetes.command("helm");
        helm.arg("template").arg(deploy("helm/posthorn")).args(["--set", &settings]);
        helm.arg("--values").arg(deploy("kubernetes/values.yaml"));
        let output = helm.output().await.unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.success(), advice.is_none(), "{settings}: {error}");
        if let Some((replicas, voters)) = advice {
            let advice = format!(
                "set autoscaling.minReplicas to {replicas}, or config.cluster.voters_max to {voters}"
            );
            assert!(error.contains(&advice), "{settings}: {error}");
        }
    }
}

#[tokio::test]
async fn the_autoscaler_turns_balancing_on_unless_the_values_decide() {
    for (settings, balance) in [
        ("autoscaling.enabled=false", Value::Null),
        ("autoscaling.enabled=true", json!({})),
        ("autoscaling.enabled=true,autoscaling.balance=false", Value::Null),
        ("autoscaling.enabled=true,config.edge.balance=null", Value::Null),
        ("autoscaling.enabled=true,config.edge.balance.calm_s=30", json!({ "calm_s": 30 })),
    ] {
        assert_eq!(
            Release::with(settings).await.config()["edge"]["balance"],
            balance,
            "{settings}"
        );
    }
}

#[tokio::test]
async fn the_number_of_nodes_can_be_left_to_the_autoscaler() {
    for (settings, replicas) in [
        ("autoscaling.enabled=true", Some(json!(3))),
        ("autoscaling.enabled=true,autoscaling.omitReplicas=true", None),
        ("replicas=4,autoscaling.omitReplicas=true", Some(json!(4))),
    ] {
        let release = Release::with(settings).await;
        let stated = release.object("StatefulSet")["spec"].get("replicas");
        assert_eq!(stated, replicas.as_ref(), "{settings}");
    }
}

#[tokio::test]
async fn the_gateway_of_gke_gets_policies_instead_of_a_timeout_in_the_route() {
    let route = "httpRoute.enabled=true,httpRoute.parentRefs[0].name=public";
    let release = Release::with(&format!("{route},httpRoute.gke.enabled=true")).await;
    assert_eq!(release.object("HTTPRoute")["spec"]["rules"][0]["timeouts"], Value::Null);
    let service = json!({ "group": "", "kind": "Service", "name": "posthorn" });
    let health = &release.object("HealthCheckPolicy")["spec"];
    assert_eq!(health["targetRef"], service);
    assert_eq!(health["default"]["config"]["httpHealthCheck"]["requestPath"], "/readyz");
    let limits =
        json!({ "timeoutSec": 86_400, "connectionDraining": { "drainingTimeoutSec": 360 } });
    let backend = json!({ "targetRef": service, "default": limits });
    assert_eq!(release.object("GCPBackendPolicy")["spec"], backend);

    let elsewhere = Release::with(route).await;
    assert!(elsewhere.0.values().all(|object| object["apiVersion"] != "networking.gke.io/v1"));
}

#[tokio::test]
async fn openshift_or_the_values_can_choose_the_user_of_all_pods() {
    for (settings, ids) in [
        ("replicas=3", [Some(65_532); 3]),
        ("openShift=true", [None; 3]),
        (
            "podSecurityContext.runAsUser=1000660000",
            [Some(1_000_660_000), Some(65_532), Some(65_532)],
        ),
    ] {
        let release = Release::with(settings).await;
        for pod in release.pods() {
            let context = &pod["spec"]["securityContext"];
            let stated = ["runAsUser", "runAsGroup", "fsGroup"].map(|key| context[key].as_u64());
            assert_eq!(stated, ids, "{settings}");
            assert_eq!(context["runAsNonRoot"], true, "{settings}");
        }
    }
}

#[tokio::test]
async fn nodes_with_restricted_egress_reach_the_dns_of_openshift() {
    let release = Release::with("openShift=true,networkPolicy.egress=null").await;
    let ports = release.object("NetworkPolicy")["spec"]["egress"][1]["ports"].as_array().unwrap();
    for protocol in ["UDP", "TCP"] {
        assert!(ports.contains(&json!({ "port": 5353, "protocol": protocol })), "{ports:?}");
    }
}

#[tokio::test]
async fn the_validation_job_has_labels_and_annotations_of_its_own() {
    let settings = "validateJob.podLabels.mesh=none,validateJob.podAnnotations.mesh=none";
    let release = Release::with(settings).await;
    let [node, job] = release.pods();
    for kind in ["labels", "annotations"] {
        assert_eq!(job["metadata"][kind]["mesh"], "none");
        assert_eq!(node["metadata"][kind]["mesh"], Value::Null);
    }
}

#[tokio::test]
async fn the_condition_of_a_parent_chart_changes_nothing() {
    assert_eq!(Release::with("enabled=true").await.0, Release::with("replicas=3").await.0);
}

#[tokio::test]
async fn a_signing_secret_reaches_the_nodes_and_the_validation_job() {
    let settings = "extraVolumes[0].name=events,extraVolumes[0].secret.secretName=events,\
        extraVolumeMounts[0].name=events,extraVolumeMounts[0].mountPath=/etc/events";
    let release = Release::with(settings).await;
    let volume = json!({ "name": "events", "secret": { "secretName": "events" } });
    let mount = json!({ "name": "events", "mountPath": "/etc/events" });
    for pod in release.pods() {
        assert!(pod["spec"]["volumes"].as_array().unwrap().contains(&volume), "{pod}");
        let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array().unwrap();
        assert!(mounts.contains(&mount), "{pod}");
    }
}

#[tokio::test]
async fn a_value_replaces_the_address_in_every_link_to_the_runbook() {
    let url = "https://wiki.example.com/runbook.html";
    let settings = format!("prometheus.rules.enabled=true,prometheus.rules.runbookUrl={url}");
    let release = Release::with(&settings).await;
    let groups = release.object("PrometheusRule")["spec"]["groups"].as_array().unwrap();
    let rules = groups.iter().flat_map(|group| group["rules"].as_array().unwrap());
    let alerts: Vec<_> = rules.filter(|rule| rule["alert"].is_string()).collect();
    assert!(alerts.len() > 50);
    for alert in alerts {
        let anchor = alert["alert"].as_str().unwrap().to_lowercase();
        assert_eq!(alert["annotations"]["runbook_url"], format!("{url}#{anchor}"));
    }
}

/// The network plugin of OpenShift would open all ports for a rule with a named one.
#[tokio::test]
async fn the_network_policy_has_the_numbers_of_its_ports() {
    let release = Release::with("replicas=3").await;
    let rules = release.object("NetworkPolicy")["spec"]["ingress"].as_array().unwrap();
    let ports: Vec<_> = rules.iter().map(|rule| rule["ports"][0]["port"].as_u64()).collect();
    assert_eq!(ports, [8080, 8081, 7946, 9090].map(Some));
}

#[tokio::test]
async fn the_validation_and_the_test_start_wherever_the_nodes_can() {
    let settings = "test.secretName=keys,serviceAccount.existingName=ours,priorityClassName=high,\
        nodeSelector.pool=a,tolerations[0].key=a,imagePullSecrets[0].name=a,\
        nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=1";
    let release = Release::with(settings).await;
    let [node, job] = release.pods();
    let test = &release.0[&("Pod".to_owned(), "posthorn-test".to_owned())];
    assert_eq!(node["spec"]["serviceAccountName"], "ours");
    assert!(release.0.keys().all(|(kind, _)| kind != "ServiceAccount"));
    let only_for_nodes =
        ["containers", "volumes", "terminationGracePeriodSeconds", "topologySpreadConstraints"];
    let mut shared = node["spec"].as_object().unwrap().clone();
    shared.retain(|key, _| !only_for_nodes.contains(&key.as_str()));
    shared["affinity"].as_object_mut().unwrap().remove("podAntiAffinity");
    for (key, value) in &shared {
        assert_eq!([&job["spec"][key], &test["spec"][key]], [value; 2], "{key}");
    }
}

#[tokio::test]
async fn a_rendering_without_hooks_has_nothing_that_kubectl_cannot_update() {
    for (flag, expected) in [("--skip-tests", &["Job"][..]), ("--no-hooks", &[])] {
        let release = Release::with_flags(&["--set", "test.secretName=keys", flag]).await;
        let kinds = release.0.keys().map(|(kind, _)| kind.as_str());
        let immutable: Vec<_> = kinds.filter(|kind| matches!(*kind, "Job" | "Pod")).collect();
        assert_eq!(immutable, expected, "{flag}");
    }
}

#[tokio::test]
async fn values_without_a_test_get_no_further_api_or_principal() {
    // The second is as after an upgrade with `--reuse-values`.
    for settings in ["replicas=3", "test=null,apiConfigMapSlots=null,validateJob=null"] {
        let release = Release::with(settings).await;
        assert!(release.0.values().all(|object| !object.to_string().contains("-test")));
    }
}

#[tokio::test]
async fn a_slot_for_a_team_needs_no_config_map_yet() {
    let release = Release::with("apiConfigMaps={chat},apiConfigMapSlots=1").await;
    let folders = ["/etc/posthorn-apis/chat", "/etc/posthorn-apis/posthorn-apis-0"];
    assert_eq!(release.config()["api_files"], json!(folders));
    for pod in release.pods() {
        let [.., named, slot] = &pod["spec"]["volumes"].as_array().unwrap()[..] else {
            panic!("too few volumes: {pod}")
        };
        assert_eq!(named["configMap"], json!({ "name": "chat" }));
        assert_eq!(slot["configMap"], json!({ "name": "posthorn-apis-0", "optional": true }));
    }
}

#[tokio::test]
async fn the_stateful_set_can_wait_for_a_load_balancer_and_has_complete_claims() {
    let release = Release::with("minReadySeconds=180").await;
    let spec = &release.object("StatefulSet")["spec"];
    assert_eq!(spec["minReadySeconds"], 180);
    assert_eq!(spec["volumeClaimTemplates"][0]["apiVersion"], "v1");
    assert_eq!(spec["volumeClaimTemplates"][0]["kind"], "PersistentVolumeClaim");
}

#[tokio::test]
async fn a_grant_has_its_secret_and_changes_no_pod() {
    let grant = "config.deployed_apis.shop.secrets_folder=/etc/posthorn-grants/shop";
    let before = Release::with("grantSecrets={shop}").await;
    let after = Release::with(&format!("grantSecrets={{shop}},{grant}")).await;
    assert_eq!(after.pods(), before.pods());
    let folder = &after.config()["deployed_apis"]["shop"]["secrets_folder"];
    for pod in after.pods() {
        let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array().unwrap();
        let mount = mounts.iter().find(|mount| mount["mountPath"] == *folder).unwrap();
        let volumes = pod["spec"]["volumes"].as_array().unwrap();
        let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]).unwrap();
        assert_eq!(volume["secret"]["secretName"], "shop");
        assert_eq!(volume["secret"]["optional"], true);
    }
}
