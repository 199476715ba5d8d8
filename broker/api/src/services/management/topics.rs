//! Serves `@groups` and `@users`: publishes to groups and users, reads and deletes their
//! *histories* (the messages that they keep), and changes the members of groups. A group or a user
//! is also called a *topic*.
//!
//! Each request is converted to that of the corresponding gRPC call, and follows the same rules.

use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Instant;

use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::{Method, header};
use posthorn_api_gateway::media_type::MediaType;
use posthorn_auth::principal::Verb;
use posthorn_authorization::callers::Caller;
use posthorn_proto::v1::audience::Members;
use posthorn_proto::v1::publish_request::Payload;
use posthorn_proto::v1::read_history_request::Start;
use posthorn_proto::v1::{Audience, PublishRequest, ReadHistoryRequest, ReadValuesRequest};
use posthorn_session::encodings::envelope::EnvelopeFormat;
use posthorn_session::histories::page::Page;
use posthorn_session::protocol::Protocol as _;
use posthorn_stages::Stage;
use posthorn_types::http_fields::HttpFields;
use posthorn_types::message::command::{Command, ConnectionChange};
use posthorn_types::message::content::DataType;
use posthorn_types::message::outcome::Reached;
use posthorn_types::message::post::MessageSource;
use serde_json::json;

use crate::calls::attempt::Attempt;
use crate::calls::target::CallTarget;
use crate::calls::{history, publish, values};
use crate::checks::callers::audit::Audit;
use crate::checks::grpc_status::{ApiError, BadRequest};
use crate::checks::http_request::{HttpRequest, check_content_encoding, data_type_from_headers};
use crate::checks::inputs::queries;
use crate::checks::invalid_calls;
use crate::services::groups::parse_groups;
use crate::services::management::address::BackendAddress;
use crate::services::management::path::{ManagementPath, PathResource, Subresource};
use crate::services::management::response::{ManagementRejection, ManagementSuccess};
use crate::services::management::{ManagementApi, find_idempotency_key};

impl ManagementApi {
    /// Performs a call for a group or a user. If there are other *cells* (linked clusters) that the
    /// call does not go to, the result has their number.
    pub(super) async fn act_on_topic(
        &self,
        address: &BackendAddress<'_>,
        target: ManagementPath,
        caller: &Caller,
        request: HttpRequest<'_>,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let Some(stage) = address.stage_for_topics(caller)? else {
            self.fail_if_served_elsewhere(address, &target, caller).await?;
            return Err(self.reject_address(address, request.head, &target, caller));
        };

        // A call for one connection goes to its cell, whichever that is.
        let is_for_connection = matches!(target.member, Some(Members::ConnectionId(_)));
        let unreached_cells = if is_for_connection {
            None
        } else {
            self.engine.cells.unreached(&stage.identity.api_id, &stage.identity.name)
        };

        let success = self.dispatch_topic_call(target, stage, caller, request).await?;
        Ok(match unreached_cells {
            Some(count) => ManagementSuccess::WithUnreachedCells(Box::new(success), count),
            None => success,
        })
    }

    /// Performs the call that the request's path and method ask for.
    async fn dispatch_topic_call(
        &self,
        target: ManagementPath,
        stage: &Stage,
        caller: &Caller,
        HttpRequest { head, body, trace }: HttpRequest<'_>,
    ) -> Result<ManagementSuccess, ManagementRejection> {
        let engine = &self.engine;
        let deadline = Instant::now() + engine.topics.timeout(self.timeout);
        let attempt = Attempt::from_headers(caller.name(), &head.headers, deadline);
        let record_invalid = |error: &ApiError| {
            if head.method == Method::POST {
                invalid_calls::record(engine, caller, Verb::Post, Some(stage), &error.message);
            }
        };
        let query =
            parse_query(head, &target).map_err(ApiError::from).inspect_err(record_invalid)?;
        let group =
            if target.resource == PathResource::Group { Some(target.id.clone()) } else { None };

        // The path names a member, which the call adds to the group or removes from it.
        if let Some(member) = target.member {
            let audience = to_audience(stage, member);
            let change = parse_membership_change(&head.method, &query, &audience, target.id)?;
            let recipients = CallTarget::new(caller, Verb::Group, Some(audience))?;
            let reached = attempt.call(engine, recipients, Command::Change(change)).await;
            let reached =
                reached.and_then(Reached::require_no_hidden_loss).map_err(ApiError::from)?;
            return Ok(ManagementSuccess::Json(json_of_change(&reached)));
        }

        let members = group.clone().map_or(Members::UserId(target.id), Members::Group);
        let audience = Some(to_audience(stage, members));
        match (&head.method, target.subresource) {
            (&Method::POST, None) => {
                let request = parse_publish(head, &query, body).inspect_err(record_invalid)?;
                let request = PublishRequest { audience, ..request };
                let has_wait_max = request.wait_max_ms > 0;
                let waits_for_arrival = request.arrival_wait_ms > 0;
                // The size of the body was already checked when it was read.
                let payload_bytes_max = usize::MAX;
                let publish = publish::accept(engine, (caller, payload_bytes_max), request, trace)?;
                let caller_deadline = None;
                let reached = publish.call(engine, attempt, caller_deadline).await;
                // It is an error if a node has not responded, unless the message is in a history or
                // the caller has limited the wait.
                let reached = if has_wait_max {
                    reached
                } else {
                    reached.and_then(Reached::require_no_hidden_loss)
                };
                Ok(ManagementSuccess::Json(json_of_publish(
                    &reached.map_err(ApiError::from)?,
                    waits_for_arrival,
                )))
            }
            (&Method::GET, Some(Subresource::History)) => {
                let page = history::read(
                    engine,
                    caller,
                    parse_history_request(audience, &query)?,
                    deadline,
                )
                .await?;
                Ok(ManagementSuccess::Json(json_of_history(&page, group.as_deref())))
            }
            (&Method::GET, Some(Subresource::Values)) => {
                let page_token = query.last("page_token").unwrap_or_default().to_owned();
                let request =
                    ReadValuesRequest { audience, page_size: page_size(&query)?, page_token };
                let page = values::read(engine, caller, request, deadline).await?;
                Ok(ManagementSuccess::Json(json_of_values(&page, group.as_deref())))
            }
            (&Method::DELETE, Some(Subresource::History)) => {
                let audit = Audit::new(caller.name(), &head.extensions, "DeleteHistory");
                history::delete(engine, caller, audience, attempt, audit).await?;
                Ok(ManagementSuccess::Deleted)
            }
            _ => Err(ManagementRejection::MethodNotAllowed),
        }
    }
}

/// Parses the query, and checks it and the headers against the parameters that the request takes.
fn parse_query<'h>(head: &'h Parts, target: &ManagementPath) -> Result<HttpFields<'h>, BadRequest> {
    let parameters = match (&head.method, target.subresource) {
        (&Method::PUT, _) if target.member.is_some() => queries::ADD_MEMBER,
        (_, _) if target.member.is_some() => queries::REMOVE_MEMBER,
        (_, None) => queries::PUBLISH,
        (&Method::DELETE, Some(Subresource::History)) => queries::DELETE_HISTORY,
        (_, Some(Subresource::History)) => queries::READ_HISTORY,
        (_, Some(Subresource::Values)) => queries::READ_VALUES,
    };
    let query = HttpFields::from_query(head.uri.query().unwrap_or_default());
    parameters.check(&head.headers, &query)?;
    Ok(query)
}

fn to_audience(stage: &Stage, members: Members) -> Audience {
    Audience {
        api_id: stage.identity.api_id.to_string(),
        stage: stage.identity.name.to_string(),
        members: Some(members),
        ..Audience::default()
    }
}

/// Returns the change that adds a member to `group`, or that removes it if the method is DELETE.
/// The query may ask to replay the group's history to a new member.
fn parse_membership_change(
    method: &Method,
    query: &HttpFields<'_>,
    audience: &Audience,
    group: String,
) -> Result<ConnectionChange, ApiError> {
    let groups = parse_groups(vec![group])?;
    if method == Method::DELETE {
        return Ok(ConnectionChange::RemoveFromGroups(groups));
    }
    let after = Vec::from_iter(query.last("history_after").map(str::to_owned));
    let last_count = parse_parameter(query, "history_last", "history_last: must be a number")?;
    let replay = history::parse_replay(Some(audience), &groups, &after, last_count)?;
    Ok(ConnectionChange::AddToGroups(groups, replay))
}

fn parse_history_request(
    audience: Option<Audience>,
    query: &HttpFields<'_>,
) -> Result<ReadHistoryRequest, ApiError> {
    // The parameter `after` takes precedence over the parameter `last`.
    let last_messages = parse_parameter(query, "last", "last: must be a number")?.map(Start::Last);
    let start = query.last("after").map(|after| Start::After(after.to_owned())).or(last_messages);
    let cell = parse_parameter(query, "cell", "cell: must be a number")?;
    Ok(ReadHistoryRequest { audience, start, page_size: page_size(query)?, cell })
}

/// Parses the parameter `page_size`. Returns 0, which means the default, if it is absent.
fn page_size(query: &HttpFields<'_>) -> Result<u32, ApiError> {
    Ok(parse_parameter(query, "page_size", "page_size: must be a number")?.unwrap_or(0))
}

/// Builds a publish from a request's query, headers and body. The caller adds its *audience* (the
/// recipients).
///
/// With the parameter `key`, the publish sets the value of that key in the topic, or `removes` it.
fn parse_publish(
    head: &Parts,
    query: &HttpFields<'_>,
    body: Bytes,
) -> Result<PublishRequest, ApiError> {
    check_content_encoding(&head.headers)?;
    if query.last("key") == Some("") {
        return Err(BadRequest::Invalid("key: is empty. To publish a message, leave it out").into());
    }
    let writer = query.last("value_writer");
    if writer == Some("") {
        let message = "value_writer: is empty. To share the version, leave it out";
        return Err(BadRequest::Invalid(message).into());
    }
    let version =
        parse_parameter(query, "value_version", "value_version: must be a number above 0")?;

    let media_type = MediaType::from_header(head.headers.get(header::CONTENT_TYPE));
    let explicit_type = data_type_from_headers(&head.headers)?;
    let body = media_type.to_utf8(body);
    let removes =
        parse_parameter(query, "removes", "removes: must be true or false")?.unwrap_or(false);
    // A removal needs no payload.
    let has_payload = !removes || !body.is_empty();

    // The header `posthorn-data-type` takes precedence over the type that `Content-Type` implies.
    let implied_type = media_type.publish_data_type(&body);
    let payload = match (explicit_type.or(implied_type), str::from_utf8(&body)) {
        (Some(DataType::Json), Ok(json)) => Payload::Json(json.to_owned()),
        // The caller has declared text, so invalid UTF-8 is a mistake.
        (Some(DataType::Json | DataType::Text), Err(_))
            if explicit_type.is_some() || media_type.demands_text() =>
        {
            let message = "the body is not UTF-8, nor in a charset that Content-Type names";
            return Err(BadRequest::Invalid(message).into());
        }
        // Any other body that is not UTF-8 is published as binary data.
        (Some(DataType::Binary | DataType::Protobuf), _) | (_, Err(_)) => Payload::Binary(body),
        (_, Ok(text)) => Payload::Text(text.to_owned()),
    };
    Ok(PublishRequest {
        payload: has_payload.then_some(payload),
        key: query.last("key").unwrap_or_default().to_owned(),
        removes,
        transient: parse_parameter(query, "transient", "transient: must be true or false")?
            .unwrap_or(false),
        idempotency_key: find_idempotency_key(&head.headers)
            .map(|(_, key)| key.into_owned())
            .unwrap_or_default(),
        ttl_s: parse_parameter(query, "ttl_s", "ttl_s: must be a number")?.unwrap_or(0),
        wait_max_ms: parse_parameter(query, "wait_max_ms", "wait_max_ms: must be a number")?
            .unwrap_or(0),
        arrival_wait_ms: parse_parameter(
            query,
            "arrival_wait_ms",
            "arrival_wait_ms: must be a number",
        )?
        .unwrap_or(0),
        ends: parse_parameter(query, "ends", "ends: must be true or false")?.unwrap_or(false),
        event: query.last("event").unwrap_or_default().to_owned(),
        version: version.map_or(0, NonZeroU64::get),
        writer: writer.unwrap_or_default().to_owned(),
        ..PublishRequest::default()
    })
}

/// Parses the query parameter `name`, if it is present. `message` is the error for an invalid
/// value.
fn parse_parameter<T: FromStr>(
    query: &HttpFields<'_>,
    name: &str,
    message: &'static str,
) -> Result<Option<T>, ApiError> {
    query.last(name).map(str::parse).transpose().map_err(|_| BadRequest::Invalid(message).into())
}

/// Returns the response's body for a change of a group's members.
fn json_of_change(reached: &Reached) -> String {
    let mut body = json!({ "accepted": reached.accepted, "rejected": reached.rejected });
    if reached.is_repeated {
        body["repeated"] = true.into();
    }
    if let Some(absent) = reached.absent_cells() {
        body["absentCells"] = absent.into();
    }
    body.to_string()
}

/// Returns the response's body for a publish.
fn json_of_publish(reached: &Reached, waits_for_arrival: bool) -> String {
    let Reached { accepted, rejected, nodes_unknown, has_arrived, .. } = reached;
    let position = json!(reached.position);
    let outdated = if reached.is_outdated { r#","outdated":true"# } else { "" };
    let arrived =
        if waits_for_arrival { format!(r#","arrived":{has_arrived}"#) } else { String::new() };
    let absent = reached.absent_cells().map(|count| format!(r#","absentCells":{count}"#));
    let absent = absent.unwrap_or_default();
    format!(
        r#"{{"accepted":{accepted},"rejected":{rejected},"unknownNodes":{nodes_unknown},"position":{position}{outdated}{arrived}{absent}}}"#
    )
}

/// Returns the messages of a page as JSON, separated by commas. Each has the form that clients get
/// with `envelope=json`.
fn envelopes(page: &Page, group: Option<&str>) -> String {
    let messages = page.messages.iter().map(|(post, _)| {
        let source = group.map_or(MessageSource::Server, |group| MessageSource::Group {
            group,
            from_user: post.from_user.as_deref(),
        });
        let frame = EnvelopeFormat::Json.encode(source, &post.body.content());
        String::from_utf8_lossy(&frame.message().payload).into_owned()
    });
    messages.collect::<Vec<_>>().join(",")
}

fn json_of_values(
    values::ValuesPage { page, next_page_token, epoch }: &values::ValuesPage,
    group: Option<&str>,
) -> String {
    let values = envelopes(page, group);
    format!(r#"{{"values":[{values}],"nextPageToken":"{next_page_token}","epoch":"{epoch}"}}"#)
}

fn json_of_history(page: &Page, group: Option<&str>) -> String {
    let messages = envelopes(page, group);
    let end = page.end();
    let has_ended = page.has_ended;
    let has_more = end.offset < page.last;
    format!(
        r#"{{"messages":[{messages}],"position":"{end}","hasMore":{has_more},"hasEnded":{has_ended}}}"#
    )
}
