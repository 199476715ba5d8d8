//! `posthorn connections`: lists, shows and closes connections.

use std::net::IpAddr;

use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::{
    Connection, DeleteConnectionRequest, GetConnectionRequest, ListConnectionsRequest,
    ListConnectionsResponse,
};
use posthorn_types::timestamps::{IsoTime, parse_extended};
use serde_json::{Value, json};

use crate::cli::api_client::access::ApiArguments;
use crate::cli::api_client::cells;
use crate::cli::print::plain;
use crate::cli::{Exit, print};

/// The last millisecond of the year 9999.
const LAST_MS: i64 = 253_402_300_799_999;

#[derive(clap::Subcommand)]
pub(crate) enum ConnectionsCommand {
    /// List connections, page by page, from the node's replica of the connection directory.
    ///
    /// A connection stays in the list until its $disconnect has been handled. Its row then ends
    /// with `(ended)`.
    List(ListArguments),
    /// Show the details of an open connection.
    Get(GetArguments),
    /// Close a connection.
    Close(CloseArguments),
}

#[derive(clap::Args)]
pub(crate) struct ListArguments {
    #[command(flatten)]
    access: ApiArguments,
    /// Only connections of this API.
    #[arg(long, value_name = "ID", default_value = "")]
    api_id: String,
    /// Only connections of stages with this name.
    #[arg(long, default_value = "")]
    stage: String,
    /// Only connections that this node owns.
    #[arg(long, value_name = "ID")]
    node: Option<u32>,
    /// Only connections opened at this time or later, such as 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    connected_after: Option<i64>,
    /// Only connections opened before this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    connected_before: Option<i64>,
    /// Only connections from this IP address.
    #[arg(long, value_name = "IP")]
    source_ip: Option<IpAddr>,
    /// Include all changes that are committed in the cluster: the node first asks the leader for
    /// them.
    #[arg(long)]
    linearizable: bool,
    /// Maximum number of connections per page. Each page is printed as soon as it arrives.
    #[arg(long, value_name = "COUNT", default_value_t = 1000,
          value_parser = clap::value_parser!(i32).range(1..=1000))]
    page_size: i32,
    /// Print one line of JSON per connection.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct GetArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The connection's ID, as `connections list` shows it.
    connection_id: String,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct CloseArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The connection's ID, as `connections list` shows it.
    connection_id: String,
    /// The WebSocket close code to send to the client: 1000 to 1003, 1007 to 1014 or 3000 to 4999.
    #[arg(long, default_value_t = 1000)]
    code: u32,
    /// The close reason to send to the client, at most 123 bytes.
    #[arg(long, default_value = "")]
    reason: String,
    /// Print JSON: `connection_id`, `done`.
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(command: ConnectionsCommand) -> Result<(), Exit> {
    match command {
        ConnectionsCommand::List(arguments) => list(arguments).await,
        ConnectionsCommand::Get(arguments) => get(&arguments).await,
        ConnectionsCommand::Close(arguments) => close(&arguments).await,
    }
}

/// Prints the matching connections, one page at a time.
async fn list(arguments: ListArguments) -> Result<(), Exit> {
    let access = arguments.access.connect().await?;
    let mut client = ConnectionServiceClient::new(access.channel.clone());
    let mut request = ListConnectionsRequest {
        page_size: arguments.page_size,
        page_token: String::new(),
        api_id: arguments.api_id,
        stage: arguments.stage,
        node_id: arguments.node,
        connected_after_ms: arguments.connected_after,
        connected_before_ms: arguments.connected_before,
        source_ip: arguments.source_ip.map_or_else(String::new, |ip| ip.to_string()),
        linearizable: arguments.linearizable,
        mark_ended: true,
    };

    let mut is_first_page = true;
    loop {
        let response = client.list_connections(access.request(request.clone())).await;
        let ListConnectionsResponse { connections, next_page_token, unreached_cells } =
            response.map_err(|status| arguments.access.report_error(&status))?.into_inner();
        if arguments.json {
            print::text(&connections.iter().map(json_line).collect::<String>())?;
        } else {
            print::text(&format_page(&connections, is_first_page))?;
        }
        if next_page_token.is_empty() {
            // Linked clusters (*cells*) that the call was not forwarded to are missing from the
            // list.
            cells::warn_of_unreached(unreached_cells);
            return Ok(());
        }
        request.page_token = next_page_token;
        is_first_page = false;
    }
}

async fn get(arguments: &GetArguments) -> Result<(), Exit> {
    let access = arguments.api.connect().await?;
    let connection_id = arguments.connection_id.clone();
    let request = access.request(GetConnectionRequest { connection_id });
    let response = ConnectionServiceClient::new(access.channel).get_connection(request).await;
    let response = response.map_err(|status| arguments.api.report_error(&status))?.into_inner();
    let connection = response.connection.unwrap_or_default();

    if arguments.json {
        print::json(&details_json(&connection))
    } else {
        print::text(&format_details(&connection))
    }
}

async fn close(arguments: &CloseArguments) -> Result<(), Exit> {
    let access = arguments.api.connect().await?;
    let request = access.request(DeleteConnectionRequest {
        connection_id: arguments.connection_id.clone(),
        close_code: arguments.code,
        close_reason: arguments.reason.clone(),
    });
    let response = ConnectionServiceClient::new(access.channel).delete_connection(request).await;
    response.map_err(|status| arguments.api.report_error(&status))?;

    if arguments.json {
        print::json(&json!({ "connection_id": arguments.connection_id, "done": "closed" }))
    } else {
        print::line("closed")
    }
}

fn json_line(connection: &Connection) -> String {
    let mut json = summary_json(connection);
    json["has_ended"] = connection.has_ended.into();
    print::json_line(&json)
}

/// Formats one page of the list. Only the first page has the heading. Columns have the same width
/// on all pages, unless a value is very long.
fn format_page(connections: &[Connection], is_first_page: bool) -> String {
    // The mark follows the last column, so that scripts find each column in its place.
    let line = |cells: [&str; 6], mark: &str| {
        let [id, api, stage, node, connected, source_ip] = cells;
        format!("{id:22}  {api:12}  {stage:12}  {node:>4}  {connected:24}  {source_ip}{mark}\n")
    };
    let head = ["CONNECTION", "API", "STAGE", "NODE", "CONNECTED", "SOURCE IP"];
    let mut text = if is_first_page { line(head, "") } else { String::new() };
    for connection in connections {
        let id = plain(&connection.connection_id);
        let api = plain(&connection.api_id);
        let stage = plain(&connection.stage);
        let source_ip = plain(&connection.source_ip);
        let node = connection.node_id.to_string();
        let connected = format_time(connection.connected_at_ms);
        let mark = if connection.has_ended() { "  (ended)" } else { "" };
        text += &line([&id, &api, &stage, &node, &connected, &source_ip], mark);
    }
    text
}

/// Returns the JSON fields that `list` and `get` share. docs/json-output.md documents the keys, and
/// programs rely on them.
fn summary_json(connection: &Connection) -> Value {
    json!({
        "connection_id": connection.connection_id,
        "api": connection.api_id,
        "stage": connection.stage,
        "node": connection.node_id,
        "source_ip": connection.source_ip,
        "user_agent": print::non_empty(&connection.user_agent),
        "connected_at_ms": connection.connected_at_ms,
        "last_active_at_ms": Some(connection.last_active_at_ms).filter(|ms| *ms != 0),
    })
}

/// Like `summary_json`, with the further fields of `connections get`.
fn details_json(connection: &Connection) -> Value {
    let mut json = summary_json(connection);
    json["user"] = connection.user_id.clone().into();
    json["groups"] = connection.groups.clone().into();
    // Only a client that can resume its connection has a session. Its *standby* is the node that
    // keeps a copy of the connection.
    json["session"] = connection.session.map_or(Value::Null, |session| {
        json!({
            "away_ms": session.away_ms,
            "unacknowledged_messages": session.unacknowledged_messages,
            "standby_node": session.standby_node_id,
        })
    });
    json
}

/// Formats the details of a connection for people. Omits empty values.
fn format_details(connection: &Connection) -> String {
    let session = connection.session.map_or_else(String::new, |session| {
        let client = match session.away_ms {
            Some(away_ms) => format!("away for {}", print::duration(away_ms)),
            None => "connected".to_owned(),
        };
        let standby = session.standby_node_id.map(|node| format!("; standby: node {node}"));
        let unacknowledged = session.unacknowledged_messages;
        format!(
            "{client}; unacknowledged messages: {unacknowledged}{}",
            standby.unwrap_or_default()
        )
    });

    let lines = [
        ("connection", connection.connection_id.clone()),
        ("api", connection.api_id.clone()),
        ("stage", connection.stage.clone()),
        ("node", connection.node_id.to_string()),
        ("source IP", connection.source_ip.clone()),
        ("user agent", connection.user_agent.clone()),
        ("connected", format_time(connection.connected_at_ms)),
        ("last active", format_time(connection.last_active_at_ms)),
        ("user", connection.user_id.clone().unwrap_or_default()),
        ("groups", connection.groups.join(", ")),
        ("session", session),
    ];
    let present = lines.iter().filter(|(_, value)| !value.is_empty());
    present.map(|(name, value)| format!("{name:12}{}\n", plain(value))).collect()
}

/// Parses a time to milliseconds since 1970.
fn parse_time(text: &str) -> Result<i64, String> {
    let ms = parse_extended(text).and_then(|ms| i64::try_from(ms).ok());
    ms.ok_or_else(|| "expected a time in UTC, such as 2026-01-31T12:00:00Z".to_owned())
}

/// Formats milliseconds since 1970 as a time in UTC.
fn format_time(ms: i64) -> String {
    IsoTime(ms.clamp(0, LAST_MS).cast_unsigned()).to_string()
}
