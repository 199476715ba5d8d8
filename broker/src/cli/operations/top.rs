//! `posthorn top`: the busiest connections, users, addresses and groups.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::ValueEnum;
use posthorn_base::clock::epoch_ms;
use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use posthorn_proto::v1::{
    BusiestKind, BusiestOrder, Busy, ListBusiestRequest, ListBusiestResponse,
};
use serde_json::json;

use crate::cli::Exit;
use crate::cli::api_client::access::ApiArguments;
use crate::cli::print::{self, Table, TableCell, non_empty};

const WATCH_PAUSE: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

#[derive(clap::Args)]
pub(crate) struct TopArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The kind of rows.
    #[arg(value_enum, default_value_t = RowKind::Connections)]
    kind: RowKind,
    /// The order of the rows.
    #[arg(long, value_enum, default_value_t = RowOrder::Messages)]
    by: RowOrder,
    /// Only rows of this API.
    #[arg(long, value_name = "ID")]
    api_id: Option<String>,
    /// Only rows of stages with this name.
    #[arg(long)]
    stage: Option<String>,
    /// The number of rows, 1 to 100.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
    count: u32,
    /// Refresh every two seconds, until you press Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// Print one line of JSON per row: `at_ms`, `api`, `stage`, `connection_id`, `user`, `address`,
    /// `group`, `connections`, `messages_received_per_s`, `bytes_received_per_s`,
    /// `messages_sent_per_s`, `bytes_sent_per_s`, `backlog_bytes`, `handshakes_per_s`.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RowKind {
    /// Open connections.
    Connections,
    /// Totals per user, with one of the user's busiest connections.
    Users,
    /// Totals per IPv4 address or IPv6 /64 network.
    Addresses,
    /// Groups, with their publishes and deliveries.
    Groups,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RowOrder {
    /// Messages per second, in both directions.
    Messages,
    /// Bytes per second, in both directions.
    Bytes,
    /// Bytes that are queued for clients or not yet acknowledged.
    Backlog,
}

/// A column of the table: its heading, and how to get its cell from a row.
#[derive(Clone, Copy)]
struct Column {
    head: &'static str,
    cell: fn(&Busy) -> TableCell,
}

const API: Column = Column { head: "API", cell: |row| non_empty(&row.api_id).into() };
const STAGE: Column = Column { head: "STAGE", cell: |row| non_empty(&row.stage).into() };
const CONNECTION: Column =
    Column { head: "CONNECTION", cell: |row| non_empty(&row.connection_id).into() };
const USER: Column = Column { head: "USER", cell: |row| non_empty(&row.user_id).into() };
const ADDRESS: Column = Column { head: "ADDRESS", cell: |row| non_empty(&row.address).into() };
const GROUP: Column =
    Column { head: "GROUP", cell: |row| non_empty(&row.group).or(Some("(whole stage)")).into() };
const CONNECTIONS: Column =
    Column { head: "CONNECTIONS", cell: |row| row.connections.to_string().into() };
const RECEIVED: Column =
    Column { head: "RECEIVED/S", cell: |row| rate(row.messages_received_per_s) };
const HANDSHAKES: Column = Column { head: "HANDSHAKES/S", cell: |row| rate(row.handshakes_per_s) };
const SENT: Column = Column { head: "SENT/S", cell: |row| rate(row.messages_sent_per_s) };
const PUBLISHES: Column = Column { head: "PUBLISHES/S", ..RECEIVED };
const DELIVERIES: Column = Column { head: "DELIVERIES/S", ..SENT };
const BYTES_IN: Column = Column { head: "IN/S", cell: |row| size(row.bytes_received_per_s) };
const BYTES_OUT: Column = Column { head: "OUT/S", cell: |row| size(row.bytes_sent_per_s) };
const BACKLOG: Column = Column { head: "BACKLOG", cell: |row| size(row.backlog_bytes as f64) };

/// Prints the rows once, or repeatedly with `--watch`.
pub(crate) async fn top(arguments: &TopArguments) -> Result<(), Exit> {
    let access = arguments.api.connect().await?;
    let mut client = AdminServiceClient::new(access.channel.clone());
    loop {
        let response = client.list_busiest(access.request(arguments.request())).await;
        let ListBusiestResponse { rows, missing_node_ids } =
            response.map_err(|status| arguments.api.report_error(&status))?.into_inner();
        print::text(&arguments.render(&rows))?;
        for node in missing_node_ids {
            print::warning(&format!("node {node} does not respond: its traffic is missing"));
        }
        if !arguments.watch {
            return Ok(());
        }
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

impl TopArguments {
    fn request(&self) -> ListBusiestRequest {
        let kind = match self.kind {
            RowKind::Connections => BusiestKind::Connections,
            RowKind::Users => BusiestKind::Users,
            RowKind::Addresses => BusiestKind::Addresses,
            RowKind::Groups => BusiestKind::Groups,
        };
        let order = match self.by {
            RowOrder::Messages => BusiestOrder::Messages,
            RowOrder::Bytes => BusiestOrder::Bytes,
            RowOrder::Backlog => BusiestOrder::Backlog,
        };
        ListBusiestRequest {
            kind: kind.into(),
            order: order.into(),
            api_id: self.api_id.clone().unwrap_or_default(),
            stage: self.stage.clone().unwrap_or_default(),
            count: self.count,
        }
    }

    fn render(&self, rows: &[Busy]) -> String {
        if self.json {
            let at_ms = epoch_ms();
            return rows.iter().map(|row| json_line(at_ms, row)).collect();
        }

        let columns = self.columns();
        let mut table = Table::new(&columns.iter().map(|column| column.head).collect::<Vec<_>>());
        for row in rows {
            table.push(columns.iter().map(|column| (column.cell)(row)).collect());
        }

        let table = table.render(print::is_coloured());
        match (self.watch, io::stdout().is_terminal()) {
            (true, true) => format!("{CLEAR_SCREEN}{table}"),
            (true, false) => format!("{table}\n"),
            (false, _) => table,
        }
    }

    /// Returns the columns for the chosen kind of rows. Names that clients choose come last, so
    /// that a long one does not push the numbers away.
    fn columns(&self) -> Vec<Column> {
        let other_columns: &[Column] = match self.kind {
            RowKind::Connections => &[API, STAGE, CONNECTION, ADDRESS, USER],
            RowKind::Addresses => &[CONNECTIONS, HANDSHAKES, API, STAGE, CONNECTION, ADDRESS, USER],
            RowKind::Users => &[CONNECTIONS, API, STAGE, CONNECTION, ADDRESS, USER],
            RowKind::Groups if self.by == RowOrder::Backlog => {
                return vec![BACKLOG, CONNECTIONS, API, STAGE, CONNECTION, GROUP];
            }
            RowKind::Groups => {
                return vec![PUBLISHES, DELIVERIES, BYTES_IN, BYTES_OUT, API, STAGE, GROUP];
            }
        };
        [&[RECEIVED, SENT, BYTES_IN, BYTES_OUT, BACKLOG][..], other_columns].concat()
    }
}

/// Formats a row as a line of JSON. Programs rely on the keys.
fn json_line(at_ms: u64, row: &Busy) -> String {
    let rounded = |rate: f64| (rate * 100.0).round() / 100.0;
    let row = json!({
        "at_ms": at_ms,
        "api": row.api_id,
        "stage": row.stage,
        "connection_id": non_empty(&row.connection_id),
        "user": non_empty(&row.user_id),
        "address": non_empty(&row.address),
        "group": non_empty(&row.group),
        "connections": row.connections,
        "messages_received_per_s": rounded(row.messages_received_per_s),
        "bytes_received_per_s": rounded(row.bytes_received_per_s),
        "messages_sent_per_s": rounded(row.messages_sent_per_s),
        "bytes_sent_per_s": rounded(row.bytes_sent_per_s),
        "handshakes_per_s": rounded(row.handshakes_per_s),
        "backlog_bytes": row.backlog_bytes,
    });
    print::json_line(&row)
}

/// Formats a rate, with one decimal if it is below 10.
fn rate(per_s: f64) -> TableCell {
    let decimals = if per_s < 10.0 { 1 } else { 0 };
    format!("{per_s:.decimals$}").into()
}

/// Formats a number of bytes, in the largest unit of which it has at least 10.
fn size(bytes: f64) -> TableCell {
    let kib = bytes / 1024.0;
    match kib {
        ..10.0 => format!("{bytes:.0}B").into(),
        10.0..10_240.0 => format!("{kib:.0}KiB").into(),
        _ => format!("{:.0}MiB", kib / 1024.0).into(),
    }
}
