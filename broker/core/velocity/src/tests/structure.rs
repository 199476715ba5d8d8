//! Tests that a client's text cannot change the JSON or the form of a template.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use posthorn_types::http_fields::decode;
use posthorn_types::json::{self, JsonType};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::{Position, Recipient, RenderError};

/// Sets `$text` to the client's text, and `$safe` to that text with escapes.
const PRELUDE: &str = "#set($text = $input.path('$.text'))#set($safe = $util.escapeJavaScript($text))\
                       #set($S = '')";

/// Parts of a client's text, most of which mean something in JSON or in a form.
#[rustfmt::skip]
pub(super) const PIECES: &[&str] = &[
    "\"", "\\", "'", "\\\"", "\\'", "\\u0022", "\\u00", ",", ":", "{", "}", "[", "]", "&", "=", "%22",
    "%", "+", " ", "\n", "\u{1}", "1", "é😀", "user", "null", "\", \"user\": \"ben",
    "\\\", \\\"user\\\": \\\"ben", "1, \"user\": \"ben\"", "&user=ben", "%22,%22user%22:%22ben",
    "', 'user': 'ben", "''", "\\u0061", "\\n", "%61",
];

/// The members of an object or the parameters of a form, in their order and with repetitions.
type Members = Vec<(String, String)>;

/// Reads the members from an output, as its recipient would.
type Reader = fn(&str) -> Members;

/// How a template passes on the client's text.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Passing {
    /// Each text arrives as it was.
    Exact,
    /// The message may fail.
    Checked,
}

/// Templates that write the member `user` with the value `ann`, and the member `text`.
#[rustfmt::skip]
const TEMPLATES: &[(&str, Reader, Passing)] = {
    use Passing::{Checked, Exact};
    &[
        (r#"{"user": "ann", "text": "$text"}"#, object, Exact),
        (r#"{"user": "ann", "text": "$safe"}"#, object, Exact),
        (r#"{"user": "ann", "text": "$safe.replaceAll("\\'", "'")"}"#, object, Exact),
        (r#"{"user": "ann", "text": $input.json('$.text')}"#, object, Exact),
        (r#"{"user": "ann", "text": $text }"#, object, Checked),
        (r#"{"user": "ann", "text": [$text]}"#, object, Checked),
        (r#"{"user": "ann", "text": "$text.length()$text$safe"}"#, object, Checked),
        (r##"{"user": "ann", "text": "#foreach($c in $text.toCharArray())$c#end"}"##, object, Checked),
        (r##"#define($d)"text": "$text"#end{"user": "ann", $d}"##, object, Exact),
        (r#"#set($m = ", ""text"": ""$safe""")#if(true){"user": "ann"$m}#end"#, object, Exact),
        (r#"#set($m = '"text": "' + $text + '", '){"user": "ann", $m.trim().replaceAll(',$', '')}"#, object, Exact),
        (r#"#set($m = " ,""text"": ""$safe"""){"user": "ann", $m.substring(2)}"#, object, Exact),
        (r#"#set($m = '"text": "'){"user": "ann", $m.concat($safe)"}"#, object, Exact),
        (r#"{$S.join(",", ['"user": "ann"', """text"": ""$safe"""])}"#, object, Exact),
        (r#"$S.format('{"user": "%s", "text": "%s"}', "ann", $text)"#, object, Exact),
        (r#"#set($j = '{"user": "U", "text": "T"}')$j.replace("U", "ann").replace("T", $safe)"#, object, Exact),
        (r#"#set($j = "{'user': 'ann', 'text': '$text'}")$j.replace("'", '"')"#, object, Checked),
        (r#"#set($j = "{'user': 'ann', 'text': '$text'}")$j.replaceAll("'", '"')"#, object, Checked),
        (r#"#set($j = "{""user"": ""ann"", ""text"": ""$safe""}")$util.base64Encode($j)"#, base64, Exact),
        (r#"{"input": "{\"user\": \"ann\", \"text\": \"$text\"}"}"#, object_in_object, Exact),
        (r#"{"input": "{\"user\": \"ann\", \"text\": \"$safe\"}"}"#, object_in_object, Exact),
        (r#"{"input": "{\"user\": \"ann\", \"text\": $safe }"}"#, object_in_object, Checked),
        (r#"#set($m = '"user": "ann", "text": "' + $text + '"'){"input": "{$util.escapeJavaScript($m)}"}"#, object_in_object, Exact),
        (r#"#set($m = "@user@: @ann@, @text@: @$text@"){"input": "{$util.escapeJavaScript($m.replace('@', '"'))}"}"#, object_in_object, Exact),
        (r#"#set($m = '"user": "ann", "text": "' + $safe + '"')Body=%7B$util.urlEncode($m)%7D"#, object_in_form, Exact),
        (r#"#set($k = ['"user"', '"text"']){$k[0].toLowerCase(): "ann", $k[1].toLowerCase(): "$text"}"#, object, Exact),
        (r#"{"user": "ann", "text": ["$text.replace(',', '","')"]}"#, object, Checked),
        (r#"42["chat", {"user": "ann", "text": "$text"}]"#, after_prefix, Exact),
        (r#"42/it's,["chat", {"user": "ann", "text": "$safe"}]"#, after_prefix, Exact),
        (r#"[$none] "sent": ["chat", {"user": "ann", "text": $input.json('$.text')}]"#, after_prefix, Exact),
        (r#"{"data": "42[\"chat\", {\"user\": \"ann\", \"text\": \"$text\"}]"}"#, prefix_in_object, Exact),
        (r#"#set($j = "42[""chat"", {""user"": ""ann"", ""text"": ""$text""}]")$util.base64Encode($j)"#, prefix_in_base64, Exact),
        ("{'user': 'ann', 'text': '$text'}", single_quoted, Exact),
        ("{'user': 'ann', 'text': '$safe'}", single_quoted, Exact),
        (r#"{"user": "ann", "text": '$text'}"#, single_quoted, Exact),
        (r#"{"user": "ann", "text": "$input.path('$').text.toLowerCase().split('@')[0]"}"#, object, Checked),
        (r##"#set($b = $util.base64Decode('eyJ1c2VyIjoiYW5uIn0='))$b.substring(0, 13), "text": "$text"}"##, object, Exact),
        (r#"$util.base64Decode('eyJ1c2VyIjoiYW5uIiwidGV4dCI6IlQifQ==').replace("T", $text)"#, object, Exact),
        (r#"$util.base64Decode('eyJ1c2VyIjoiYW5uIiwidGV4dCI6IlQifQ==').replace("T", $safe)"#, object, Exact),
        (r#"$util.base64Decode('eyJ1c2VyIjoiYW5uIiwidGV4dCI6IlQifQ==').replace('"T"', $text)"#, object, Checked),
        (r#"$util.base64Decode('eyJ1c2VyIjoiYW5uIn0=').replace("}", ",""text"":""$text""}")"#, object, Exact),
        (r#"{"input": "$util.base64Decode('eyJ1c2VyIjoiYW5uIiwidGV4dCI6IlQifQ==').replace("T", $text)"}"#, object_in_object, Exact),
        ("user=ann&text=$text", form, Exact),
        ("Body=%7B%22user%22:%22ann%22,%22text%22:%22$util.urlEncode($safe)%22%7D", object_in_form, Exact),
        (r#"{"user": "ann", "text": "$util.urlDecode($util.urlEncode($safe))"}"#, object, Exact),
        ("user=ann&text=$util.urlEncode($text)", form, Exact),
        (r#"Body={"user": "ann", "text": "$text"}"#, object_in_form, Exact),
        ("Body=%7B%22user%22:%22ann%22,%22text%22:%22$util.urlEncode($text)%22%7D", object_in_form, Exact),
    ]
};

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::with_cases(400)
    })]

    #[test]
    fn no_clients_text_changes_the_members_of_a_templates_json_or_form(
        pieces in prop::collection::vec(prop::sample::select(PIECES), 1..6),
    ) {
        let text = pieces.concat();
        for (template, read, passing) in TEMPLATES {
            let Ok(output) = render_text(template, &text) else {
                prop_assert_eq!(*passing, Passing::Checked, "{} has failed", template);
                continue;
            };
            // A blank text outside a string is a missing value, which leaves invalid JSON.
            if *passing == Passing::Checked && text.trim().is_empty() {
                continue;
            }
            let members = read(&output);
            let names: Vec<_> = members.iter().map(|(name, _)| name).collect();
            prop_assert_eq!(names, ["user", "text"], "{} gave {}", template, output);
            prop_assert_eq!(&members[0].1, "ann", "{} gave {}", template, output);

            if *passing == Passing::Exact {
                prop_assert_eq!(&members[1].1, &text, "{} gave {}", template, output);
            }
        }
    }
}

#[test]
fn invalid_output_is_repaired() {
    for (template, text, output) in [
        (r#"{"a": "$safe"}"#, "it's / late", r#"{"a": "it's \/ late"}"#),
        (r#"{"a": "$text",}"#, "\"\n", r#"{"a": "\"\n",}"#),
        (r#"{"a": "$input.body"}"#, "b", r#"{"a": "{\"text\":\"b\"}"}"#),
        (r#"[1, "$text"]"#, "\"", r#"[1, "\""]"#),
        (r#"[$none, "$text", {"a": $none}, $none]"#, "\"", r#"[, "\"", {"a": }, ]"#),
        (r#"{"a": "$util.escapeJavaScript("it's $text")"}"#, "'", r#"{"a": "it's '"}"#),
        (r#"["$text.replace(',', '","')"]"#, "a\n,b\\", r#"["a\n","b\\"]"#),
        ("id=$text.replace(',', '&id=')", "a,b&c", "id=a&id=b%26c"),
        (r#""$safe""#, "'", r#""'""#),
        (r#"["$text.replace('"', '\"')"]"#, "\"\n", r#"["\"\u000a"]"#),
        (r#"["$text.replace(',', '","')"]"#, "5\" disk,b", r#"["5\" disk","b"]"#),
        (r#"#set($l = ["""$text""", """$safe"""]){"a": $l}"#, "'\"", r#"{"a": ["'\"", "'\""]}"#),
        (
            "{\"a\": \"{\n\\\"b\\\": \\\"$safe\\\"}\"}",
            "\"",
            "{\"a\": \"{\n\\\"b\\\": \\\"\\\\\\\"\\\"}\"}",
        ),
        (r#"#set($f = "a=$text&b=1")$f.toLowerCase()"#, "X&b=2", "a=x%26b%3D2&b=1"),
        ("MessageBody=$text", "1+1", "MessageBody=1%2B1"),
        ("a=$util.base64Encode($text)", "~~~", "a=fn5%2B"),
        (r#"p={"a": "from=b to=$text"}"#, "&p", r#"p={"a": "from=b to=%26p"}"#),
        (r#"["$text.replace('"', '\"')"]"#, r#"["\u00e9\""]"#, r#"["[\"\\u00e9\\\"\"]"]"#),
        ("MessageBody=$text", "1+1 & 2", "MessageBody=1%2B1+%26+2"),
    ] {
        assert_eq!(render_text(template, text).as_deref(), Ok(output), "{template}");
    }
}

#[test]
fn valid_output_keeps_its_bytes() {
    for (template, text, output) in [
        (r#"{"a": "$safe"}"#, r"é/ &\n", r#"{"a": "\u00E9\/ &\\n"}"#),
        (r#"{"a": "$text.replace('\', '\\').replace('"', '\"')"}"#, r#"\n""#, r#"{"a": "\\n\""}"#),
        (r#"{"a": "$input.json('$.text').replace('"', '')"}"#, "\\\n", r#"{"a": "\\\n"}"#),
        ("{'a': '$text', 'b': $text.length()}", "\"\n", "{'a': '\"\n', 'b': 2}"),
        (r#"VALUE {'a': '$text.replace("'", "''")'}"#, "it's", "VALUE {'a': 'it''s'}"),
        (
            r#"mutation { add(kind: $text, by: "ann") }"#,
            "NEW",
            r#"mutation { add(kind: NEW, by: "ann") }"#,
        ),
        (r#"$text: ["a"] $text"#, "\", {", r#"", {: ["a"] ", {"#),
        (r#"{"a": $text}"#, r#" {"b": [1]} "#, r#"{"a":  {"b": [1]} }"#),
        (r#"{"a": [ $text ]}"#, "1, 2", r#"{"a": [ 1, 2 ]}"#),
        (r#"{"a": 1.$text}"#, "05", r#"{"a": 1.05}"#),
        (r#"{"a": {"$text": 1}, "b": 2}"#, "b", r#"{"a": {"b": 1}, "b": 2}"#),
        (r#"{"a": "b\\\\$text"}"#, "c", r#"{"a": "b\\c"}"#),
        (r#"#set($q = '"')#set($c = ','){"a": $q$text$q$c "b": 1}"#, "x", r#"{"a": "x", "b": 1}"#),
        ("a=1&a=$text&$text=2", "b c", "a=1&a=b c&b c=2"),
        ("a=1&$text=1&$text=2", "b", "a=1&b=1&b=2"),
        ("a=$util.urlEncode($text)&b=$text.replace(' ', '+')", "b c", "a=b+c&b=b+c"),
        (r#"{"a": "[$text]"}"#, "1, 2 and 3", r#"{"a": "[1, 2 and 3]"}"#),
        (r#"$text.replaceFirst('\{', '{"a":1,')"#, r#"{"b":{"a":2}}"#, r#"{"a":1,"b":{"a":2}}"#),
        ("a=$text.replace('%', '%25')", "1%", "a=1%25"),
        // A replacement separates several values.
        (r#"["$text.replace(',', '","')"]"#, "a,b", r#"["a","b"]"#),
        (r#"["$safe.replaceAll(', *', '", "')"]"#, "a\", b", r#"["a\"", "b"]"#),
        (r#"[{"S": "$text.replace(',', '"}, {"S": "')"}]"#, "a,b", r#"[{"S": "a"}, {"S": "b"}]"#),
        (r#"{"a": [$input.json('$.text').replace(',', '","')]}"#, "a,b", r#"{"a": ["a","b"]}"#),
        (r#"["$text.replace(',', '","').toLowerCase()"]"#, "A,B", r#"["a","b"]"#),
        (r#"{"a": "IN ['$text.replace(",", "','")']"}"#, "a,b", r#"{"a": "IN ['a','b']"}"#),
        (r#"{'a': '$text.replace("'", "''")'}"#, r"C:\it's", r"{'a': 'C:\it''s'}"),
        (r#"#set($m = {'"a"': """$text"""})$m.toString().replace('=', ':')"#, "b", r#"{"a":"b"}"#),
        (r#"level=info msg="$text""#, "50% Q&A", r#"level=info msg="50% Q&A""#),
        ("[$text, 7]", "Smith, John", "[Smith, John, 7]"),
        // The template's own text is neither JSON nor a form.
        ("$text", r#"{"a": "'"#, r#"{"a": "'"#),
        (r#"[$text] said "$safe""#, "a'&", r#"[a'&] said "a\'&""#),
        ("{$text}", "a b", "{a b}"),
        ("a + b = $text", "&", "a + b = &"),
        (r#"#set($s = "say ""$text""")$s"#, "\"", r#"say """"#),
    ] {
        assert_eq!(render_text(template, text).as_deref(), Ok(output), "{template}");
    }
}

#[test]
fn a_recipient_reads_the_text_that_the_template_has_compared() {
    for (template, text, output) in [
        (r#"["$text"]"#, r"\u0061dmin", r#"["\\u0061dmin"]"#),
        (r#"["$text.trim().toLowerCase()"]"#, r" \u0061DMIN", r#"["\\u0061dmin"]"#),
        (r#"["$text.split(',')[1].substring(1)"]"#, r"a,b\u0061", r#"["\\u0061"]"#),
        (r#"["$text.replace(' ', '')"]"#, r"\ u0061", r#"["\\u0061"]"#),
        (r#"["$util.urlDecode($text)"]"#, "%5Cu0061", r#"["\\u0061"]"#),
        (
            r#"#foreach($k in $util.parseJson($text).keySet())["$k"]#end"#,
            r#"{"\\n": 1}"#,
            r#"["\\n"]"#,
        ),
        (r#"#set($n = "$text@a")["$n.toLowerCase()"]"#, r"\u0061", r#"["\\u0061@a"]"#),
        (r#"#set($n = "$text/a")["$n.split('/')[0]"]"#, r"\u0061", r#"["\\u0061"]"#),
        (r#"#set($n = "$safe $text")["$n"]"#, r"\n", r#"["\\n \\n"]"#),
        ("role=$text&$text=1", "%61dmin", "role=%2561dmin&%2561dmin=1"),
    ] {
        assert_eq!(render_text(template, text).as_deref(), Ok(output), "{template}");
    }

    let render = |template, body| try_render_body(template, body, RenderLimits::default());
    assert_eq!(render(r#"["$input.body"]"#, r"\u0061").unwrap(), r#"["\\u0061"]"#);
    let body = r#"{"r\u006fle": ["\u0061\/", "b", "\\u0061\u0022"], "n": 1.0}"#;
    let json = r#"{"role":["a/","b","\\u0061\""],"n":1.0}"#;
    assert_eq!(render("$input.json('$')", body).unwrap(), json);
}

#[test]
fn a_value_that_cannot_be_repaired_fails() {
    for (template, text, fault) in [
        (r#"{"user": "ann", "n": $text}"#, r#"1, "user": "ben""#, RenderFault::NotJsonValue),
        (r#"{"a": [$text, "ann"]}"#, "1, 2", RenderFault::NotJsonValue),
        (r#"{"a": [$text]}"#, "1], [2", RenderFault::NotJsonValue),
        ("[$text, 7]", "1, 2", RenderFault::NotJsonValue),
        ("[$text, 7]", "NaN, 2", RenderFault::NotJsonValue),
        (r#"#set($l = [$text, 7]){"a": $l}"#, "1, 2", RenderFault::NotJsonValue),
        (r#"["$text.replace('"', '\"')"]"#, r#"\u0061""#, RenderFault::PartlyEscaped),
        (r#"["$text.replace(',', '","')"]"#, r#""a",b"#, RenderFault::PartlyEscaped),
        (r#"["$text.replace('"', '\"')"]"#, r#"C:\dir ""#, RenderFault::PartlyEscaped),
        (r#"["$text.replace('\', '\\')"]"#, r#"\ ""#, RenderFault::PartlyEscaped),
        (r#"["$safe.substring(0, 3)"]"#, "é", RenderFault::PartlyEscaped),
        ("a=$text.replace(' ', '%20')", "%61 b", RenderFault::PartlyEscaped),
        (r#"{"a": "b\\$text"}"#, r#"\", "c": ""#, RenderFault::NotJsonValue),
        (r#"{"user": "ann", "$text": 1}"#, "user", RenderFault::RepeatsName),
        (r#"{"user": "ann", $text: 1}"#, r#""\u0075ser""#, RenderFault::RepeatsName),
        ("{user: 'ann', '$text': 1}", "user", RenderFault::RepeatsName),
        ("{'user': 'ann', 'n': $text}", "1, user: 2", RenderFault::NotJsonValue),
        (r#"42["chat", $text, "ann"]"#, r#"1, "ben""#, RenderFault::NotJsonValue),
        (r#"{$input.json('$.text'): 1, "user": "ann"}"#, "user", RenderFault::RepeatsName),
        (r#"{"user": "ann", "$text.replace('=', '":"')"}"#, "user=ben", RenderFault::RepeatsName),
        (r#"{"$text": 1, "$text.trim()": 2}"#, "user", RenderFault::RepeatsName),
        (r#"$text.replaceFirst('\{', '{"a":1,')"#, r#"{"\u0061":2}"#, RenderFault::RepeatsName),
        (r#"{"a": "[$text, 7]"}"#, "1, 2", RenderFault::NotJsonValue),
        (r#"$text.replace('{', '{"a":1,')"#, r#"[{"a":2}]"#, RenderFault::RepeatsName),
        (r#"{"a": "[$text, 7]"}"#, "1, NaN", RenderFault::NotJsonValue),
        ("user=ann&$text", "%75ser=ben", RenderFault::RepeatsName),
        ("user=ann&$text", "user=ben", RenderFault::RepeatsName),
        ("user=ann&$text", "a=1&b=2", RenderFault::AddsParameters),
    ] {
        assert_eq!(render_text(template, text), Err(fault), "{template}");
    }
}

#[test]
fn a_value_that_replaces_a_part_of_a_clients_json_adds_no_members() {
    let render = |call: &str, body: &str| {
        let template = format!("#set($name = $input.path('$.name'))$input.body.{call}");
        try_render_body(&template, body, RenderLimits::default())
    };
    let body = r#"{"n":1,"to":"NAME","name":"\",\"n\":\"9"}"#;
    let output = r#"{"n":1,"to":"\",\"n\":\"9","name":"\",\"n\":\"9"}"#;
    assert_eq!(render("replace('NAME', $name)", body).unwrap(), output);
    assert_eq!(render("replaceAll('NAME', $name)", body).unwrap(), output);
    assert_eq!(render("replace('1', $name)", body), Err(RenderFault::NotJsonValue));

    let add = r#"replaceFirst('\{', "{""user"":""$name"",")"#;
    assert_eq!(render(add, r#"{"name":"it's"}"#).unwrap(), r#"{"user":"it's","name":"it's"}"#);
    assert_eq!(render(add, r#"{"name":"\"","user":"ben"}"#), Err(RenderFault::RepeatsName));

    let add = r#"$input.body.replaceFirst('\{', '{"user":"ann",')"#;
    for value in ["NaN".to_owned(), "[".repeat(70) + &"]".repeat(70)] {
        let body = format!(r#"{{"user":"ben","x":{value}}}"#);
        assert_eq!(try_render_body(add, &body, RenderLimits::default()), Err(RenderFault::NotJson));
    }
}

#[test]
fn an_error_names_the_reference_and_a_reply_is_no_form() {
    let render = |template: &str| {
        let source = Source {
            body: "a&b",
            headers: &HttpFields::default(),
            query: &HttpFields::default(),
            context: "{}",
            stage_variables: &BTreeMap::from([owned(("more", r#", "b": 2"#))]),
            overrides: None,
        };
        let mut budget = RenderLimits::default().budget;
        let template = Template::parse(template).unwrap();
        template.render_within(&source, Recipient::Client, &mut budget).map(|reply| reply.text)
    };
    assert_eq!(render("echo=$input.body").unwrap(), "echo=a&b");
    assert_eq!(render(r#"{"a": 1$stageVariables.more}"#).unwrap(), r#"{"a": 1, "b": 2}"#);
    let at = Position { line: 2, column: 6 };
    let error = RenderError { at, why: RenderFault::NotJsonValue };
    assert_eq!(render("{\n\"a\": $input.body}"), Err(error));
}

#[test]
fn a_response_template_knows_whether_an_override_is_escaped() {
    let mut source = Source {
        body: r"C:\new",
        headers: &HttpFields::default(),
        query: &HttpFields::default(),
        context: "{}",
        stage_variables: &BTreeMap::new(),
        overrides: None,
    };
    let render = |template: &str, source: &Source<'_>| {
        let template = format!("#set($o = $context.requestOverride){template}");
        Template::parse(&template).unwrap().render(source, RenderLimits::default()).unwrap()
    };
    let request = r#"#set($o.path.a = $input.body)#set($o.path.b = "in $input.body")
        #set($o.header.c = $util.escapeJavaScript($input.body))"#;
    let overrides = render(request, &source).overrides;
    source.overrides = Some(&overrides);
    let reply = render(r#"["$o.path.a", "$o.path.b", "$o.header.c"]"#, &source);
    assert_eq!(reply.text, r#"["C:\\new", "in C:\\new", "C:\\new"]"#);
}

#[test]
fn a_clients_text_is_not_taken_for_a_string_that_was_freed() {
    let template = r#"#foreach($i in [1..1000])#set($own = "$S${S}12345678901234567890")
        #set($large = $text.repeat(50))#end{"a": "$text.toLowerCase()"}"#;
    let output = render_text(template, &"\"".repeat(20)).unwrap();
    assert_eq!(object(&output), [owned(("a", &"\"".repeat(20)))]);
}

pub(super) fn render_text(template: &str, text: &str) -> Result<String, RenderFault> {
    let body = serde_json::json!({ "text": text }).to_string();
    try_render_body(&format!("{PRELUDE}{template}"), &body, RenderLimits::default())
}

/// Returns no members if the text is not JSON.
pub(super) fn object(text: &str) -> Members {
    let Ok(object) = json::parse(text) else { return Vec::new() };
    let text_of = |value: json::Value<'_>| match value.kind() {
        JsonType::String => value.as_string().unwrap().into_owned(),
        _ => value.raw().to_owned(),
    };
    object.members().map(|(name, value)| (name.decode().into_owned(), text_of(value))).collect()
}

/// Reads the object in a text that ends like `["chat", {…}]`.
fn after_prefix(text: &str) -> Members {
    let (_, rest) = text.split_once(r#"["chat", "#).unwrap();
    object(rest.strip_suffix(']').unwrap())
}

fn prefix_in_object(text: &str) -> Members {
    after_prefix(&object(text)[0].1)
}

fn prefix_in_base64(text: &str) -> Members {
    after_prefix(str::from_utf8(&STANDARD.decode(text).unwrap()).unwrap())
}

/// Reads an object whose strings have either kind of quotes, and may have control characters.
fn single_quoted(text: &str) -> Members {
    let mut json = String::new();
    let mut quote = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => match characters.next().unwrap() {
                '\'' => json.push('\''),
                escaped => json.extend(['\\', escaped]),
            },
            '"' | '\'' if quote.is_none() || quote == Some(character) => {
                quote = quote.xor(Some(character));
                json.push('"');
            }
            '"' | '\0'..' ' => json += &format!("\\u{:04x}", u32::from(character)),
            _ => json.push(character),
        }
    }
    object(&json)
}

pub(super) fn form(text: &str) -> Members {
    let parameters = text.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    parameters.map(|(name, value)| (decode(name).into(), decode(value).into())).collect()
}

fn base64(text: &str) -> Members {
    object(str::from_utf8(&STANDARD.decode(text).unwrap()).unwrap())
}

fn object_in_object(text: &str) -> Members {
    object_in_only_member(&object(text))
}

fn object_in_form(text: &str) -> Members {
    object_in_only_member(&form(text))
}

fn object_in_only_member(outer: &Members) -> Members {
    match &outer[..] {
        [(_, value)] => object(value),
        _ => Vec::new(),
    }
}
