//! Tests for the parts of a stage that survive a reload.

use posthorn_telemetry::Registry;

use super::*;

#[test]
fn an_integration_with_unchanged_settings_is_reused() {
    let metrics = Arc::new(Metrics::new(&mut Registry::default()));
    let first = config("eu-west-1", "a", "a");
    let reload_state = ReloadState::new(first.aws.clone(), EgressPolicy::default());
    let mut before = Stages::new(&first, &reload_state, &metrics);
    for (region, one, two, kept) in [
        ("eu-west-1", "a", "a", [true, true]),
        ("eu-west-1", "b", "a", [false, true]),
        ("eu-west-1", "b", "b", [true, false]),
        ("us-east-1", "b", "b", [false, false]),
    ] {
        let after = Stages::new(&config(region, one, two), &reload_state, &metrics);
        let is_kept = |key| Arc::ptr_eq(&integration(&before, key), &integration(&after, key));
        assert_eq!(["one", "two"].map(is_kept), kept, "{region} {one} {two}");
        before = after;
    }
    assert_eq!(reload_state.integrations.lock().len(), 2);
}

fn integration(stages: &Stages, key: &str) -> Arc<Integration> {
    let message =
        posthorn_types::message::websocket::Message::text(format!("{{\"action\":\"{key}\"}}"));
    match stages.by_api["chat"]["dev"].routes.select(&message) {
        posthorn_api_gateway::route::table::SelectedRoute::Route { value, .. } => {
            value.integration.clone()
        }
        _ => panic!("{key} is no route"),
    }
}

/// Returns a configuration whose two integrations have the paths `one` and `two`.
fn config(region: &str, one: &str, two: &str) -> Config {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("node.yaml");
    let text = format!(
        "node: {{ id: 0, data_dir: data }}\n\
             cluster: {{ name: test, initial_voters: [{{ id: 0, address: 'a:1' }}] }}\n\
             fabric: {{ advertise: 'a:1', ca_file: a, cert_file: a, key_file: a }}\n\
             edge: {{ listen: '127.0.0.1:0' }}\n\
             api: {{ listen: '127.0.0.1:0' }}\n\
             aws: {{ region: {region} }}\n\
             apis:\n  chat:\n    route_selection_expression: $request.body.action\n    routes:\n      \
             one: {{ target: integrations/one }}\n      two: {{ target: integrations/two }}\n    \
             integrations:\n      \
             one: {{ integration_type: HTTP_EVENT, integration_uri: 'http://one/{one}' }}\n      \
             two:\n        integration_type: HTTP_EVENT\n        \
             integration_uri: 'http://two/${{stageVariables.two}}'\n    \
             stages: {{ dev: {{ stage_variables: {{ two: {two} }} }} }}\n"
    );
    std::fs::write(&path, text).expect("a file");
    Config::load(&path).expect("the configuration is valid")
}
