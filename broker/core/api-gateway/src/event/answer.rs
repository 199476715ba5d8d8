//! The response of a Lambda proxy integration.
//!
//! Parsing is lenient where the meaning is clear: unknown members are ignored, `null` counts as
//! absent, and header values may be numbers or booleans. The status code must be an integer from
//! 100 to 599, also in quotes, and the body must be a string. Otherwise the response is rejected.
//!
//! A response that decides about a client is also rejected if it has Posthorn's headers in an unknown member.
//!
//! The caller must limit the size of the response.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use posthorn_types::connection::message::Message;
use posthorn_types::json::{self, Kind, NotJson, Value};

use crate::route::stringify::stringify;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    /// The headers of `multiValueHeaders`, then those that are only in `headers`.
    pub headers: Vec<(String, String)>,
    /// Binary if it was base64-encoded.
    pub body: Option<Message>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AnswerError {
    #[error("the response is not a JSON object")]
    NotAnObject,
    #[error("the response has no integer `statusCode` from 100 to 599")]
    StatusCode,
    /// No member could be a misspelled status or a rejection, as `status` or `allow` could.
    #[error("the response has no integer `statusCode` from 100 to 599")]
    OnlyStatusMissing,
    #[error("`headers` is not an object with string values")]
    Headers,
    #[error("`multiValueHeaders` is not an object with lists of strings")]
    MultiValueHeaders,
    #[error("the response has a header of Posthorn outside `headers` and `multiValueHeaders`")]
    MisplacedHeader,
    #[error("`body` is not a string")]
    Body,
    #[error("`isBase64Encoded` is not a boolean")]
    IsBase64Encoded,
    #[error("`body` is not valid base64, although `isBase64Encoded` is true")]
    NotBase64,
}

impl Answer {
    /// `status_default` applies if the response has no status. Without it, that is an error.
    pub fn parse(bytes: &[u8], status_default: Option<u16>) -> Result<Answer, AnswerError> {
        let text = str::from_utf8(bytes).map_err(|_| AnswerError::NotAnObject)?;
        let AnswerFields {
            status_code,
            headers,
            multi_value_headers,
            body,
            is_base64_encoded,
            has_misplaced_header,
            may_name_status,
        } = AnswerFields::of(text).map_err(|_| AnswerError::NotAnObject)?;
        if has_misplaced_header && status_default.is_none() {
            return Err(AnswerError::MisplacedHeader);
        }
        if status_default.is_none() && !may_name_status {
            return Err(AnswerError::OnlyStatusMissing);
        }
        Ok(Answer {
            status: status_code
                .map_or(status_default, parse_status)
                .ok_or(AnswerError::StatusCode)?,
            headers: parse_headers(headers, multi_value_headers)?,
            body: parse_body(body, is_base64_encoded)?,
        })
    }
}

#[derive(Default)]
struct AnswerFields<'a> {
    status_code: Option<Value<'a>>,
    headers: Option<Value<'a>>,
    multi_value_headers: Option<Value<'a>>,
    body: Option<Value<'a>>,
    is_base64_encoded: Option<Value<'a>>,
    has_misplaced_header: bool,
    /// It has a member besides the optional ones.
    may_name_status: bool,
}

impl<'a> AnswerFields<'a> {
    fn of(text: &'a str) -> Result<AnswerFields<'a>, NotJson> {
        let mut members = AnswerFields::default();
        json::parse_members(text, |name, value| {
            let value = Some(value).filter(|value| value.kind() != Kind::Null);
            match &*name.decode() {
                "statusCode" => {
                    members.status_code = value;
                    members.may_name_status = true;
                }
                "headers" => members.headers = value,
                "multiValueHeaders" => members.multi_value_headers = value,
                "body" => members.body = value,
                "isBase64Encoded" => members.is_base64_encoded = value,
                other => {
                    members.has_misplaced_header |= holds_own_header(other, value);
                    members.may_name_status = true;
                }
            }
        })?;
        Ok(members)
    }
}

/// Whether a member is one of Posthorn's headers, or has one.
fn holds_own_header(name: &str, value: Option<Value<'_>>) -> bool {
    let is_own = |name: &str| name.to_ascii_lowercase().starts_with("posthorn-");
    value.is_some_and(|value| {
        is_own(name) || value.members().any(|(inner, _)| is_own(&inner.decode()))
    })
}

/// A number, or a number in quotes.
pub(crate) fn parse_status(value: Value<'_>) -> Option<u16> {
    value.raw().trim_matches('"').parse().ok().filter(|status| (100..600).contains(status))
}

fn parse_headers(
    single: Option<Value<'_>>,
    multiple: Option<Value<'_>>,
) -> Result<Vec<(String, String)>, AnswerError> {
    let mut headers = Vec::new();
    if let Some(multiple) = multiple {
        expect(multiple, Kind::Object).ok_or(AnswerError::MultiValueHeaders)?;
        for (name, values) in multiple.members() {
            expect(values, Kind::Array).ok_or(AnswerError::MultiValueHeaders)?;
            for value in values.elements() {
                let value = scalar(value).ok_or(AnswerError::MultiValueHeaders)?;
                headers.push((name.decode().into_owned(), value));
            }
        }
    }
    let multiple = headers.len();
    if let Some(single) = single {
        expect(single, Kind::Object).ok_or(AnswerError::Headers)?;
        for (name, value) in single.members() {
            let name = name.decode().into_owned();
            let value = scalar(value).ok_or(AnswerError::Headers)?;
            let is_same = |(other, other_value): &(String, String)| {
                other.eq_ignore_ascii_case(&name) && *other_value == value
            };
            if !headers[..multiple].iter().any(is_same) {
                headers.push((name, value));
            }
        }
    }
    Ok(headers)
}

fn parse_body(
    body: Option<Value<'_>>,
    is_base64_encoded: Option<Value<'_>>,
) -> Result<Option<Message>, AnswerError> {
    let is_base64_encoded = match is_base64_encoded.map(Value::raw) {
        Some("true" | "\"true\"") => true,
        Some("false" | "\"false\"") | None => false,
        Some(_) => return Err(AnswerError::IsBase64Encoded),
    };
    let Some(body) = body else { return Ok(None) };
    let text = body.as_string().ok_or(AnswerError::Body)?;
    if !is_base64_encoded {
        return Ok(Some(Message::text(text)));
    }
    let bytes = STANDARD.decode(&*text).map_err(|_| AnswerError::NotBase64)?;
    Ok(Some(Message::binary(bytes)))
}

fn expect(value: Value<'_>, kind: Kind) -> Option<()> {
    (value.kind() == kind).then_some(())
}

fn scalar(value: Value<'_>) -> Option<String> {
    match value.kind() {
        Kind::String => value.as_name().map(Into::into),
        Kind::Number | Kind::Boolean => Some(stringify(value).into_owned()),
        Kind::Null | Kind::Array | Kind::Object => None,
    }
}
