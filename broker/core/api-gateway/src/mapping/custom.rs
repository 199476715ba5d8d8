//! Custom integrations transform the message before it goes to the backend, and the backend's
//! response before it goes to the client.
//!
//! Where API Gateway's documentation leaves a choice:
//!
//! * If no response is configured, the client gets no reply. If some are configured but none
//!   matches, the integration has failed.
//! * If the selected response has no template for a body, the body is passed on unchanged.
//! * Templates see a binary body as base64. Their output is text, to which content handling is
//!   applied afterwards.

use std::sync::Arc;

use posthorn_types::connection::message::Message;
use posthorn_types::json::{self, Key};

use crate::budget::{Budget, OverBudget};
use crate::event::answer::parse_status;
use crate::event::fields::Fields;
use crate::mapping::content_handling::{ContentHandling, NotBase64};
use crate::mapping::facts::{Facts, text_of};
use crate::mapping::parameters::{MapError, Mapped, RequestParameters, ResponseParameters};
use crate::mapping::responses::{Answer, ResponseTable};
use crate::mapping::templates::{Passthrough, Selected, TemplateTable};
use crate::route::expression::RequestBody;
use crate::template::{Dialect, Overrides, RenderError, Rendered, Template};

#[derive(Debug, PartialEq)]
pub struct CustomMapping {
    pub request: RequestMapping,
    /// None if no response is configured.
    pub responses: Option<ResponseTable<ResponseMapping>>,
}

#[derive(Debug, PartialEq)]
pub struct RequestMapping {
    pub templates: TemplateTable<Template>,
    pub passthrough: Passthrough,
    pub parameters: Arc<RequestParameters>,
    pub content_handling: Option<ContentHandling>,
}

#[derive(Debug, PartialEq)]
pub struct ResponseMapping {
    pub templates: TemplateTable<Template>,
    pub parameters: ResponseParameters,
    pub content_handling: Option<ContentHandling>,
}

/// A request to a backend.
#[derive(Debug, PartialEq, Eq)]
pub struct Outgoing {
    pub body: Message,
    /// Whether the body comes from a template, and not unchanged from the client.
    pub is_templated: bool,
    pub mapped: Mapped,
}

/// A reply to a client.
#[derive(Debug, PartialEq, Eq)]
pub struct Reply {
    pub headers: Vec<(String, String)>,
    pub body: Message,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CustomError {
    /// 415 in terms of HTTP.
    #[error("no template matches the message, and passthrough is not allowed")]
    NoTemplate,
    #[error("no configured response matches the integration's response")]
    NoResponse,
    #[error("a template failed: {0}")]
    Render(#[from] RenderError),
    #[error(transparent)]
    Map(#[from] MapError),
    #[error(transparent)]
    Content(#[from] NotBase64),
}

impl From<OverBudget> for CustomError {
    fn from(OverBudget: OverBudget) -> CustomError {
        CustomError::Map(MapError::Selection)
    }
}

impl CustomMapping {
    /// Returns None if the client gets no reply. `status`, `headers` and `body` are those of the
    /// backend's response.
    pub fn reply(
        &self,
        facts: &Facts<'_>,
        status: u16,
        headers: &Fields<'_>,
        body: &Message,
    ) -> Result<Option<Reply>, CustomError> {
        let Some(responses) = &self.responses else { return Ok(None) };
        let text = text_of(body);
        let answer = Answer { status, headers, body: &text, request_body: &facts.body };
        facts.within_budget(text.len(), |budget| {
            let response = responses.select(&answer, budget)?.ok_or(CustomError::NoResponse)?;
            let context = facts.context_with_status(status);
            let source = facts.source_of_answer(&text, &context);
            let variables = source.stage_variables;
            let headers = response.parameters.map(&answer, &context, variables, budget)?;
            let body = match response.templates.find_within(&answer, budget)? {
                Some(template) => Message::text(
                    template.render_within(&source, Dialect::ApiGateway, budget)?.text,
                ),
                None => body.clone(),
            };
            Ok(Some(Reply { headers, body: convert(response.content_handling, body)? }))
        })
    }
}

impl RequestMapping {
    /// `message` is the client's message, if the event has one.
    pub fn outgoing(
        &self,
        facts: &Facts<'_>,
        message: Option<&Message>,
    ) -> Result<Outgoing, CustomError> {
        facts.within_budget(0, |budget| self.outgoing_within(facts, message, budget))
    }

    fn outgoing_within(
        &self,
        facts: &Facts<'_>,
        message: Option<&Message>,
        budget: &mut Budget,
    ) -> Result<Outgoing, CustomError> {
        let source = facts.source();
        let mut mapped = self.parameters.map_within(&source, budget)?;
        let selected =
            self.templates.select(self.passthrough, &RequestBody(source.body), budget)?;
        let is_templated = matches!(selected, Selected::Template(_));
        let body = match selected {
            Selected::Template(template) => {
                let Rendered { text, overrides: Overrides { headers, query, path } } =
                    template.render_within(&source, Dialect::ApiGateway, budget)?;
                mapped.replace(Mapped { headers, query, path })?;
                Message::text(text)
            }
            Selected::AsItIs => message.cloned().unwrap_or_else(|| Message::text("")),
            Selected::Refused => return Err(CustomError::NoTemplate),
        };
        let body = convert(self.content_handling, body)?;
        Ok(Outgoing { body, is_templated, mapped })
    }
}

/// The status of a mock integration: the `statusCode` in the request that was rendered for it.
pub fn mock_status(request: &Message) -> Option<u16> {
    let text = str::from_utf8(&request.payload).ok()?;
    let find = |text| parse_status(json::find(text, &[Key::Name("statusCode".into())]).ok()??);
    // API Gateway also accepts the name without quotes.
    let quoted = text.replacen("'statusCode'", "statusCode", 1);
    let quoted = quoted.replacen("statusCode", "\"statusCode\"", 1);
    find(text).or_else(|| find(&quoted))
}

fn convert(handling: Option<ContentHandling>, body: Message) -> Result<Message, NotBase64> {
    match handling {
        Some(handling) => handling.convert(body),
        None => Ok(body),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::{IpAddr, Ipv4Addr};

    use posthorn_types::connection_info::ConnectionInfo;
    use posthorn_types::connection_info::Endpoint;
    use posthorn_types::ids::ConnectionId;

    use super::*;
    use crate::event::context::Request;
    use crate::event::handshake::{Forwarded, Handshake};
    use crate::event::ids::{MessageId, RequestId};
    use crate::event::proxy::{ConnectEvent, Event, HubFacts, MessageEvent};
    use crate::route::expression::{Expression, Purpose};

    const STATUS: &str = "$integration.response.statuscode";

    #[test]
    fn a_request_is_rendered_from_its_template() {
        let made = outgoing(
            &request(&[(
                "$default",
                "<$input.path('$.a') $context.routeKey $stageVariables.tier>",
            )]),
            &Message::text(r#"{"a":"x"}"#),
        );
        assert_eq!(made.unwrap().body, Message::text("<x join gold>"));
        let as_it_is = outgoing(&request(&[]), &Message::binary(vec![1, 2]));
        assert_eq!(as_it_is.unwrap().body, Message::binary(vec![1, 2]));
        let base64 = outgoing(&request(&[("$default", "$input.body")]), &Message::binary(vec![0]));
        assert_eq!(base64.unwrap().body, Message::text("AA=="));
    }

    #[test]
    fn a_template_can_override_request_parameters() {
        let template = "#set($context.requestOverride.header.X-Kind = $input.path('$.a'))\
                        #set($context.requestOverride.querystring.q = 2)x";
        let parameters = [
            ("integration.request.header.x-kind", "'replaced'"),
            ("integration.request.header.Other", "'kept'"),
        ];
        let parameters = Arc::new(RequestParameters::parse(parameters).unwrap());
        let mapping = RequestMapping { parameters, ..request(&[("$default", template)]) };
        let Outgoing { body, mapped, .. } =
            outgoing(&mapping, &Message::text(r#"{"a":"b"}"#)).unwrap();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(body, Message::text("x"));
        assert_eq!(mapped.headers, [pair("Other", "kept"), pair("X-Kind", "b")]);
        assert_eq!(mapped.query, [pair("q", "2")]);
        let error = outgoing(&mapping, &Message::text(r#"{"a":"b\r\nC: d"}"#)).unwrap_err();
        let name = "X-Kind".to_owned();
        assert_eq!(error, CustomError::Map(MapError::ControlCharacter { name }));
    }

    #[test]
    fn failed_mappings_are_not_sent() {
        let never = RequestMapping { passthrough: Passthrough::Never, ..request(&[]) };
        assert_eq!(outgoing(&never, &Message::text("{}")), Err(CustomError::NoTemplate));
        let endless = request(&[("$default", "#foreach($i in [1..100000])$i#end")]);
        let error = outgoing(&endless, &Message::text("{}"));
        assert!(matches!(error, Err(CustomError::Render(_))), "{error:?}");
        let binary = Some(ContentHandling::ConvertToBinary);
        let converting = RequestMapping { content_handling: binary, ..request(&[]) };
        let error = outgoing(&converting, &Message::text("{}"));
        assert_eq!(error, Err(CustomError::Content(NotBase64)));
        let bytes = outgoing(&converting, &Message::text("AAE=")).unwrap();
        assert_eq!(bytes.body, Message::binary(vec![0, 1]));
    }

    #[test]
    fn mappings_can_use_the_handshakes_headers_and_query() {
        let template = "$input.params('x-key') $input.params().querystring.q $input.body";
        let parameters = [
            ("integration.request.header.Key", "route.request.header.X-Key"),
            ("integration.request.querystring.q", "route.request.querystring.q"),
        ];
        let parameters = Arc::new(RequestParameters::parse(parameters).unwrap());
        let mapping = RequestMapping { parameters, ..request(&[("$default", template)]) };
        let (info, variables) = (info(), variables());
        let handshake = Handshake {
            claims: &[],
            headers: &[("X-Key", "1")],
            query: "q=2",
            forwarded: Forwarded { addresses: "", port: "", protocol: "", trace_id: "" },
        };
        let event = Event::Connect(ConnectEvent {
            info: &info,
            request: REQUEST,
            handshake,
            authorizer_latency_ms: None,
            stage_variables: &variables,
            origin: None,
            shows_origin: false,
        });
        let Outgoing { body, mapped, .. } = mapping.outgoing(&Facts::of(&event), None).unwrap();
        assert_eq!(body, Message::text("1 2 {}"));
        assert_eq!(mapped.headers, [("Key".to_owned(), "1".to_owned())]);
        assert_eq!(mapped.query, [("q".to_owned(), "2".to_owned())]);
        // For a message, the same mapping finds no value.
        let made = outgoing(&mapping, &Message::text("{}")).unwrap();
        assert_eq!(made.mapped, Mapped::default());
    }

    #[test]
    fn a_reply_is_rendered_by_the_matching_response() {
        let template = "$context.status $context.routeKey: $input.path('$.error')";
        let pattern = response(&[("$default", template)]);
        let mapping = custom(vec![("/4../", pattern), ("$default", response(&[]))]);
        let said = reply(&mapping, 404, &Message::text(r#"{"error":"gone"}"#));
        assert_eq!(said.unwrap().unwrap().body, Message::text("404 join: gone"));
        let said = reply(&mapping, 200, &Message::binary(vec![1]));
        assert_eq!(said.unwrap().unwrap().body, Message::binary(vec![1]));
    }

    #[test]
    fn a_request_and_its_reply_share_one_budget() {
        let costly = "#foreach($a in [1..150])#foreach($b in [1..1000])#set($c = $b)#end#end";
        let mapping = CustomMapping {
            request: request(&[("$default", costly)]),
            ..custom(vec![("$default", response(&[("$default", costly)]))])
        };
        let message = Message::text("{}");
        assert!(reply(&mapping, 200, &message).is_ok());
        let replied = with_facts(&message, |facts| {
            assert!(mapping.request.outgoing(facts, Some(&message)).is_ok());
            mapping.reply(facts, 200, &Fields::default(), &message)
        });
        assert!(matches!(replied, Err(CustomError::Render(_))), "{replied:?}");
    }

    #[test]
    fn a_template_can_read_a_reply_of_several_megabytes() {
        let item = r#"{"id":12345,"name":"a name of some length"},"#;
        let body = format!(r#"{{"items":[{}0],"total":7}}"#, item.repeat(130_000));
        let template =
            "$input.json('$.total') #foreach($i in [1..100])$input.path(\"$.items[$i].id\")#end";
        let mapping = custom(vec![("$default", response(&[("$default", template)]))]);
        let said = reply(&mapping, 200, &Message::text(body)).unwrap().unwrap();
        assert_eq!(said.body, Message::text(format!("7 {}", "12345".repeat(100))));
    }

    #[test]
    fn binary_replies_can_be_converted_to_base64() {
        let content_handling = Some(ContentHandling::ConvertToText);
        let response = ResponseMapping { content_handling, ..response(&[]) };
        let said = reply(&custom(vec![("$default", response)]), 200, &Message::binary(vec![0]));
        assert_eq!(said.unwrap().unwrap().body, Message::text("AA=="));
    }

    #[test]
    fn the_integration_fails_if_no_configured_response_matches() {
        let mapping = custom(vec![("200", response(&[]))]);
        assert_eq!(reply(&mapping, 201, &Message::text("")), Err(CustomError::NoResponse));
        let silent = CustomMapping { request: request(&[]), responses: None };
        assert_eq!(reply(&silent, 201, &Message::text("x")), Ok(None));
    }

    #[test]
    fn a_mock_takes_its_status_from_the_rendered_request() {
        for (text, status) in [
            (r#"{"statusCode":200}"#, Some(200)),
            (" { \"statusCode\" : 404 , \"x\": [] } \n", Some(404)),
            (r#"{"statusCode":99}"#, None),
            (r#"{"statusCode":"200"}"#, Some(200)),
            ("{statusCode: 201}", Some(201)),
            ("{'statusCode': 202}", Some(202)),
            (r#"{"statusCode":2e2}"#, None),
            (r#"{"status":200}"#, None),
            ("200", None),
            ("", None),
        ] {
            assert_eq!(mock_status(&Message::text(text)), status, "{text}");
        }
    }

    const REQUEST: Request = Request { id: RequestId::from_random([0; 11]), at_ms: 0, trace: None };

    fn request(templates: &[(&str, &str)]) -> RequestMapping {
        RequestMapping {
            templates: table(templates),
            passthrough: Passthrough::WhenNoMatch,
            parameters: Arc::default(),
            content_handling: None,
        }
    }

    fn response(templates: &[(&str, &str)]) -> ResponseMapping {
        let (parameters, content_handling) = (ResponseParameters::default(), None);
        ResponseMapping { templates: table(templates), parameters, content_handling }
    }

    fn custom(responses: Vec<(&str, ResponseMapping)>) -> CustomMapping {
        let expression = Expression::parse(STATUS, Purpose::IntegrationResponse).unwrap();
        let responses =
            responses.into_iter().map(|(key, response)| (key.parse().unwrap(), response));
        let responses = Some(ResponseTable::new(expression, responses));
        CustomMapping { request: request(&[]), responses }
    }

    fn table(templates: &[(&str, &str)]) -> TemplateTable<Template> {
        let templates = templates.iter();
        let parse = |(key, text): &(&str, &str)| ((*key).into(), Template::parse(text).unwrap());
        TemplateTable::new(None, templates.map(parse).collect())
    }

    fn outgoing(mapping: &RequestMapping, message: &Message) -> Result<Outgoing, CustomError> {
        with_facts(message, |facts| mapping.outgoing(facts, Some(message)))
    }

    fn reply(
        mapping: &CustomMapping,
        status: u16,
        body: &Message,
    ) -> Result<Option<Reply>, CustomError> {
        let message = Message::text("{}");
        with_facts(&message, |facts| mapping.reply(facts, status, &Fields::default(), body))
    }

    fn with_facts<T>(message: &Message, then: impl FnOnce(&Facts<'_>) -> T) -> T {
        let (info, variables) = (info(), variables());
        let event = Event::Message(MessageEvent {
            info: &info,
            request: REQUEST,
            route_key: "join",
            message_id: MessageId::from_random([0; 7], info.connection),
            message,
            stage_variables: &variables,
            origin: None,
            shows_origin: false,
            hub: HubFacts::default(),
        });
        then(&Facts::of(&event))
    }

    fn variables() -> BTreeMap<String, String> {
        BTreeMap::from([("tier".to_owned(), "gold".to_owned())])
    }

    fn info() -> ConnectionInfo {
        ConnectionInfo {
            connection: ConnectionId::from_random([0; 16]),
            endpoint: Arc::new(Endpoint {
                api_id: "api".into(),
                stage: "dev".into(),
                domain_name: "localhost".into(),
                host: "localhost".into(),
            }),
            source_ip: IpAddr::V4(Ipv4Addr::LOCALHOST),
            user_agent: None,
            connected_at_ms: 0,
            api_key: None,
            authorized: None,
            signer: None,
        }
    }
}
