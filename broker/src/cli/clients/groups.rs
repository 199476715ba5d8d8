//! `posthorn publish` sends a message to many connections. `posthorn groups` changes and counts the
//! members of groups.
//!
//! Each command applies to an *audience*: a group, a user, one connection or a whole *stage* (one
//! instance of an API). The called node asks the other nodes, and those that do not respond are
//! *unknown nodes*. With several *cells* (linked clusters), a response also counts the cells that
//! the call has left out: *unreached* cells were not meant to get it, and *absent* cells were
//! unreachable.

use bytes::Bytes;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::group_service_client::GroupServiceClient;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::watch_members_response::News;
use posthorn_proto::v1::{
    AddToGroupsRequest, Audience, CloseConnectionsRequest, CountConnectionsRequest,
    ListMembersRequest, Member, MemberList, PublishRequest, Reached, RemoveFromGroupsRequest,
    WatchMembersRequest,
};
use serde_json::json;

use crate::cli::api_client::access::ApiArguments;
use crate::cli::api_client::{advice, cells};
use crate::cli::{Exit, WaitFor, print};

/// The largest page that a node returns.
const PAGE_SIZE: i32 = 200;
/// The position that `AudienceArguments::report` gets for a call that stores no message.
const NO_POSITION: &str = "";

#[derive(clap::Subcommand)]
pub(crate) enum GroupsCommand {
    /// Add connections to groups. Connections that open later are not added.
    Add(AddArguments),
    /// Remove connections from groups.
    Remove(MembersArguments),
    /// Close the connections of a group, a user or a stage, such as after a logout.
    Close(CloseArguments),
    /// Count the connections of a group, a user or a stage.
    Count(CountArguments),
    /// List the connections of a group, a user or a stage, with their users.
    List(MemberListArguments),
    /// Show who joins and leaves a group, a user or a stage, until you press Ctrl-C.
    Watch(MemberListArguments),
}

#[derive(clap::Args)]
pub(crate) struct PublishArguments {
    #[command(flatten)]
    api: ApiArguments,
    #[command(flatten)]
    recipients: RecipientArguments,
    /// The message to send to the clients.
    #[arg(required_unless_present = "removes")]
    message: Option<String>,
    /// The message replaces the value of this key. The history needs `keep: latest`.
    #[arg(long)]
    key: Option<String>,
    /// Remove the key instead of setting its value.
    #[arg(long, requires = "key", conflicts_with = "message")]
    removes: bool,
    /// Ignore the update unless this number is higher than the key's current version. Use a row
    /// version from your database, for example.
    #[arg(long, value_name = "NUMBER", requires = "key", value_parser = clap::value_parser!(u64).range(1..))]
    value_version: Option<u64>,
    /// Bypass the history: only the current members get the message.
    #[arg(long, conflicts_with_all = ["key", "ends"])]
    transient: bool,
    /// Send it as a binary message.
    #[arg(long)]
    binary: bool,
    /// The message is JSON. Clients whose protocol has data types receive it with the type `json`.
    #[arg(long, conflicts_with = "binary")]
    is_json: bool,
    /// If you retry the command with this key within two minutes, each connection gets the message
    /// once.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// Maximum time to wait for unresponsive nodes.
    #[arg(long, value_name = "MILLISECONDS")]
    wait_max_ms: Option<u32>,
    /// End the history of the group or the user with this message.
    #[arg(long)]
    ends: bool,
    /// The name of the server-sent event, instead of `message`.
    #[arg(long, value_name = "NAME")]
    event: Option<String>,
    /// How far the message must get at each connection before it counts as accepted.
    #[arg(long, value_enum, default_value_t = WaitFor::Accepted)]
    wait_for: WaitFor,
    /// How many seconds the message may wait for a slow client, or for one that reconnects, at
    /// most 300. Default: unlimited.
    #[arg(long, value_name = "SECONDS", default_value_t = 0, hide_default_value = true)]
    ttl_s: u32,
    /// Print JSON: `accepted`, `rejected`, `unknown_nodes`; with a history, also `position`. If
    /// --value-version is too low, also `outdated`. With other cells, also `unreached_cells` or
    /// `absent_cells`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct MembersArguments {
    #[command(flatten)]
    api: ApiArguments,
    #[command(flatten)]
    recipients: RecipientArguments,
    /// The names of the groups, at most 100.
    #[arg(required = true, value_name = "GROUP")]
    groups: Vec<String>,
    /// Print JSON: `accepted`, `rejected`, `unknown_nodes`. With other cells, also
    /// `unreached_cells` or `absent_cells`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct AddArguments {
    #[command(flatten)]
    members: MembersArguments,
    /// First replay the messages after this position in the history of one of the groups. Can be
    /// repeated.
    #[arg(long, value_name = "POSITION")]
    history_after: Vec<String>,
    /// For groups that have a history but no --history-after position, first replay this many of
    /// the newest messages.
    #[arg(long, value_name = "NUMBER")]
    history_last: Option<u32>,
}

#[derive(clap::Args)]
pub(crate) struct CloseArguments {
    #[command(flatten)]
    api: ApiArguments,
    #[command(flatten)]
    recipients: RecipientArguments,
    /// The code of the Close frame. After 1012, clients reconnect.
    #[arg(long, default_value_t = 1000)]
    code: u32,
    /// The reason in the Close frame.
    #[arg(long)]
    reason: Option<String>,
    /// Print JSON: `accepted`, `rejected`, `unknown_nodes`. With other cells, also
    /// `unreached_cells` or `absent_cells`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct CountArguments {
    #[command(flatten)]
    api: ApiArguments,
    #[command(flatten)]
    audience: AudienceArguments,
    /// Print JSON: `connections`, `unknown_nodes`. With other cells, also `unreached_cells` or
    /// `absent_cells`.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct MemberListArguments {
    #[command(flatten)]
    api: ApiArguments,
    #[command(flatten)]
    audience: AudienceArguments,
    /// Print one line of JSON per connection: `connection_id`, `user_id`; with `watch`, also
    /// `event`.
    #[arg(long)]
    json: bool,
}

/// The audience of a command that sends or changes something. It is never the whole stage by
/// omission.
#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("selection").args(["group", "user", "connection", "filter", "all"]).multiple(true).required(true))]
struct RecipientArguments {
    #[command(flatten)]
    audience: AudienceArguments,
    /// All connections of the stage, or all that --except and --filter leave.
    #[arg(long, conflicts_with = "members")]
    all: bool,
}

#[derive(clap::Args)]
struct AudienceArguments {
    /// The ID of the API.
    #[arg(long, value_name = "ID")]
    api_id: String,
    /// The stage.
    #[arg(long)]
    stage: String,
    /// Only members of this group.
    #[arg(long, value_name = "NAME", group = "members")]
    group: Option<String>,
    /// Only connections of this user.
    #[arg(long, value_name = "ID", group = "members")]
    user: Option<String>,
    /// Only this connection.
    #[arg(long, value_name = "ID", group = "members", conflicts_with_all = ["except", "filter"])]
    connection: Option<String>,
    /// Exclude this connection. Can be repeated.
    #[arg(long, value_name = "CONNECTION_ID")]
    except: Vec<String>,
    /// Only connections that match this filter, such as "userId ne 'ann' and not ('muted' in
    /// groups)".
    #[arg(long, value_name = "CONDITION")]
    filter: Option<String>,
}

/// Runs `posthorn publish`.
pub(crate) async fn publish(arguments: PublishArguments) -> Result<(), Exit> {
    let PublishArguments { api, recipients, message, wait_for, ttl_s, ends, json, .. } = arguments;
    let payload = match message {
        None => None,
        Some(message) if arguments.binary => Some(Payload::Binary(Bytes::from(message))),
        Some(message) if arguments.is_json => Some(Payload::Json(message)),
        Some(message) => Some(Payload::Text(message)),
    };
    // In the request, 0 and an empty string mean that an option is not set.
    let request = PublishRequest {
        audience: Some(recipients.to_proto()),
        payload,
        key: arguments.key.unwrap_or_default(),
        removes: arguments.removes,
        transient: arguments.transient,
        wait_for: wait_for.to_proto().into(),
        ttl_s,
        idempotency_key: arguments.idempotency_key.unwrap_or_default(),
        wait_max_ms: arguments.wait_max_ms.unwrap_or(0),
        ends,
        event: arguments.event.unwrap_or_default(),
        version: arguments.value_version.unwrap_or(0),
        ..PublishRequest::default()
    };

    let access = api.connect().await?;
    let request = access.request(request);
    let response = GroupServiceClient::new(access.channel).publish(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();
    if response.outdated {
        return report_outdated(response.reached.unwrap_or_default().unreached_cells, json);
    }
    recipients.audience.report("reached", response.reached, &response.position, json)
}

/// Reports an update that was ignored because the key has this version or a later one. That is not
/// a failure.
fn report_outdated(unreached_cells: Option<u32>, json: bool) -> Result<(), Exit> {
    cells::warn_of_unreached(unreached_cells);
    print::warning(
        "the update was ignored, because --value-version is not higher than the key's current version",
    );
    let fields = json!({ "accepted": 0, "rejected": 0, "unknown_nodes": 0, "outdated": true });
    if json {
        print::json(&cells::with_unreached(fields, unreached_cells))
    } else {
        print::line("outdated")
    }
}

pub(crate) async fn run(command: GroupsCommand) -> Result<(), Exit> {
    match command {
        GroupsCommand::Add(arguments) => add(arguments).await,
        GroupsCommand::Remove(arguments) => remove(arguments).await,
        GroupsCommand::Close(arguments) => close(arguments).await,
        GroupsCommand::Count(arguments) => count(&arguments).await,
        GroupsCommand::List(arguments) => list(&arguments).await,
        GroupsCommand::Watch(arguments) => watch(&arguments).await,
    }
}

async fn add(arguments: AddArguments) -> Result<(), Exit> {
    let AddArguments { members, history_after, history_last } = arguments;
    let MembersArguments { api, recipients, groups, json } = members;
    let access = api.connect().await?;
    let request = access.request(AddToGroupsRequest {
        audience: Some(recipients.to_proto()),
        groups,
        history_after,
        history_last,
    });
    let response = GroupServiceClient::new(access.channel).add_to_groups(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();
    recipients.audience.report("added", response.reached, NO_POSITION, json)
}

async fn remove(arguments: MembersArguments) -> Result<(), Exit> {
    let MembersArguments { api, recipients, groups, json } = arguments;
    let access = api.connect().await?;
    let request =
        access.request(RemoveFromGroupsRequest { audience: Some(recipients.to_proto()), groups });
    let response = GroupServiceClient::new(access.channel).remove_from_groups(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();
    recipients.audience.report("removed", response.reached, NO_POSITION, json)
}

async fn close(arguments: CloseArguments) -> Result<(), Exit> {
    let CloseArguments { api, recipients, code, reason, json } = arguments;
    let access = api.connect().await?;
    let request = access.request(CloseConnectionsRequest {
        audience: Some(recipients.to_proto()),
        close_code: code,
        close_reason: reason.unwrap_or_default(),
    });
    let response = GroupServiceClient::new(access.channel).close_connections(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();
    recipients.audience.report("closed", response.reached, NO_POSITION, json)
}

async fn count(arguments: &CountArguments) -> Result<(), Exit> {
    let CountArguments { api, audience, json } = arguments;
    let access = api.connect().await?;
    let request = access.request(CountConnectionsRequest { audience: Some(audience.to_proto()) });
    let response = GroupServiceClient::new(access.channel).count_connections(request).await;
    let response = response.map_err(|status| api.report_error(&status))?.into_inner();

    let connections = response.connections;
    let unknown_nodes = response.unknown_nodes;
    cells::warn_of_unreached(response.unreached_cells);
    cells::warn_of_absent(response.absent_cells);
    let fields = json!({ "connections": connections, "unknown_nodes": unknown_nodes });
    let fields = cells::with_absent(fields, response.absent_cells);
    if *json {
        print::json(&cells::with_unreached(fields, response.unreached_cells))?;
    } else {
        print::line(&print::plural(connections, "connection"))?;
    }
    exit_for_unknown_nodes(unknown_nodes, "counted")
}

/// Prints the members, one page at a time. Stops early if a node does not respond.
async fn list(arguments: &MemberListArguments) -> Result<(), Exit> {
    let MemberListArguments { api, audience, json } = arguments;
    let access = api.connect().await?;
    let mut client = GroupServiceClient::new(access.channel.clone());
    let mut request = ListMembersRequest {
        audience: Some(audience.to_proto()),
        page_size: PAGE_SIZE,
        page_token: String::new(),
    };
    let mut absent_cells = None;
    loop {
        let response = client.list_members(access.request(request.clone())).await;
        let response = response.map_err(|status| api.report_error(&status))?.into_inner();
        for Member { connection_id, user_id } in response.members {
            if *json {
                print::json(&json!({ "connection_id": connection_id, "user_id": user_id }))?;
            } else {
                print::line(&format_member(&connection_id, user_id.as_deref()))?;
            }
        }

        // Warn only once, of the highest number that any page has reported.
        absent_cells = absent_cells.max(response.absent_cells);
        if response.next_page_token.is_empty() || response.unknown_nodes > 0 {
            cells::warn_of_absent(absent_cells);
            cells::warn_of_unreached(response.unreached_cells);
            return exit_for_unknown_nodes(response.unknown_nodes, "listed");
        }
        request.page_token = response.next_page_token;
    }
}

/// Prints the current members, and then each join and leave until the stream ends.
async fn watch(arguments: &MemberListArguments) -> Result<(), Exit> {
    let MemberListArguments { api, audience, json } = arguments;
    let access = api.connect().await?;
    let request = access.request(WatchMembersRequest { audience: Some(audience.to_proto()) });
    let news = GroupServiceClient::new(access.channel).watch_members(request).await;
    let mut news = news.map_err(|status| api.report_error(&status))?.into_inner();

    let show = |event: &str, member: &Member| {
        let Member { connection_id, user_id } = member;
        if *json {
            print::json(
                &json!({ "event": event, "connection_id": connection_id, "user_id": user_id }),
            )
        } else {
            print::line(&format!("{event:7}  {}", format_member(connection_id, user_id.as_deref())))
        }
    };

    // The current members may arrive in several lists.
    let mut is_first_list = true;
    while let Some(response) = news.message().await.map_err(|status| api.report_error(&status))? {
        match response.news {
            Some(News::Members(MemberList { members, unreached_cells, .. })) => {
                if is_first_list {
                    is_first_list = false;
                    cells::warn_of_unreached(unreached_cells);
                }
                for member in &members {
                    show("present", member)?;
                }
            }
            Some(News::Joined(member)) => show("joined", &member)?,
            Some(News::Left(member)) => show("left", &member)?,
            None => (),
        }
    }
    Ok(())
}

fn format_member(connection_id: &str, user_id: Option<&str>) -> String {
    match user_id {
        Some(user_id) => format!("{connection_id}  {}", print::plain(user_id)),
        None => connection_id.to_owned(),
    }
}

/// Fails a count or a list if some nodes did not respond. `verb` is for the error, such as
/// `counted`.
fn exit_for_unknown_nodes(unknown_nodes: u32, verb: &str) -> Result<(), Exit> {
    if unknown_nodes == 0 {
        return Ok(());
    }
    let nodes = print::plural(unknown_nodes.into(), "node");
    print::failure(&format!("{nodes} did not respond: their connections are not {verb}"), None);
    Err(Exit::Unknown)
}

impl RecipientArguments {
    fn to_proto(&self) -> Audience {
        let mut audience = self.audience.to_proto();
        if self.all {
            audience.filter = match &self.audience.filter {
                Some(filter) => format!("true and {filter}"),
                None => "true".to_owned(),
            };
        }
        audience
    }
}

impl AudienceArguments {
    fn to_proto(&self) -> Audience {
        let members = match (&self.group, &self.user, &self.connection) {
            (Some(group), _, _) => Some(Members::Group(group.clone())),
            (None, Some(user), _) => Some(Members::UserId(user.clone())),
            (None, None, Some(connection)) => Some(Members::ConnectionId(connection.clone())),
            (None, None, None) => None,
        };
        Audience {
            api_id: self.api_id.clone(),
            stage: self.stage.clone(),
            members,
            except_connection_ids: self.except.clone(),
            filter: self.filter.clone().unwrap_or_default(),
        }
    }

    /// Prints how many connections a call has reached. The command fails if a connection has
    /// rejected the call, or if a node did not respond and the message has no position. Cells that
    /// were left out cause only a warning.
    ///
    /// `verb` says what was done, such as `added`. `position` is the message's position in a
    /// *history* (the stored messages of a group or user), or empty.
    fn report(
        &self,
        verb: &str,
        reached: Option<Reached>,
        position: &str,
        json: bool,
    ) -> Result<(), Exit> {
        let Reached { accepted, rejected, unknown_nodes, unreached_cells, absent_cells, .. } =
            reached.unwrap_or_default();
        if self.connection.is_some() && (accepted, rejected, unknown_nodes) == (0, 0, 0) {
            let reason = "CONNECTION_GONE";
            let what = format!("{reason}: the connection has ended");
            return Err(print::fail(Exit::Gone, &what, advice::for_reason(reason)));
        }

        let mut fields =
            json!({ "accepted": accepted, "rejected": rejected, "unknown_nodes": unknown_nodes });
        let mut line = format!("{verb} {}", print::plural(accepted, "connection"));
        if !position.is_empty() {
            fields["position"] = position.into();
            line = format!("{line}, at position {position}");
        }
        cells::warn_of_unreached(unreached_cells);
        cells::warn_of_absent(absent_cells);
        let fields = cells::with_absent(fields, absent_cells);
        if json {
            print::json(&cells::with_unreached(fields, unreached_cells))?;
        } else {
            print::line(&line)?;
        }

        // If the message has a position, it is in a history. Members at the nodes that did not
        // respond get it from there, so that is not a failure.
        if unknown_nodes > 0 && position.is_empty() {
            let nodes = print::plural(unknown_nodes.into(), "node");
            let hint = "the command may have reached their connections: check before you retry";
            print::failure(&format!("{nodes} did not respond"), Some(hint));
            return Err(Exit::Unknown);
        }
        if rejected > 0 {
            let connections = print::plural(rejected, "connection");
            let hint = "a client reads too slowly, or a connection is in too many groups";
            print::failure(&format!("not done for {connections}"), Some(hint));
            return Err(Exit::Failed);
        }
        Ok(())
    }
}
