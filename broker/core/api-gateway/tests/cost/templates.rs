//! Mapping templates.

use std::collections::BTreeMap;

use posthorn_api_gateway::event::fields::Fields;
use posthorn_api_gateway::template::{Dialect, Limits, RenderError, Source, Template};
use proptest::prelude::*;

use crate::messages::shapes;
use crate::{Cost, check, grows_in_proportion, measure};

/// What people write. Each is rendered after `#set($text = $input.path('$.text'))`.
const ORDINARY: &[&str] = &[
    "$text.replaceAll('<[^>]*>|[<>]', '')",
    r"$text.replaceAll('\s+$', '').replaceAll('(\w+)@(\w+)', '$2')",
    r"$text.replaceAll('(?i)\b(foo|bar|words)\b', '*') $text.split('\s*,\s*').size()",
    r"$text.matches('(?s).*<b>.*x') $text.matches('(\w+\s?)*') $input.path('$.action').matches('\w{3,16}')",
    "$text.replace('<', '&lt;').toUpperCase().trim().length() $text.indexOf('x')",
    "$util.escapeJavaScript($input.body) $util.urlEncode($text) $util.base64Encode($input.json('$'))",
    "#foreach($item in $input.path('$.items'))$item.id#if($foreach.count < $input.path('$.items').size()),#end#end",
    r#"#foreach($item in $input.path('$.items'))$input.json("$.items[$foreach.index]")#end"#,
    r#"#foreach($name in $input.path('$.names').keySet())$input.path("$.names.$name")#end"#,
    "#foreach($item in $input.path('$.items'))#set($all = $input.path('$'))$all.items[$foreach.index].name#end",
    "#foreach($item in $input.path('$.items'))$!item.put('of', $input.path('$.items[*].id').size())$item#end",
    "#set($ids = [])#foreach($item in $input.path('$.items'))#if($input.body != '')$ids.add($item.id)#end#end$ids",
    "$input.json('$..id') $input.path('$.items[-1]') $input.path('$.deep')",
];

#[test]
fn ordinary_templates_succeed_at_a_cost_in_proportion_to_the_message() {
    let cases = ORDINARY.iter().map(|template| (Just(template), shapes()));
    check(6, cases, |(template, shape)| {
        let template = format!("#set($text = $input.path('$.text')){template}");
        let template = Template::parse(&template).expect("the template is valid");
        grows_in_proportion(600, |size| {
            let (rendered, cost) = render(&template, &shape.message(size), Limits::default());
            rendered.map(|_| cost).map_err(|error| format!("at size {size}: {error}"))
        })
    });
}

fn render(template: &Template, body: &str, limits: Limits) -> (Result<String, RenderError>, Cost) {
    let source = Source {
        body,
        headers: &Fields::default(),
        query: &Fields::default(),
        context: "{}",
        stage_variables: &BTreeMap::new(),
    };
    measure(|| template.render(&source, Dialect::ApiGateway, limits).map(|rendered| rendered.text))
}
