//! `posthorn bans`: revokes tokens, and blocks users and addresses. A *ban* is either of these.
//!
//! Each *cell* (one of several linked clusters) stores its own bans, so `bans copy` copies them to
//! a new cell.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use posthorn_base::clock::epoch_ms;
use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use posthorn_proto::v1::ban_service_client::BanServiceClient;
use posthorn_proto::v1::{
    Ban, BlockClientsRequest, GetClusterRequest, LiftBanRequest, ListBansRequest,
    RevokeTokensRequest, ban, block_clients_request as block, lift_ban_request as lift,
    revoke_tokens_request as revoke,
};
use serde_json::json;
use tonic::Status;

use crate::cli::api_client::access::{ApiAccess, ApiArguments};
use crate::cli::clients::proxy_check::AddressBlock;
use crate::cli::print::Table;
use crate::cli::{Exit, print};

/// The maximum number of concurrent calls of `bans copy`.
const COPIES_AT_ONCE: usize = 64;

#[derive(clap::Subcommand)]
pub(crate) enum BansCommand {
    /// Close a user's connections, and reject the tokens that the user has now. Tokens from a new
    /// login are accepted.
    Revoke(RevokeArguments),
    /// Close the connections of a user or an address, and reject all their handshakes.
    ///
    /// If an address has most of the stage's connections, it is probably that of a proxy. The
    /// command then warns, and at a terminal asks for a confirmation.
    Block(BlockArguments),
    /// List the revoked tokens, and the blocked users and addresses. By default, the list covers
    /// all stages that you may inspect.
    List(ListArguments),
    /// End a revocation or a block.
    Lift(LiftArguments),
    /// Copy this cell's bans to another cell. Do this before a new cell gets clients.
    Copy(CopyArguments),
}

#[derive(clap::Args)]
struct StageArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The API's ID.
    #[arg(long, value_name = "ID")]
    api_id: String,
    /// The stage.
    #[arg(long)]
    stage: String,
}

#[derive(clap::Args)]
pub(crate) struct RevokeArguments {
    #[command(flatten)]
    stage: StageArguments,
    /// The user.
    #[arg(long, value_name = "ID")]
    user: String,
    /// How long to reject the tokens, such as 90s, 15m, 2h or 7d. Choose a time longer than the
    /// tokens' lifetime.
    #[arg(long = "for", value_name = "TIME", value_parser = parse_seconds)]
    duration_s: u32,
    /// Reject tokens with a lower `iat`, in seconds since 1970. Default: now. Raise it if the
    /// issuer's clock is ahead.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    issued_before_s: Option<u64>,
    /// A note to show in the list of bans.
    #[arg(long)]
    note: Option<String>,
    /// Print JSON: `closed`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("clients").args(["user", "address"]).required(true))]
pub(crate) struct BlockArguments {
    #[command(flatten)]
    stage: StageArguments,
    /// The user.
    #[arg(long, value_name = "ID")]
    user: Option<String>,
    /// An IP address, or a network such as 192.0.2.0/24.
    #[arg(long)]
    address: Option<String>,
    /// How long the block lasts, such as 90s, 15m, 2h or 7d. Default: until the ban is lifted.
    #[arg(long = "for", value_name = "TIME", value_parser = parse_seconds)]
    duration_s: Option<u32>,
    /// A note to show in the list of bans.
    #[arg(long)]
    note: Option<String>,
    /// Block an address without a warning or a confirmation. Without a terminal, the command never
    /// asks.
    #[arg(long)]
    yes: bool,
    /// Print JSON: `closed`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct ListArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// Only bans of this API.
    #[arg(long, value_name = "ID")]
    api_id: Option<String>,
    /// Only bans of stages with this name.
    #[arg(long)]
    stage: Option<String>,
    /// Print JSON: `bans`, each with `api`, `stage`, `kind`, `subject`, `until_s`,
    /// `issued_before_s`, `made_at_s`, `made_by` and `note`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("subject").args(["tokens_of", "user", "address"]).required(true))]
pub(crate) struct LiftArguments {
    #[command(flatten)]
    stage: StageArguments,
    /// Accept the revoked tokens of this user again.
    #[arg(long, value_name = "USER")]
    tokens_of: Option<String>,
    /// End the block of this user.
    #[arg(long, value_name = "ID")]
    user: Option<String>,
    /// End the block of this address or network.
    #[arg(long)]
    address: Option<String>,
    /// Print JSON: `existed`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct CopyArguments {
    #[command(flatten)]
    api: ApiArguments,
    /// The number of the other cell.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(..=20))]
    to_cell: u32,
    /// Print JSON: `cell` and `copied`.
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(command: BansCommand) -> Result<(), Exit> {
    match command {
        BansCommand::Revoke(arguments) => revoke_tokens(arguments).await,
        BansCommand::Block(arguments) => block_clients(arguments).await,
        BansCommand::List(arguments) => list(arguments).await,
        BansCommand::Lift(arguments) => lift_ban(arguments).await,
        BansCommand::Copy(arguments) => copy_all(arguments).await,
    }
}

async fn revoke_tokens(arguments: RevokeArguments) -> Result<(), Exit> {
    let StageArguments { api, api_id, stage } = arguments.stage;
    let access = api.connect().await?;
    let request = access.request(RevokeTokensRequest {
        api_id,
        stage,
        user_id: arguments.user,
        end: Some(revoke::End::DurationS(arguments.duration_s)),
        issued_before_s: arguments.issued_before_s.unwrap_or_default(),
        note: arguments.note.unwrap_or_default(),
        ..RevokeTokensRequest::default()
    });
    let response = BanServiceClient::new(access.channel).revoke_tokens(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();

    let closed = response.closed;
    if arguments.json {
        print::json(&json!({ "closed": closed }))
    } else {
        print::line(&format!("revoked; connections closed: {closed}"))
    }
}

async fn block_clients(arguments: BlockArguments) -> Result<(), Exit> {
    let StageArguments { api, api_id, stage } = arguments.stage;
    let access = api.connect().await?;
    if let Some(address) = &arguments.address
        && !arguments.yes
    {
        AddressBlock { api_id: &api_id, stage: &stage, address }.confirm_if_proxy(&access).await?;
    }

    let address = arguments.address.map(block::Clients::Address);
    let request = access.request(BlockClientsRequest {
        api_id,
        stage,
        clients: arguments.user.map(block::Clients::UserId).or(address),
        end: arguments.duration_s.map(block::End::DurationS),
        note: arguments.note.unwrap_or_default(),
        ..BlockClientsRequest::default()
    });
    let response = BanServiceClient::new(access.channel).block_clients(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();

    let closed = response.closed;
    if arguments.json {
        print::json(&json!({ "closed": closed }))
    } else {
        print::line(&format!("blocked; connections closed: {closed}"))
    }
}

async fn list(arguments: ListArguments) -> Result<(), Exit> {
    let access = arguments.api.connect().await?;
    let request = ListBansRequest {
        api_id: arguments.api_id.unwrap_or_default(),
        stage: arguments.stage.unwrap_or_default(),
        page_token: String::new(),
    };
    let bans =
        all_pages(&access, request).await.map_err(|status| arguments.api.report_error(&status))?;

    if arguments.json {
        print::json(&json_of_all(&bans))
    } else if bans.is_empty() {
        print::line("no bans")
    } else {
        print::text(&table_of(&bans).render(print::is_coloured()))
    }
}

/// Fetches all pages of a list of bans.
pub(crate) async fn all_pages(
    access: &ApiAccess,
    mut request: ListBansRequest,
) -> Result<Vec<Ban>, Status> {
    let mut client = BanServiceClient::new(access.channel.clone());
    let mut bans = Vec::new();
    loop {
        let page = client.list_bans(access.request(request.clone())).await?.into_inner();
        bans.extend(page.bans);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(bans);
        }
    }
}

pub(crate) fn json_of_all(bans: &[Ban]) -> serde_json::Value {
    json!({ "bans": bans.iter().map(json_of).collect::<Vec<_>>() })
}

/// Ends a ban. Fails if there is no such ban.
async fn lift_ban(arguments: LiftArguments) -> Result<(), Exit> {
    let StageArguments { api, api_id, stage } = arguments.stage;
    let access = api.connect().await?;
    let subject = (arguments.tokens_of.map(lift::Subject::RevokedUserId))
        .or(arguments.user.map(lift::Subject::BlockedUserId))
        .or(arguments.address.map(lift::Subject::BlockedAddress));
    let request = access.request(LiftBanRequest { api_id, stage, subject });
    let response = BanServiceClient::new(access.channel).lift_ban(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();

    let existed = response.existed;
    if arguments.json {
        print::json(&json!({ "existed": existed }))?;
    } else if existed {
        print::line("lifted")?;
    }
    if !existed {
        print::failure("there is no such ban", Some("`posthorn bans list` shows all bans"));
        return Err(Exit::Gone);
    }
    Ok(())
}

/// Copies all bans of the called node's cell to another cell.
async fn copy_all(CopyArguments { api, to_cell, json }: CopyArguments) -> Result<(), Exit> {
    let access = api.connect().await?;
    if cell_of_node(&access).await == Some(to_cell) {
        let advice = "set --api to a node of the cell that has the bans";
        print::failure(&format!("this node is itself in cell {to_cell}"), Some(advice));
        return Err(Exit::Usage);
    }

    let bans = all_pages(&access, ListBansRequest::default()).await;
    let bans = bans.map_err(|status| api.report_error(&status))?;
    let count = bans.len();
    let copies = stream::iter(bans).map(|ban| copy(&access, ban, to_cell));
    let copied = copies.buffer_unordered(COPIES_AT_ONCE).try_collect::<()>().await;
    copied.map_err(|status| api.report_error(&status))?;

    if json {
        print::json(&json!({ "cell": to_cell, "copied": count }))
    } else {
        print::line(&format!("bans copied to cell {to_cell}: {count}"))
    }
}

/// Returns the cell of the called node, or `None` if the call fails. The caller may lack the
/// permission for it.
async fn cell_of_node(access: &ApiAccess) -> Option<u32> {
    let mut client = AdminServiceClient::new(access.channel.clone());
    let response = client.get_cluster(access.request(GetClusterRequest {})).await.ok()?;
    Some(response.into_inner().cluster?.cell_id.unwrap_or_default())
}

/// Creates the same ban in another cell.
async fn copy(access: &ApiAccess, ban: Ban, cell: u32) -> Result<(), Status> {
    let Ban { api_id, stage, subject, until_s, issued_before_s, note, .. } = ban;
    // The ban lasts at least another minute, because a node rejects an end that has passed.
    let until_s = until_s.map(|until_s| until_s.max(epoch_ms() / 1000 + 60));
    let mut client = BanServiceClient::new(access.channel.clone());
    let clients = match subject {
        Some(ban::Subject::RevokedUserId(user_id)) => {
            let request = RevokeTokensRequest {
                api_id,
                stage,
                user_id,
                end: until_s.map(revoke::End::UntilS),
                issued_before_s,
                note,
                cell: Some(cell),
                ..RevokeTokensRequest::default()
            };
            return client.revoke_tokens(access.request(request)).await.map(drop);
        }
        Some(ban::Subject::BlockedUserId(user)) => Some(block::Clients::UserId(user)),
        Some(ban::Subject::BlockedAddress(address)) => Some(block::Clients::Address(address)),
        None => None,
    };
    let request = BlockClientsRequest {
        api_id,
        stage,
        clients,
        end: until_s.map(block::End::UntilS),
        note,
        cell: Some(cell),
        ..BlockClientsRequest::default()
    };
    client.block_clients(access.request(request)).await.map(drop)
}

fn table_of(bans: &[Ban]) -> Table {
    let mut table = Table::new(&["API", "STAGE", "KIND", "SUBJECT", "ENDS IN", "MADE BY", "NOTE"]);
    for ban in bans {
        let [kind, subject] = subject_of(ban);
        let left_ms =
            ban.until_s.map(|until_s| until_s.saturating_mul(1000).saturating_sub(epoch_ms()));
        table.push(vec![
            ban.api_id.clone().into(),
            ban.stage.clone().into(),
            kind.to_owned().into(),
            subject.to_owned().into(),
            left_ms.map(print::duration).into(),
            ban.made_by.clone().into(),
            ban.note.clone().into(),
        ]);
    }
    table
}

fn json_of(ban: &Ban) -> serde_json::Value {
    let [kind, subject] = subject_of(ban);
    // 0 means that the ban has no such time.
    let issued_before_s = Some(ban.issued_before_s).filter(|seconds| *seconds > 0);
    json!({
        "api": ban.api_id,
        "stage": ban.stage,
        "kind": kind,
        "subject": subject,
        "until_s": ban.until_s,
        "issued_before_s": issued_before_s,
        "made_at_s": ban.made_at_s,
        "made_by": ban.made_by,
        "note": ban.note,
    })
}

/// Returns the kind of a ban, and the user or address that it applies to.
fn subject_of(ban: &Ban) -> [&str; 2] {
    match &ban.subject {
        Some(ban::Subject::RevokedUserId(user)) => ["tokens", user],
        Some(ban::Subject::BlockedUserId(user)) => ["user", user],
        Some(ban::Subject::BlockedAddress(address)) => ["address", address],
        None => ["unknown", ""],
    }
}

/// Parses a duration such as `15m` to seconds.
fn parse_seconds(text: &str) -> Result<u32, &'static str> {
    let in_unit = |(unit, seconds): (char, u32)| {
        text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(seconds)
    };
    let seconds = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)].into_iter().find_map(in_unit);
    seconds.filter(|seconds| *seconds > 0).ok_or("expected a time such as 90s, 15m, 2h or 7d")
}
