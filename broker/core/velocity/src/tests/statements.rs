//! Tests that a client's text cannot change the SQL or the GraphQL of a template.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::structure::{PIECES, form, object, render_text};
use super::*;

/// Parts of a client's text that mean something in a statement.
const STATEMENT_PIECES: &[&str] =
    &["(", ")", "--", "#", "id", " OR ", "' OR 'a'='a", "1, admin: true", "1) b: add(n: 2"];

/// Templates whose only member or parameter is a statement that ends with the client's string.
#[rustfmt::skip]
const SQL_TEMPLATES: &[&str] = &[
    r#"{"Statement": "SELECT * FROM \"t\" WHERE a = '$text'"}"#,
    r#"{"sql": "\ndelete from t -- it's gone\nwhere a = '$safe'"}"#,
    r#"{"sql": "UPDATE t SET a = '$util.escapeJavaScript($text.replace("'", "''"))'"}"#,
    r#"#set($q = "UPDATE t SET a = '$text'"){"sql": "$util.escapeJavaScript($q)"}"#,
    "q=SELECT+b+FROM+t+WHERE+a+=+'$util.urlEncode($text)'",
];

fn text() -> impl Strategy<Value = String> {
    let piece = prop::sample::select([PIECES, STATEMENT_PIECES].concat());
    prop::collection::vec(piece, 1..5).prop_map(|pieces| pieces.concat())
}

/// Renders a statement inside a JSON string, and returns it as the backend reads it.
fn render_statement(statement: &str, text: &str) -> Result<String, RenderFault> {
    let template = format!(r#"{{"query": "{}"}}"#, statement.replace('~', "\\\""));
    render_text(&template, text).map(|output| object(&output).remove(0).1)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::with_cases(1000)
    })]

    #[test]
    fn no_clients_text_ends_a_string_of_sql(text in text()) {
        for template in SQL_TEMPLATES {
            let Ok(output) = render_text(template, &text) else {
                prop_assert!(text.contains("\\'") || text.ends_with('\\'), "{} has failed", template);
                continue;
            };
            let members = if output.starts_with('{') { object(&output) } else { form(&output) };
            let (_, string) = members[0].1.split_once("a = ").unwrap();
            prop_assert_eq!(string, format!("'{}'", text.replace('\'', "''")), "{}", template);
            // MySQL must see no escaped quote.
            prop_assert!(!string.replace("\\\\", "").contains("\\'"), "{}", output);
        }
    }

    #[test]
    fn no_clients_text_adds_a_condition_or_an_argument(text in text()) {
        for (statement, quote) in
            [("DELETE FROM t WHERE a = $text", '\''), ("mutation { add(n: $text) }", '"')]
        {
            let is_bare = !text.contains([quote, '(', '[', '{']);
            if is_bare && render_statement(statement, &text).is_ok() {
                prop_assert!(!text.trim().contains([' ', ',', ':', ')', '#', '=']), "{}", statement);
            }
        }
    }
}

#[test]
fn a_value_that_would_change_a_statement_fails() {
    for (statement, text) in [
        ("mutation { add(n: $text) }", "1, admin: true"),
        ("mutation Add { add(n: $text, by: ~ann~) }", "1) b: add(n: 2"),
        ("{ me { posts(first: $text) { id } } }", "1) { id } secrets(first: 1"),
        ("query { a(n: [$text, 7]) }", "1 2"),
        ("query { a(n: [$text]) }", "1], m: [2"),
        ("query { a(n: $text) }", "[1 #]"),
        ("query { a(n: $text) }", r#"["""a"]"#),
        ("query { a(n: ~~~$text~~~) }", "a\\"),
        ("SELECT * FROM t WHERE id = $text", "1 OR 1=1"),
        ("SELECT * FROM t WHERE id = $text", "id"),
        ("SELECT * FROM t WHERE id = $text", "\"id\""),
        ("SELECT * FROM t WHERE id = $text", "'a' OR 'b'"),
        ("SELECT * FROM t WHERE id IN ($text)", "1) OR (1"),
        ("SELECT * FROM t WHERE id IN ($text)", "1, id"),
        ("SELECT * FROM ~$text~", "a\" --"),
        ("SELECT * FROM t /* $text */", "*/ --"),
        ("UPDATE t SET n = n -$text WHERE id = 1", "-1"),
        ("Select a from t where b = '$text' and c = ''", "\\"),
    ] {
        let result = render_statement(statement, text);
        assert_eq!(result, Err(RenderFault::ChangesStatement), "{statement} with {text}");
    }
}

#[test]
fn a_value_that_leaves_a_statement_as_it_is_keeps_its_bytes() {
    for (statement, text) in [
        ("mutation { add(n: $text) }", "-1.5e3"),
        ("mutation { add(n: $text) }", r#""a \" ) b""#),
        ("mutation { add(n: $text) }", r#"{kind: NEW, tags: ["it's"]}"#),
        ("mutation { add(n: ~$text~) }", "it's late"),
        ("query { me { $text } }", "id, posts(first: 2) { id }"),
        ("SELECT * FROM t WHERE a = '$text'", r#"say "a" -- \_ (b)"#),
        ("SELECT * FROM t WHERE a IN [$text]", "1, 'it''s', NULL"),
        ("SELECT * FROM t ORDER BY $text", "t.name"),
        ("INSERT INTO t VALUE $text", "{'a': [1, true]}"),
        ("UPDATE t SET a = 1, $text = 2", "b"),
        // These are no statements.
        ("$text", "SELECT 'it' FROM t"),
        ("Select a seat from '$text'", "Ann's row"),
        ("UPDATE from Ann: $text", "it's late"),
        ("Delete '$text' from your list?", "it's late"),
        ("query failed: $text", "it's {late}"),
    ] {
        let expected = statement.replace('~', "\"").replace("$text", text);
        assert_eq!(render_statement(statement, text), Ok(expected));
    }
}

#[test]
fn a_string_of_sql_is_escaped_for_its_place() {
    for (statement, text, expected) in [
        ("INSERT INTO t VALUE {'a': '$text'}", "it's \"", "INSERT INTO t VALUE {'a': 'it''s \"'}"),
        ("UPDATE t SET a = '{~it''s~: ~$text~}'", "'\"", r#"UPDATE t SET a = '{"it''s": "''\""}'"#),
        ("UPDATE t SET a = '$util.escapeJavaScript($safe)'", "it's", "UPDATE t SET a = 'it''s'"),
    ] {
        assert_eq!(render_statement(statement, text).as_deref(), Ok(expected));
    }
}

#[test]
fn a_value_in_a_query_of_an_unknown_language_is_a_flaw() {
    for template in
        [r#"{"query": "owner:ann AND $a"}"#, r##"{"sql" : "#if($a)CALL f('$a', $b)#end"}"##]
    {
        assert_eq!(flaws(template), [FlawKind::UnknownQuery], "{template}");
    }
    for template in [
        r#"{"query": "$input.path("$.q")", "text": "Hello, $a"}"#,
        r#"{"query": "index:$stageVariables.index", "a": "$a"}"#,
        r#"{"Statement": "UPDATE \"$a\" SET b = '$b'"}"#,
        r#"{"query": "mutation { add(n: $n) }"}"#,
        r#"["query", "a $b"]"#,
    ] {
        assert_eq!(flaws(template), [], "{template}");
    }
}
