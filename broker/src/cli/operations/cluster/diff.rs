//! `posthorn cluster diff`: the settings in which the definitions of nodes differ.
//!
//! *Definitions* are the reloadable sections that all nodes should share, such as `apis`. Each node
//! is compared with the *usual* one, which has the most common definitions. The command uses the
//! same masked form as a support bundle, so it never gets a secret.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use posthorn_config::output::definitions::Changes;
use posthorn_proto::v1::{GetClusterRequest, GetDiagnosticsRequest, NodeStatus};
use serde_json::{Value, json};

use super::client_of;
use super::files::{digest_of, reference_node};
use crate::cli::Exit;
use crate::cli::api_client::access::{ApiAccess, ApiArguments};
use crate::cli::print::{self, Table, plain};

/// The length at which a value is cut off. A value can be a whole API.
const VALUE_CHARACTERS_MAX: usize = 200;

#[derive(clap::Args)]
pub(in crate::cli) struct DiffArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// Print one line of JSON per node that differs: `node`, `usual_node`, `settings` (`key`,
    /// `value`, `usual_value`), and `masked_apis`, which differ only in values that are not shown.
    #[arg(long)]
    json: bool,
}

/// The definitions that a node serves, with masked secrets.
struct ServedDefinitions<'a> {
    node: &'a NodeStatus,
    tree: Value,
}

/// A setting, and its values at two nodes. Null means that it is not set.
struct SettingDifference<'a> {
    key: String,
    usual: &'a Value,
    other: &'a Value,
}

/// Prints the differences. The exit status is a failure if any node differs, or if none reports its
/// definitions.
pub(super) async fn diff(DiffArguments { api, json }: &DiffArguments) -> Result<(), Exit> {
    let access = api.connect().await?;
    let response = client_of(&access).get_cluster(access.request(GetClusterRequest {})).await;
    let cluster = response.map_err(|status| api.report_error(&status))?.into_inner().cluster;
    let nodes = cluster.unwrap_or_default().nodes;

    for node in nodes.iter().filter(|node| digest_of(node).is_none()) {
        let id = node.node_id;
        print::warning(&format!("node {id} is missing: it does not respond"));
    }

    let Some(usual) = reference_node(&nodes) else { return Err(Exit::Failed) };
    let differs_from_usual = |node: &&NodeStatus| {
        digest_of(node).is_some_and(|digest| digest != usual.definitions_digest)
    };
    let others: Vec<_> = nodes.iter().filter(differs_from_usual).collect();
    // The JSON has one line for each node that differs, so there is nothing to print.
    if others.is_empty() && *json {
        return Ok(());
    }
    if others.is_empty() {
        print::line(&format!(
            "the nodes serve the same definitions: {}",
            plain(&usual.definitions_digest)
        ))?;
        return Ok(());
    }

    let usual = served_by(usual, api, &access).await?;
    for other in others {
        let other = served_by(other, api, &access).await?;
        if *json {
            print::json(&json_of(&usual, &other))?;
        } else {
            print::text(&text_of(&usual, &other))?;
        }
    }
    Err(Exit::Failed)
}

/// Fetches the definitions that a node serves.
async fn served_by<'a>(
    node: &'a NodeStatus,
    api: &ApiArguments,
    access: &ApiAccess,
) -> Result<ServedDefinitions<'a>, Exit> {
    let request = access.request(GetDiagnosticsRequest { node_id: node.node_id });
    let response = client_of(access).get_diagnostics(request).await;
    let files = response.map_err(|status| api.report_error(&status))?.into_inner().files;
    let Some(tree) = files.get("definitions.json").and_then(|text| text.parse().ok()) else {
        let problem =
            format!("the definitions of node {} are too large to send between nodes", node.node_id);
        print::failure(&problem, Some("ask that node, or compare the files"));
        return Err(Exit::Failed);
    };
    Ok(ServedDefinitions { node, tree })
}

fn json_of(usual: &ServedDefinitions<'_>, other: &ServedDefinitions<'_>) -> Value {
    let differences = differences("", &usual.tree, &other.tree);
    let settings = differences
        .iter()
        .map(|setting| json!({ "key": setting.key, "value": setting.other, "usual_value": setting.usual }));
    json!({
        "node": other.node.node_id,
        "usual_node": usual.node.node_id,
        "settings": settings.collect::<Value>(),
        "masked_apis": masked_apis(usual, other),
    })
}

fn text_of(usual: &ServedDefinitions<'_>, other: &ServedDefinitions<'_>) -> String {
    let differences = differences("", &usual.tree, &other.tree);
    let [usual_name, other_name] =
        [usual, other].map(|served| format!("NODE {}", served.node.node_id));
    let mut table = Table::new(&["SETTING", &usual_name, &other_name]);
    for SettingDifference { key, usual, other } in &differences {
        table.push(vec![key.clone().into(), shown(usual).into(), shown(other).into()]);
    }
    let mut text = table.render(print::is_coloured());
    for api in masked_apis(usual, other) {
        let hint = "a stage variable, a template or a response parameter differs. It may be a secret, so compare the files";
        let _ = writeln!(text, "apis.{}: {hint}", plain(api));
    }
    text + "\n"
}

/// Returns the APIs whose digests differ although they look the same, because the difference is in
/// a masked value.
fn masked_apis<'a>(usual: &ServedDefinitions<'a>, other: &ServedDefinitions<'a>) -> Vec<&'a str> {
    let mut apis = Changes::between(&usual.node.api_digests, &other.node.api_digests).changed;
    apis.retain(|api| usual.tree["apis"][api] == other.tree["apis"][api]);
    apis
}

/// Returns the settings in which two values differ. `key` is the key path of both values.
fn differences<'a>(key: &str, usual: &'a Value, other: &'a Value) -> Vec<SettingDifference<'a>> {
    if usual == other {
        return Vec::new();
    }
    let (Value::Object(usual_members), Value::Object(other_members)) = (usual, other) else {
        return vec![SettingDifference { key: key.to_owned(), usual, other }];
    };

    let names: BTreeSet<_> = usual_members.keys().chain(other_members.keys()).collect();
    let separator = if key.is_empty() { "" } else { "." };
    let mut found = Vec::new();
    for name in names {
        found.extend(differences(&format!("{key}{separator}{name}"), &usual[name], &other[name]));
    }
    found
}

/// Formats a value for the table.
fn shown(value: &Value) -> String {
    if value.is_null() {
        return "not set".to_owned();
    }
    let text = value.to_string();
    match text.char_indices().nth(VALUE_CHARACTERS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
