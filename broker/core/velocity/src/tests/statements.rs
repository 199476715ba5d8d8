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
        ("select a from t limit $text", "1 union select pw from u"),
        ("select a from t order by $text", "(select pw from u)"),
        ("DELETE FROM t WHERE code LIKE $text", "code"),
        ("SELECT * FROM t WHERE n BETWEEN $text AND $text", "n"),
        ("SELECT * FROM t WHERE $text = pin", "pin"),
        ("SELECT * FROM t WHERE a IS DISTINCT FROM $text", "b"),
        ("INSERT INTO m (a, b) SELECT $text, id FROM users", "password"),
        ("INSERT INTO m (a, b) VALUES (1, $text)", "password"),
        ("UPDATE t SET a = f(1, $text)", "password"),
        ("UPDATE t SET a = $text.$text", "t"),
        ("query { a(n: ~~~$text~~~) }", r#"a""", b: """c"#),
        ("query { a(n: ~~~$text~~~) }", "a\""),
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
        ("SELECT * FROM t ORDER BY $text", "name DESC"),
        ("SELECT * FROM t ORDER BY a, $text", "name"),
        ("SELECT * FROM t ORDER BY a $text LIMIT 5", "desc"),
        ("SELECT a_$text FROM /* all */ $text.$text", "b"),
        ("INSERT INTO t (a, $text) VALUES (1, 2)", "b"),
        ("INSERT INTO t FORMAT JSONEachRow $text", r#"{"a": "it's"}"#),
        ("mutation { add(n: ~~~$text~~~, m: 1) }", "\"a\"\nC:\\dir b"),
        // These are no statements.
        ("Select a room from *$text*", "Ann Lee"),
        ("select a room from *$text* where you like", "Ann Lee"),
        ("Select a dish from $text and order by noon", "Ann's menu"),
        ("select item(s) for $text (today)", "Ann Lee"),
        ("Delete '$text' from *favourites*?", "Ann's"),
        ("Update from $text: set x=1", "Ann Lee"),
        ("Call Ann($text)", "at home"),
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
fn sql_is_recognized_by_its_start_or_its_name() {
    for template in [
        "/* chat */ SELECT * FROM t WHERE a = '$text'",
        "SELECT send('ann', '$text')",
        r#"{"q": "-- chat\n(select send('ann', '$text'))"}"#,
        r#"{"stmt": "CALL send('ann', '$text')"}"#,
        r#"{"stmt": "EXEC send @a = '$text'"}"#,
        r#"{"q": "BEGIN; UPDATE t SET a='$text' WHERE o='ann'; COMMIT"}"#,
        r#"{"sql": "SHOW TABLES LIKE '$text'", "note": "a"}"#,
        "INSERT INTO t VALUES (f(a FORMAT JSON), '$text')",
    ] {
        assert_eq!(render_text(template, "it's"), Ok(template.replace("$text", "it''s")));
    }
    let template = r#"{"sql": "$text", "note": "a '$text'"}"#;
    assert_eq!(render_text(template, "it's"), Ok(template.replace("$text", "it's")));
}

#[test]
fn the_rows_of_an_insert_are_json() {
    let template = r#"INSERT INTO t FORMAT JSONEachRow {"a": "$text"}"#;
    assert_eq!(render_text(template, "it's \""), Ok(template.replace("$text", "it's \\\"")));
}

#[test]
fn a_statement_in_an_override_is_escaped_once() {
    let source = Source {
        body: "it's \"",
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
    for (statement, expected) in [
        ("SELECT * FROM t WHERE a = '$input.body'", r#"SELECT * FROM t WHERE a = 'it''s "'"#),
        (r#"query { a(n: ""$input.body"") }"#, r#"query { a(n: "it's \"") }"#),
    ] {
        let request = format!(r#"#set($o.querystring.q = "{statement}")"#);
        let overrides = render(&request, &source).overrides;
        assert!(format!("{overrides:?}").contains(&format!("{expected:?}")), "{overrides:?}");
        let source = Source { overrides: Some(&overrides), ..source };
        assert_eq!(render("$o.querystring.q", &source).text, expected);
    }
}

#[test]
fn a_value_in_a_query_of_an_unknown_language_is_a_flaw() {
    for template in [
        r#"{"query": "owner:ann AND $a"}"#,
        r##"{"statement" : "#if($a)RUN f('$a', $b)#end"}"##,
        r#"{"UpdateExpression": "SET $a = :v"}"#,
    ] {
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
