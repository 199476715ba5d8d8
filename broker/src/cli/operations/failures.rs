//! `posthorn failures`: the latest failed handshakes, messages and posts, and the connections that
//! nodes have closed for an error.

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};

use posthorn_base::clock::epoch_ms;
use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use posthorn_proto::v1::{
    ApiSummary, FailedRequest, Failure, FailureReason, ListApisRequest, ListFailuresRequest,
    ListFailuresResponse,
};
use serde_json::{Value, json};

use crate::cli::Exit;
use crate::cli::api_client::access::ApiArguments;
use crate::cli::operations::stage_health;
use crate::cli::print::{self, Table, non_empty};

const LINE_WIDTH: usize = 120;
const INDENT: &str = "    ";
/// The names that a failure can have as its route, even if its API defines no such route.
const BUILT_IN_ROUTES: [&str; 5] =
    ["$connect", "joinGroup", "leaveGroup", "sendToGroup", "refreshToken"];

#[derive(clap::Args)]
pub(crate) struct FailuresArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// Only failures with this string in their connection ID, request ID, integration, reason or
    /// error.
    // Some request IDs begin with a hyphen.
    #[arg(default_value = "", hide_default_value = true, allow_hyphen_values = true, value_parser = search_text)]
    text: String,
    /// Only failures of this API.
    #[arg(long, value_name = "ID", default_value = "")]
    api_id: String,
    /// Only failures of stages with this name.
    #[arg(long, default_value = "")]
    stage: String,
    /// Only failures of this route, such as '$connect'.
    #[arg(long, value_name = "KEY", default_value = "")]
    route: String,
    /// Print one line of JSON per route and reason, with the latest `requests` and their
    /// connection IDs.
    #[arg(long)]
    json: bool,
}

/// Parses the text to search for. Rejects a misspelt flag, because a search without results would
/// look as if nothing had failed.
fn search_text(text: &str) -> Result<String, &'static str> {
    let is_flag = text.starts_with("--")
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    if is_flag { Err("there is no such flag") } else { Ok(text.to_owned()) }
}

pub(crate) async fn failures(arguments: FailuresArguments) -> Result<(), Exit> {
    let FailuresArguments { api, text, api_id, stage, route, json } = arguments;
    let access = api.connect().await?;
    let filter = ListFailuresRequest { api_id, stage, route, text };
    let mut client = AdminServiceClient::new(access.channel.clone());
    let response = client.list_failures(access.request(filter.clone())).await;
    let ListFailuresResponse { failures, missing_node_ids } =
        response.map_err(|status| api.report_error(&status))?.into_inner();

    for node in missing_node_ids {
        print::warning(&format!("node {node} does not respond: its failures are missing"));
    }

    // Warn if the filter names an API, a stage or a route that does not exist. That is not an
    // error, because a script may ask before its API is deployed.
    if failures.is_empty()
        && [&filter.api_id, &filter.stage, &filter.route].iter().any(|name| !name.is_empty())
        && let Ok(listed) = client.list_apis(access.request(ListApisRequest {})).await
        && let Some(flag) = unmatched_flag(&filter, &listed.get_ref().apis)
    {
        print::warning(&format!(
            "{flag} matches nothing: check the name, and your permission `inspect`"
        ));
    }

    if json {
        print::text(&failures.iter().map(json_line).collect::<String>())?;
    } else {
        print::text(&text_of(&failures, epoch_ms()))?;
        // Only a person gets these notices, because scripts may treat standard error as a failure.
        if io::stderr().is_terminal()
            && let Ok(listed) = client.list_apis(access.request(ListApisRequest {})).await
        {
            stage_health::warn_of_unserved(&filter, &listed.get_ref().apis);
        }
    }
    Ok(())
}

/// Returns the first flag that selects none of the APIs, stages or routes that the caller may
/// inspect.
fn unmatched_flag(filter: &ListFailuresRequest, apis: &[ApiSummary]) -> Option<String> {
    let ListFailuresRequest { api_id, stage, route, .. } = filter;
    let apis = apis.iter().filter(|api| api_id.is_empty() || api.api_id == *api_id);
    let mut stages: Vec<_> = apis.flat_map(|api| &api.stages).collect();
    if stages.is_empty() && !api_id.is_empty() {
        return Some(format!("--api-id {api_id:?}"));
    }

    stages.retain(|listed| stage.is_empty() || listed.name == *stage);
    if stages.is_empty() && !stage.is_empty() {
        return Some(format!("--stage {stage:?}"));
    }

    let keys = stages.iter().flat_map(|listed| &listed.routes).map(|listed| listed.key.as_str());
    if route.is_empty() || keys.chain(BUILT_IN_ROUTES).any(|key| key == route) {
        return None;
    }
    Some(format!("--route {route:?}"))
}

/// Formats a failure as a line of JSON. docs/json-output.md documents the keys, and programs rely
/// on them.
fn json_line(failure: &Failure) -> String {
    let request_json = |request: &FailedRequest| {
        json!({
            "at_ms": request.at_ms,
            "node": request.node_id,
            "connection_id": non_empty(&request.connection_id),
            "request_id": non_empty(&request.request_id),
            "duration_ms": request.duration_ms,
            "error": non_empty(&request.error),
        })
    };
    let failure = json!({
        "api": failure.api_id,
        "stage": failure.stage,
        "route": failure.route,
        "integration": non_empty(&failure.integration_id),
        "reason": reason_name(failure.reason()),
        "status": Some(failure.status).filter(|status| *status != 0),
        "count": failure.count,
        "recent_count": failure.recent_count,
        "first_at_ms": failure.first_at_ms,
        "requests": failure.requests.iter().map(request_json).collect::<Value>(),
    });
    print::json_line(&failure)
}

/// Formats a table with one row for each route and reason, which shows the latest request. The
/// error follows its row in indented lines, because no column would be wide enough for it.
fn text_of(failures: &[Failure], now_ms: u64) -> String {
    let mut table = Table::new(&[
        "LAST",
        "COUNT",
        "LAST_MINUTE",
        "STAGE",
        "ROUTE",
        "REASON",
        "NODE",
        "REQUEST",
    ]);
    // The heading has no details.
    let mut details = vec![String::new()];
    for failure in failures {
        let reason = match failure.reason() {
            FailureReason::ErrorStatus => format!("status {}", failure.status),
            FailureReason::Rejected => format!("rejected with {}", failure.status),
            reason => reason_name(reason).replace('_', " "),
        };
        // The latest request comes first.
        let latest = failure.requests.first().cloned().unwrap_or_default();
        let age_ms = now_ms.saturating_sub(latest.at_ms.try_into().unwrap_or_default());
        let stage = format!("{}/{}", failure.api_id, failure.stage);
        table.push(vec![
            format!("{} ago", print::duration(age_ms)).into(),
            failure.count.to_string().into(),
            failure.recent_count.to_string().into(),
            non_empty(stage.trim_end_matches('/')).into(),
            failure.route.as_deref().and_then(non_empty).into(),
            reason.into(),
            latest.node_id.to_string().into(),
            non_empty(&latest.request_id).into(),
        ]);
        details.push(print::plain(&details_of(failure, &latest)));
    }
    table.fit_within(LINE_WIDTH);

    let is_coloured = false;
    let mut text = String::new();
    for (row, details) in table.render(is_coloured).lines().zip(details) {
        let _ = writeln!(text, "{row}");
        for line in print::wrap(&details, LINE_WIDTH - INDENT.len()) {
            let _ = writeln!(text, "{INDENT}{line}");
        }
    }
    text
}

/// Returns the integration of a failure and the error of a request, as far as they are known.
fn details_of(failure: &Failure, request: &FailedRequest) -> String {
    let mut parts = Vec::new();
    if !failure.integration_id.is_empty() {
        // Without a stage, this field names another cell, or a listener's TLS.
        let label = if failure.stage.is_empty() { "" } else { "integration " };
        parts.push(format!("{label}{}", failure.integration_id));
    }
    if !request.error.is_empty() {
        parts.push(request.error.clone());
    } else if let Some(duration_ms) = request.duration_ms
        && failure.reason() == FailureReason::Slow
    {
        parts.push(format!("took {duration_ms} ms"));
    }
    parts.join(": ")
}

/// Returns the name of a reason in JSON, which has the form of a Prometheus label.
fn reason_name(reason: FailureReason) -> String {
    reason.as_str_name().trim_start_matches("FAILURE_REASON_").to_lowercase()
}
