//! Implements `posthorn.v1.BanService`: validates its requests, and lists bans.
//!
//! A *ban* applies to one *stage* (an instance of an API). It revokes the tokens of a user, or
//! blocks a user or a network address. It is imposed in all *cells* (linked clusters).

use std::sync::Arc;
use std::time::{Duration, Instant};

use posthorn_api_gateway::address::DEFAULT_STAGE;
use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::{Caller, Denied};
use posthorn_base::clock::epoch_ms;
use posthorn_cluster::bans::{Ban, BanKey, BanSubject, NEVER, SKEW_MAX_S};
use posthorn_config::node::ApiSettings;
use posthorn_config::parsing::values::is_name;
use posthorn_engine::bans::{BanError, BanRequest};
use posthorn_engine::entry_points::Engine;
use posthorn_proto::v1::ban_service_server::BanService;
use posthorn_proto::v1::{
    self as wire, BlockClientsRequest, BlockClientsResponse, LiftBanRequest, LiftBanResponse,
    ListBansRequest, ListBansResponse, RevokeTokensRequest, RevokeTokensResponse, ban,
    block_clients_request as block, lift_ban_request as lift, revoke_tokens_request as revoke,
};
use posthorn_types::close::CloseFrame;
use posthorn_types::ids::CellId;
use posthorn_types::message::outcome::DeliverError;
use tonic::{Request, Response, Status};

use crate::calls::attempt::Attempt;
use crate::calls::target::parse_cell;
use crate::checks::callers::audit::Audit;
use crate::checks::callers::authentication::authenticated_caller;
use crate::checks::grpc_status::{ApiError, invalid};
use crate::checks::inputs::fields::{parse_close_frame, request_deadline};
use crate::services::ban_requests;
use crate::services::grpc_service::grpc_service;

/// How long the cells may take to apply a ban, even if its caller's deadline is earlier.
const COMPLETION_TIME: Duration = Duration::from_secs(60);
/// The maximum length of a user ID, which is as much as the cluster stores.
const USER_BYTES_MAX: usize = 8 * 1024;
const NOTE_BYTES_MAX: usize = 256;
/// The number of bans in a page. Even with the longest user IDs, a page has less than the 4 MiB
/// that gRPC clients accept by default.
const PAGE_SIZE: usize = 400;
/// How far ahead a ban may end. A later time is probably in milliseconds.
const AHEAD_MAX_S: u64 = 100 * 365 * 24 * 3600;

/// The implementation of `BanService`.
pub(crate) struct BanApi {
    engine: Arc<Engine>,
    timeout: Duration,
}

/// A call whose caller is authorized for its stage.
struct AuthorizedBanCall {
    caller: Caller,
    /// The call's deadline and its idempotency key.
    attempt: Attempt,
    api: Arc<str>,
    stage: Arc<str>,
    now_s: u64,
    /// The cell to which the request restricts the ban, if any.
    only_cell: Option<CellId>,
}

/// When a ban ends.
enum BanEnd {
    /// After this many seconds.
    After(u32),
    /// At this time, in seconds since 1970.
    At(u64),
    Never,
}

grpc_service! {
    impl BanService for BanApi {
        fn revoke_tokens(RevokeTokensRequest) -> RevokeTokensResponse;
        fn block_clients(BlockClientsRequest) -> BlockClientsResponse;
        fn list_bans(ListBansRequest) -> ListBansResponse;
        fn lift_ban(LiftBanRequest) -> LiftBanResponse;
    }
}

impl BanApi {
    pub(crate) fn new(engine: Arc<Engine>, settings: &ApiSettings) -> BanApi {
        BanApi { engine, timeout: settings.post_timeout_ms.0 }
    }

    async fn revoke_tokens(
        &self,
        request: Request<RevokeTokensRequest>,
    ) -> Result<Response<RevokeTokensResponse>, Status> {
        let fields = request.get_ref();
        let audit = Audit::for_grpc(&request, "RevokeTokens")?;
        let audit = audit.with_audience(format_args!(
            "{}/{} tokens {}",
            fields.api_id, fields.stage, fields.user_id
        ));
        let mut call =
            self.authorize_call(&request, &fields.api_id, &fields.stage, Verb::Delete).await?;
        call.only_cell = parse_cell(fields.cell).map_err(ApiError::from)?;

        let key = call.key(BanSubject::Tokens(parse_user(&fields.user_id)?));
        let end = match fields.end {
            Some(revoke::End::DurationS(seconds)) => BanEnd::After(seconds),
            Some(revoke::End::UntilS(seconds)) => BanEnd::At(seconds),
            None => return Err(invalid("duration_s or until_s: one is required")),
        };
        // 0 means all tokens issued so far. A token's `iat` has whole seconds, so the cutoff is the
        // next second.
        let issued_before_s = match fields.issued_before_s {
            0 => call.now_s + 1,
            seconds if seconds <= call.now_s + SKEW_MAX_S => seconds,
            _ => return Err(invalid("issued_before_s: is in the future, or not in seconds")),
        };
        let ban = Ban { issued_before_s, ..call.new_ban(&end, &fields.note)? };
        let frame = close_frame_or_default(fields.close_code, &fields.close_reason, &key.subject)?;

        let closed = self.impose(&call, call.to_request(key, Some((ban, frame))), audit).await?;
        if fields.issued_before_s == 0 {
            // Wait until the cutoff has passed, so that a token issued after the response is valid.
            let left_ms = (issued_before_s * 1000).saturating_sub(epoch_ms());
            tokio::time::sleep(Duration::from_millis(left_ms.min(1000))).await;
        }
        Ok(Response::new(RevokeTokensResponse { closed }))
    }

    async fn block_clients(
        &self,
        request: Request<BlockClientsRequest>,
    ) -> Result<Response<BlockClientsResponse>, Status> {
        let fields = request.get_ref();
        let audit = Audit::for_grpc(&request, "BlockClients")?;
        let subject = match &fields.clients {
            Some(block::Clients::UserId(user)) => format!("user {user}"),
            Some(block::Clients::Address(address)) => format!("address {address}"),
            None => String::new(),
        };
        let audit =
            audit.with_audience(format_args!("{}/{} {subject}", fields.api_id, fields.stage));
        let mut call =
            self.authorize_call(&request, &fields.api_id, &fields.stage, Verb::Delete).await?;
        call.only_cell = parse_cell(fields.cell).map_err(ApiError::from)?;

        let key = call.key(match &fields.clients {
            Some(block::Clients::UserId(user)) => BanSubject::User(parse_user(user)?),
            Some(block::Clients::Address(address)) => parse_network(address)?,
            None => return Err(invalid("user_id or address: one is required")),
        });
        let end = match fields.end {
            Some(block::End::DurationS(seconds)) => BanEnd::After(seconds),
            Some(block::End::UntilS(seconds)) => BanEnd::At(seconds),
            None => BanEnd::Never,
        };
        let ban = call.new_ban(&end, &fields.note)?;
        let frame = close_frame_or_default(fields.close_code, &fields.close_reason, &key.subject)?;

        let closed = self.impose(&call, call.to_request(key, Some((ban, frame))), audit).await?;
        Ok(Response::new(BlockClientsResponse { closed }))
    }

    async fn list_bans(
        &self,
        request: Request<ListBansRequest>,
    ) -> Result<Response<ListBansResponse>, Status> {
        let fields = request.get_ref();
        let caller = authenticated_caller(&request)?;
        let deadline = request_deadline(&request, self.engine.topics.timeout(self.timeout));
        if fields.api_id.is_empty() || fields.stage.is_empty() {
            self.authorize_list(&caller, fields)?;
        } else {
            self.authorize_call(&request, &fields.api_id, &fields.stage, Verb::List).await?;
        }

        let after_key = match &*fields.page_token {
            // Start before the first possible key.
            "" => BanKey::before_stage("", ""),
            token => parse_page_token(token)
                .ok_or_else(|| invalid("page_token: not one of this call"))?,
        };
        let is_listed = |stage: &BanKey| matches_filter(fields, stage) && may_list(&caller, stage);
        let page =
            with_deadline(deadline, self.engine.bans.list_after(&after_key, is_listed, PAGE_SIZE))
                .await;
        let page = page.map_err(ApiError::from)?;
        // Only a full page may have a successor.
        let next_page_token = page.get(PAGE_SIZE - 1).map(|(key, _)| to_page_token(key));
        Ok(Response::new(ListBansResponse {
            bans: page.iter().map(|(key, ban)| encode(key, ban)).collect(),
            next_page_token: next_page_token.unwrap_or_default(),
        }))
    }

    async fn lift_ban(
        &self,
        request: Request<LiftBanRequest>,
    ) -> Result<Response<LiftBanResponse>, Status> {
        let fields = request.get_ref();
        let audit = Audit::for_grpc(&request, "LiftBan")?;
        let subject = match &fields.subject {
            Some(lift::Subject::RevokedUserId(user)) => format!("tokens {user}"),
            Some(lift::Subject::BlockedUserId(user)) => format!("user {user}"),
            Some(lift::Subject::BlockedAddress(address)) => format!("address {address}"),
            None => String::new(),
        };
        let audit =
            audit.with_audience(format_args!("{}/{} {subject}", fields.api_id, fields.stage));
        let call =
            self.authorize_call(&request, &fields.api_id, &fields.stage, Verb::Delete).await?;

        let key = call.key(match &fields.subject {
            Some(lift::Subject::RevokedUserId(user)) => BanSubject::Tokens(parse_user(user)?),
            Some(lift::Subject::BlockedUserId(user)) => BanSubject::User(parse_user(user)?),
            Some(lift::Subject::BlockedAddress(address)) => parse_network(address)?,
            None => {
                return Err(invalid(
                    "revoked_user_id, blocked_user_id or blocked_address: one is required",
                ));
            }
        });

        let audit = audit.begin();
        let ban_request = call.to_request(key, None);
        let deadline = call.attempt.deadline;
        let only_cell = None;
        // If the caller gives up, this future is dropped.
        let is_given_up = || false;
        let lifted = with_deadline(
            deadline,
            ban_requests::perform(&self.engine, &ban_request, only_cell, deadline, is_given_up),
        )
        .await;
        let existed = audit.end(lifted).map_err(ApiError::from)?.existed;
        Ok(Response::new(LiftBanResponse { existed }))
    }

    /// Authorizes a list of the bans of several stages. The caller needs the permission for at
    /// least one of them.
    ///
    /// Fails if no stage matches, because a misspelled name must not look as if there were no bans.
    fn authorize_list(&self, caller: &Caller, fields: &ListBansRequest) -> Result<(), ApiError> {
        caller.scope(Verb::List).or_else(|_| caller.scope(Verb::Inspect))?;
        if fields.api_id.is_empty() && fields.stage.is_empty() {
            return Ok(());
        }

        // Consider the stages that have bans, and those that are configured. Each is represented by
        // a key.
        let mut stages = self.engine.bans.stages();
        let configured = self.engine.stages();
        let identities = configured.all().map(|stage| &stage.identity);
        stages.extend(
            identities.map(|identity| BanKey::before_stage(&identity.api_id, &identity.name)),
        );
        stages.retain(|stage| matches_filter(fields, stage));

        let [api, stage] =
            [&*fields.api_id, &*fields.stage].map(|name| if name.is_empty() { "*" } else { name });
        if stages.is_empty() {
            return Err(ApiError::unknown_stage(&self.engine, &format!("{api}/{stage}")));
        }
        if !stages.iter().any(|stage| may_list(caller, stage)) {
            return Err(ApiError::denied_for_stage(Denied(Verb::List), api, stage));
        }
        Ok(())
    }

    /// Authorizes a call for one stage, and checks that the stage exists.
    ///
    /// The caller needs `verb`, which is a permission of backends: `List` to list bans, and
    /// `Delete` to impose or lift one. An operator's `Inspect` or `Operate`, respectively, is
    /// accepted instead.
    async fn authorize_call<T: Sync>(
        &self,
        request: &Request<T>,
        api: &str,
        stage: &str,
        verb: Verb,
    ) -> Result<AuthorizedBanCall, Status> {
        let caller = authenticated_caller(request)?;
        let topics = &self.engine.topics;
        let deadline = request_deadline(request, topics.timeout(self.timeout));
        if api.is_empty() || stage.is_empty() {
            return Err(invalid("api_id and stage: both are required"));
        }

        let operator_verb = if verb == Verb::List { Verb::Inspect } else { Verb::Operate };
        if !caller.may(verb, api, stage) && !caller.may(operator_verb, api, stage) {
            return Err(ApiError::denied_for_stage(Denied(verb), api, stage).into());
        }
        // The bans of a removed stage can still be listed and lifted.
        if !self.engine.bans.has_any(api, stage)
            && !topics.find_stage(api, stage, deadline).await.map_err(ApiError::from)?
        {
            topics.on_misdirected(api, stage);
            return Err(ApiError::unknown_stage(&self.engine, &format!("{api}/{stage}")).into());
        }

        let attempt = Attempt::from_headers(caller.name(), request.metadata().as_ref(), deadline);
        let now_s = epoch_ms() / 1000;
        Ok(AuthorizedBanCall {
            caller,
            attempt,
            api: api.into(),
            stage: stage.into(),
            now_s,
            only_cell: None,
        })
    }

    /// Imposes a ban, and returns the number of connections that it has closed.
    async fn impose(
        &self,
        call: &AuthorizedBanCall,
        ban_request: BanRequest,
        audit: Audit,
    ) -> Result<u64, ApiError> {
        let audit = audit.begin();
        let engine = self.engine.clone();
        let only_cell = call.only_cell;
        let deadline = call.attempt.deadline.max(Instant::now() + COMPLETION_TIME);

        // The work runs in its own task, which outlives the call. Otherwise a short deadline could
        // leave the ban in only some cells.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let is_given_up = || sender.is_closed();
            let effect =
                ban_requests::perform(&engine, &ban_request, only_cell, deadline, is_given_up);
            let closed = with_deadline(deadline, effect).await.map(|effect| effect.closed);
            let _ = sender.send(audit.end_counted(closed, |closed| *closed));
        });

        let closed = async { receiver.await.unwrap_or(Err(DeliverError::Unknown.into())) };
        Ok(with_deadline(call.attempt.deadline, closed).await?)
    }
}

impl AuthorizedBanCall {
    fn key(&self, subject: BanSubject) -> BanKey {
        BanKey { api: self.api.clone(), stage: self.stage.clone(), subject }
    }

    /// Returns the request that imposes `ban`, or that lifts the ban at `key` if `ban` is `None`.
    fn to_request(&self, key: BanKey, ban: Option<(Ban, CloseFrame)>) -> BanRequest {
        BanRequest { key, ban, idempotency_key: self.attempt.key, is_check: false }
    }

    /// Validates the end and the note of a ban, and creates it.
    fn new_ban(&self, end: &BanEnd, note: &str) -> Result<Ban, Status> {
        let until_s = match *end {
            BanEnd::After(0) => return Err(invalid("duration_s: must be at least 1")),
            // `now_s` is rounded down, so one more second ensures the full duration.
            BanEnd::After(seconds) => self.now_s + 1 + u64::from(seconds),
            BanEnd::At(seconds)
                if (self.now_s + 1..self.now_s + AHEAD_MAX_S).contains(&seconds) =>
            {
                seconds
            }
            BanEnd::At(_) => {
                return Err(invalid("until_s: has passed, or is not in seconds since 1970"));
            }
            BanEnd::Never => NEVER,
        };
        if note.len() > NOTE_BYTES_MAX {
            return Err(invalid("note: must have at most 256 bytes"));
        }
        Ok(Ban {
            until_s,
            issued_before_s: 0,
            made_at_s: self.now_s,
            made_by: self.caller.name().into(),
            note: note.into(),
            close: None,
        })
    }
}

/// Whether the API and the stage of `key` match the request. An empty name in the request matches
/// all.
fn matches_filter(request: &ListBansRequest, key: &BanKey) -> bool {
    (request.api_id.is_empty() || *request.api_id == *key.api)
        && (request.stage.is_empty() || *request.stage == *key.stage)
}

pub(super) fn may_list(caller: &Caller, key: &BanKey) -> bool {
    [Verb::List, Verb::Inspect].into_iter().any(|verb| caller.may(verb, &key.api, &key.stage))
}

/// Waits for `outcome`. If the deadline passes first, the outcome is unknown.
pub(super) async fn with_deadline<T>(
    deadline: Instant,
    outcome: impl Future<Output = Result<T, BanError>>,
) -> Result<T, BanError> {
    let outcome = tokio::time::timeout_at(deadline.into(), outcome).await;
    outcome.unwrap_or(Err(DeliverError::Unknown.into()))
}

fn parse_user(user: &str) -> Result<Arc<str>, Status> {
    if user.trim().is_empty() || user.len() > USER_BYTES_MAX {
        return Err(invalid("user_id: must have 1 to 8,192 bytes, not only white space"));
    }
    Ok(user.into())
}

fn parse_network(address: &str) -> Result<BanSubject, Status> {
    let rule = "address: must be an IP address, or a network such as 192.0.2.0/24";
    address.parse().map(BanSubject::Network).map_err(|_| invalid(rule))
}

/// Validates a request's close code and reason. An absent one is taken from `default`.
fn close_frame_or_default(
    code: u32,
    reason: &str,
    subject: &BanSubject,
) -> Result<CloseFrame, Status> {
    let default = subject.default_frame();
    let requested = parse_close_frame(code, reason).map_err(ApiError::from)?;
    Ok(CloseFrame {
        code: if code == 0 { default.code } else { requested.code },
        reason: if reason.is_empty() { default.reason } else { requested.reason },
    })
}

/// Encodes the key of a page's last ban as a page token. It is unambiguous, because the name of an
/// API has no slash, and that of a stage no space.
fn to_page_token(BanKey { api, stage, subject }: &BanKey) -> String {
    format!("{api}/{stage} {subject}")
}

fn parse_page_token(page_token: &str) -> Option<BanKey> {
    let (api, rest) = page_token.split_once('/')?;
    let (stage, subject) = rest.split_once(' ')?;
    Some(BanKey { api: api.into(), stage: stage.into(), subject: subject.parse().ok()? })
}

/// Validates a ban from a backup. This is the reverse of [`encode`].
pub(super) fn decode(ban: wire::Ban) -> Result<(BanKey, Ban), Status> {
    if !is_name(&ban.api_id) || !(is_name(&ban.stage) || ban.stage == DEFAULT_STAGE) {
        return Err(invalid("api_id and stage: must be the names of an API and a stage"));
    }
    if ban.note.len() > NOTE_BYTES_MAX {
        return Err(invalid("note: must have at most 256 bytes"));
    }
    let subject = match &ban.subject {
        Some(ban::Subject::RevokedUserId(user)) => BanSubject::Tokens(parse_user(user)?),
        Some(ban::Subject::BlockedUserId(user)) => BanSubject::User(parse_user(user)?),
        Some(ban::Subject::BlockedAddress(address)) => parse_network(address)?,
        None => {
            return Err(invalid(
                "revoked_user_id, blocked_user_id or blocked_address: one is required",
            ));
        }
    };
    let key = BanKey { api: ban.api_id.into(), stage: ban.stage.into(), subject };
    let ban = Ban {
        until_s: ban.until_s.unwrap_or(NEVER),
        issued_before_s: ban.issued_before_s,
        made_at_s: ban.made_at_s,
        made_by: ban.made_by.into(),
        note: ban.note.into(),
        close: None,
    };
    Ok((key, ban))
}

fn encode(BanKey { api, stage, subject }: &BanKey, ban: &Ban) -> wire::Ban {
    wire::Ban {
        api_id: api.to_string(),
        stage: stage.to_string(),
        subject: Some(match subject {
            BanSubject::Tokens(user) => ban::Subject::RevokedUserId(user.to_string()),
            BanSubject::User(user) => ban::Subject::BlockedUserId(user.to_string()),
            BanSubject::Network(network) => ban::Subject::BlockedAddress(network.to_string()),
        }),
        until_s: Some(ban.until_s).filter(|until_s| *until_s != NEVER),
        issued_before_s: ban.issued_before_s,
        made_at_s: ban.made_at_s,
        made_by: ban.made_by.to_string(),
        note: ban.note.to_string(),
    }
}
