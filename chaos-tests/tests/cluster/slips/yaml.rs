//! Every kind of YAML file may have empty documents, and its errors say what to write.

use std::process::Command;

use posthorn_chaos::process::binary;
use tempfile::TempDir;

const API: &str = "apis: { chat: { stages: { prod: { clients: [plain] } } } }\n";
const API_WITH_MODEL: &str =
    "apis: { chat: { models: { M: { schema_file: file.yaml } }, stages: { prod: {} } } }\n";
const TEMPLATE: &str =
    "Resources: { A: { Type: AWS::ApiGatewayV2::Api, Properties: { ProtocolType: WEBSOCKET } } }\n";
const CHECK: [&str; 2] = ["check", "file.yaml"];
/// The commands that read `file.yaml`, each with a valid content.
const READERS: [([&str; 2], &str); 3] = [
    (CHECK, API),
    (["check", "with-model.yaml"], "type: object\n"),
    (["import", "file.yaml"], TEMPLATE),
];

#[test]
fn empty_documents_are_ignored() {
    for (command, valid) in READERS {
        let expected = run(command, valid);
        assert_eq!(expected.0, 0, "{expected:?}");
        for text in [format!("---\n{valid}---\n"), format!("---\n# a\n---\n{valid}...\n---\n# b")] {
            assert_eq!(run(command, &text), expected, "{text}");
        }
    }
}

#[test]
fn syntax_errors_say_what_to_write() {
    let deep = format!("a: {}{}", "[".repeat(100), "]".repeat(100));
    for (text, expected) in [
        ("a: 1\n---\nb: 2\n", "merge it into the first"),
        ("a:\n\tb: 1\n", "indent with spaces"),
        ("a: *.example.com\n", "put a value that begins with * in quotes"),
        ("a: b: c\n", "put a value with a colon in quotes"),
        ("a:\u{a0}b\nc: d\n", "no-break spaces"),
        ("a: \"\\d\"\n", "use single quotes"),
        ("a: [b\n", "close each bracket"),
        ("a: {{ name }}\n", "placeholder"),
        ("a: !!int b\n", "does not fit its tag"),
        ("a: &a [*a]\n", "within its own anchor"),
        (&deep, "nested too deeply"),
    ] {
        for (command, _) in READERS {
            assert_rejects(command, text, expected);
        }
    }
    assert_rejects(CHECK, "a: !str 7\n", "unknown tag `!str`");
    assert_rejects(CHECK, &format!("{API}---\n---\n{API}"), "file.yaml:4:1: a second");
}

#[test]
fn a_value_of_the_wrong_type_is_told_the_right_one() {
    for (setting, expected) in [
        ("stages: { prod: }", "prod: has no value: indent its keys below it, or write {}"),
        ("stages: { prod: 7 }", "expected a section of keys and values"),
        ("stages: { prod: { clients: plain } }", "expected a list, such as [a, b]"),
        ("stages: { prod: { clients: [true] } }", "`plain`"),
        ("stages: { prod: { clients: [[plain]] } }", "list, expected a single word"),
        ("history_bytes_max: 1Mi", "\"1Mi\", expected an integer without a unit"),
        ("history_bytes_max: -1", "file.yaml:5:24: "),
    ] {
        assert_rejects(CHECK, &format!("---\n---\napis:\n  chat:\n    {setting}\n---\n"), expected);
    }
}

pub fn assert_no_rust(error: &str) {
    let names = "struct enum tuple nonzero u8 u16 u32 u64 usize i32 i64 f32 f64 Option Options deserialize from_str_multiple";
    let mut words = error.split([' ', ',', ';', '<', '\n']);
    assert!(!words.any(|word| names.split(' ').any(|name| name == word)), "{error}");
}

fn assert_rejects(command: [&str; 2], text: &str, expected: &str) {
    let (code, printed) = run(command, text);
    assert!(code == 2 && printed.contains(expected), "{command:?}: {text}: {printed}");
    assert_no_rust(&printed);
}

/// Returns the exit code and all output.
fn run(command: [&str; 2], text: &str) -> (i32, String) {
    let folder = TempDir::new().unwrap();
    std::fs::write(folder.path().join("file.yaml"), text).unwrap();
    std::fs::write(folder.path().join("with-model.yaml"), API_WITH_MODEL).unwrap();
    let output = Command::new(binary()).args(command).current_dir(&folder).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), printed)
}
