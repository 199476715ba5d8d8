//! `posthorn history` reads and deletes the *history* of a group or a user: its recent messages, or
//! the latest value of each key. A *position* is a message's place in a history.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::history_message::Payload;
use posthorn_proto::v1::read_history_request::Start;
use posthorn_proto::v1::{
    Audience, DeleteHistoryRequest, HistoryMessage, KeyedValue, ReadHistoryRequest,
    ReadValuesRequest, keyed_value,
};
use serde_json::json;

use crate::cli::api_client::access::ApiArguments;
use crate::cli::api_client::cells;
use crate::cli::{Exit, print};

/// The largest page that a node returns.
const PAGE_SIZE: u32 = 1000;

#[derive(clap::Subcommand)]
pub(crate) enum HistoryCommand {
    /// Print the stored messages with their positions, oldest first.
    Read(ReadArguments),
    /// Print each key with its latest value.
    Values(ValuesArguments),
    /// Delete all messages or values. If the history has ended, it accepts messages again.
    Delete(DeleteArguments),
}

#[derive(clap::Args)]
pub(crate) struct ReadArguments {
    #[command(flatten)]
    history: HistoryArguments,
    /// Only the messages after this position.
    #[arg(long, value_name = "POSITION")]
    after: Option<String>,
    /// Only this many of the newest messages.
    #[arg(long, value_name = "NUMBER", conflicts_with = "after")]
    last: Option<u32>,
    /// Read the history of this cell. Default: the cell of the node at --api.
    #[arg(long, value_name = "NUMBER")]
    cell: Option<u32>,
    /// Print one line of JSON per message: `position`, `data_type`, `data` (binary in base64),
    /// `from_user_id`, `event`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct ValuesArguments {
    #[command(flatten)]
    history: HistoryArguments,
    /// Print one line of JSON per value: `key`, `data_type`, `data` (binary in base64), `epoch`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct DeleteArguments {
    #[command(flatten)]
    history: HistoryArguments,
    /// Print JSON: `deleted`. With other cells, also `unreached_cells`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
struct HistoryArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The ID of the API.
    #[arg(long, value_name = "ID")]
    api_id: String,
    /// The stage.
    #[arg(long)]
    stage: String,
    /// The history of this group.
    #[arg(long, value_name = "NAME", required_unless_present = "user")]
    group: Option<String>,
    /// The history of this user.
    #[arg(long, value_name = "ID", conflicts_with = "group")]
    user: Option<String>,
}

pub(crate) async fn run(command: HistoryCommand) -> Result<(), Exit> {
    match command {
        HistoryCommand::Read(arguments) => read(arguments).await,
        HistoryCommand::Values(arguments) => values(&arguments).await,
        HistoryCommand::Delete(arguments) => delete(&arguments).await,
    }
}

/// Prints the messages of a history, one page at a time.
async fn read(arguments: ReadArguments) -> Result<(), Exit> {
    let ReadArguments { history, after, last, cell, json } = arguments;
    let access = history.api.connect().await?;
    let mut client = GroupServiceClient::new(access.channel.clone());
    let mut start = after.map(Start::After).or(last.map(Start::Last));
    loop {
        let request = ReadHistoryRequest {
            audience: Some(history.audience()),
            start,
            page_size: PAGE_SIZE,
            cell,
        };
        let page = client.read_history(access.request(request)).await;
        let page = page.map_err(|status| history.api.report_error(&status))?.into_inner();

        for HistoryMessage { position, payload, from_user_id, event } in page.messages {
            let (data_type, data) = match payload.unwrap_or(Payload::Text(String::new())) {
                Payload::Text(text) => ("text", text),
                Payload::Json(text) => ("json", text),
                Payload::Binary(bytes) => ("binary", STANDARD.encode(bytes)),
            };
            if json {
                print::json(&json!({
                    "position": position, "data_type": data_type, "data": data, "from_user_id": from_user_id,
                    "event": Some(event).filter(|name| !name.is_empty()),
                }))?;
            } else {
                print::line(&format!("{position}  {}", print::plain(&data)))?;
            }
        }

        if !page.has_more {
            return Ok(());
        }
        start = Some(Start::After(page.position));
    }
}

/// Prints the latest value of each key, one page at a time.
async fn values(ValuesArguments { history, json }: &ValuesArguments) -> Result<(), Exit> {
    let access = history.api.connect().await?;
    let mut client = GroupServiceClient::new(access.channel.clone());
    let mut page_token = String::new();
    loop {
        let request = ReadValuesRequest {
            audience: Some(history.audience()),
            page_size: PAGE_SIZE,
            page_token,
        };
        let page = client.read_values(access.request(request)).await;
        let page = page.map_err(|status| history.api.report_error(&status))?.into_inner();

        for KeyedValue { key, payload, .. } in page.values {
            let (data_type, data) =
                match payload.unwrap_or(keyed_value::Payload::Text(String::new())) {
                    keyed_value::Payload::Text(text) => ("text", text),
                    keyed_value::Payload::Json(text) => ("json", text),
                    keyed_value::Payload::Binary(bytes) => ("binary", STANDARD.encode(bytes)),
                };
            if *json {
                print::json(
                    &json!({ "key": key, "data_type": data_type, "data": data, "epoch": page.epoch }),
                )?;
            } else {
                print::line(&format!("{}  {}", print::plain(&key), print::plain(&data)))?;
            }
        }

        if page.next_page_token.is_empty() {
            return Ok(());
        }
        page_token = page.next_page_token;
    }
}

async fn delete(DeleteArguments { history, json }: &DeleteArguments) -> Result<(), Exit> {
    let access = history.api.connect().await?;
    let request = access.request(DeleteHistoryRequest { audience: Some(history.audience()) });
    let deleted = GroupServiceClient::new(access.channel).delete_history(request).await;
    let unreached =
        deleted.map_err(|status| history.api.report_error(&status))?.into_inner().unreached_cells;

    cells::warn_of_unreached(unreached);
    if *json {
        print::json(&cells::with_unreached(json!({ "deleted": true }), unreached))
    } else {
        print::line("deleted")
    }
}

impl HistoryArguments {
    fn audience(&self) -> Audience {
        let members =
            self.group.clone().map(Members::Group).or(self.user.clone().map(Members::UserId));
        Audience {
            api_id: self.api_id.clone(),
            stage: self.stage.clone(),
            members,
            ..Audience::default()
        }
    }
}
