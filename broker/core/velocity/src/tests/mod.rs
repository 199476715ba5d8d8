//! Tests of the results of templates, and their helpers. Where API Gateway differs from Velocity's
//! documentation, the expected results were recorded from API Gateway.

mod access;
mod bounds;
mod composition;
mod flaws;
mod language;
mod methods;
mod missing;
mod statements;
mod structure;
mod variables;

use std::collections::BTreeMap;

use posthorn_types::http_fields::HttpFields;

use crate::{FlawKind, RenderFault, RenderLimits, Source, Template};

const BODY: &str = r#"{"action":"join","n":7,"f":1.50,"t":true,"none":null,
    "data":{"room":"r1","tags":["a","b"]},"list":[{"c":5},{"c":6}]}"#;

fn render(template: &str) -> String {
    try_render(template, RenderLimits::default()).unwrap()
}

fn flaws(template: &str) -> Vec<FlawKind> {
    Template::parse(template).unwrap().flaws().into_iter().map(|flaw| flaw.kind).collect()
}

/// Returns the reason why a template fails to render.
fn fault(template: &str) -> RenderFault {
    try_render(template, RenderLimits::default()).unwrap_err()
}

fn try_render(template: &str, limits: RenderLimits) -> Result<String, RenderFault> {
    try_render_body(template, BODY, limits)
}

fn try_render_body(
    template: &str,
    body: &str,
    limits: RenderLimits,
) -> Result<String, RenderFault> {
    let headers = HttpFields::from_headers([("Host", "h"), ("x-key", "1"), ("X-Key", "2")]);
    let query = HttpFields::from_query("q=a%20b&q=c&Host=query");
    let context = r#"{"connectionId":"abc=","connectedAt":1701245041796,
        "identity":{"sourceIp":"::1"},"authorizer":{"principalId":"me"}}"#;
    let stage_variables = BTreeMap::from([("tier", "gold"), ("url", "x.test/a")].map(owned));
    let source = Source {
        body,
        headers: &headers,
        query: &query,
        context,
        stage_variables: &stage_variables,
        overrides: None,
    };
    let template = Template::parse(template).unwrap();
    let rendered = template.render(&source, limits);
    rendered.map(|rendered| rendered.text).map_err(|error| error.why)
}

fn owned((name, value): (&str, &str)) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

/// Asserts that each template renders as the text beside it.
fn check(cases: &[(&str, &str)]) {
    for (template, text) in cases {
        assert_eq!(render(template), *text, "{template}");
    }
}
