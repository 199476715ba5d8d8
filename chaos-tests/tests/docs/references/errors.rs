//! The page `docs/errors.md` agrees with the code.
//!
//! Each test compares one table of the page with what the code can send. If the product's type is
//! private, the test reads the literals from the source file.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;

use hyper::StatusCode;
use posthorn_config::node::drain::DrainSettings;
use posthorn_proto::FILE_DESCRIPTOR_SET;
use posthorn_types::close::{CloseCause, CloseFrame};
use prost::Message as _;
use prost_types::FileDescriptorSet;

use crate::pages::Page;
use crate::root;

/// The causes whose Close frame is always the same.
const FIXED_CAUSES: [CloseCause; 19] = [
    CloseCause::ByClient(None),
    CloseCause::Idle,
    CloseCause::Lifetime,
    CloseCause::Unresponsive,
    CloseCause::TooSlow,
    CloseCause::Lost,
    CloseCause::ProtocolError,
    CloseCause::NotUtf8,
    CloseCause::MessageTooBig,
    CloseCause::TooManyFragments,
    CloseCause::Unfinished,
    CloseCause::TooManyControlFrames,
    CloseCause::BinaryRefused,
    CloseCause::Throttled,
    CloseCause::Expired,
    CloseCause::Unacknowledged,
    CloseCause::CutOff,
    CloseCause::Fenced,
    CloseCause::Moved,
];
/// The causes that carry their own Close frame.
const CAUSES_WITH_FRAME: [&str; 4] = ["ByBackend", "InvalidFrame", "Drained", "Shed"];

/// The file that builds the error responses of `@connections`, `@groups` and `@users`.
const HTTP_ERRORS: &str = "broker/api/src/services/management/response.rs";

#[test]
fn the_list_of_close_causes_is_complete() {
    let source = source("broker/core/types/src/close.rs");
    let lines = item(&source, "pub enum CloseCause").lines().skip(1).map(str::trim);
    let variants: BTreeSet<_> = lines.map(first_word).filter(|name| !name.is_empty()).collect();

    let fixed = FIXED_CAUSES.map(|cause| format!("{cause:?}"));
    let listed = fixed.iter().map(|name| first_word(name)).chain(CAUSES_WITH_FRAME).collect();
    assert_eq!(variants, listed, "add the new cause to this test");
}

#[test]
fn the_close_codes_and_reasons_are_those_of_the_code() {
    let mut frames: Vec<_> = FIXED_CAUSES.iter().map(CloseCause::frame).collect();
    frames.push(CloseFrame::missed_messages());
    frames.push(CloseFrame::too_many_connections().into());
    frames.push(DrainSettings::default().close_frame().into());
    let mut in_code: BTreeSet<_> =
        frames.iter().map(|frame| (frame.code, frame.reason.to_string())).collect();
    for source in sources_below(&root().join("broker")) {
        in_code.extend(source.split("CloseFrame {").skip(1).filter_map(literal_frame));
    }

    let mut on_page = BTreeSet::new();
    for row in table("## Close codes") {
        // A row without a quoted reason is about a frame that the application has chosen.
        for reason in code_spans(&row[1]) {
            on_page.insert((row[0].parse().unwrap(), reason.to_owned()));
        }
    }
    assert_same(&on_page, &in_code);
}

#[test]
fn the_close_codes_of_hubs_are_those_of_the_code() {
    let frames = source("broker/core/session/src/encodings/web_pubsub/upstream/mod.rs");
    let requests = source("broker/engine/src/web_pubsub/requests.rs");
    let mut in_code = numbers(item(&frames, "fn close_code("));
    in_code.extend(numbers(&requests).range(1001..=1014));

    let rows = table("### Close codes of hubs");
    assert_same(&rows.iter().flat_map(|row| numbers(&row[0])).collect(), &in_code);
}

/// Nodes choose statuses in many places, so this finds only statuses that the page lacks.
#[test]
fn the_statuses_of_rejected_handshakes_are_listed() {
    let request = source("broker/edge/src/request.rs");
    let call = source("broker/core/api-gateway/src/call.rs");
    let mut in_code = numbers(item(&request, "fn status("));
    in_code.extend(numbers(item(&call, "fn row(")));
    in_code.extend(numbers(&source("broker/authorization/src/refusal.rs")));

    let rows = table("## Rejected handshakes");
    let on_page: BTreeSet<_> = rows.iter().flat_map(|row| numbers(&row[0])).collect();
    for status in in_code.range(400..600) {
        assert!(on_page.contains(status), "docs/errors.md lacks the status {status}");
    }
}

#[test]
fn the_error_frames_are_those_of_the_code() {
    let source = source("broker/core/api-gateway/src/route/error_frame.rs");
    let in_code = string_literals(item(&source, "fn message(")).map(|(_, text)| text).collect();

    let rows = table("## Error frames");
    assert_same(&rows.iter().flat_map(|row| code_spans(&row[0])).collect(), &in_code);
}

#[test]
fn the_exceptions_and_their_statuses_are_those_of_the_code() {
    let mut in_code = BTreeSet::new();
    let responses = source(HTTP_ERRORS);
    for (before, text) in string_literals(&responses) {
        if text.ends_with("Exception") {
            in_code.insert((last_http_status(before), text));
        }
    }
    // All errors of signatures have the status of one branch.
    let (before, _) = responses.split_once("error.exception()").unwrap();
    let signatures = source("broker/core/auth/src/sigv4/error.rs");
    for (_, text) in string_literals(item(&signatures, "fn exception(")) {
        in_code.insert((last_http_status(before), text));
    }

    let rows = table("## HTTP errors of `@connections`");
    let mut on_page = BTreeSet::new();
    for row in &rows {
        on_page.extend(code_spans(&row[1]).map(|name| (row[0].parse().unwrap(), name)));
    }
    assert_same(&on_page, &in_code);
}

#[test]
fn the_reasons_of_calls_and_their_statuses_are_those_of_the_code() {
    let json_statuses = json_statuses();
    let mut in_code = BTreeSet::new();
    for (reason, code) in reasons_with_codes() {
        let (name, status) = &json_statuses[&code];
        in_code.insert((reason, name.to_uppercase(), *status));
    }

    let mut on_page = BTreeSet::new();
    for heading in [
        "### Reasons of posts, publishes and other calls",
        "### Reasons of histories and cells",
        "### Reasons of deployments and administration",
    ] {
        for row in table(heading) {
            let [reason, code] = [&row[0], &row[1]].map(|cell| cell.trim_matches('`').to_owned());
            on_page.insert((reason, code, row[2].parse().unwrap()));
        }
    }
    assert_same(&on_page, &in_code);
}

#[test]
fn the_failure_reasons_are_those_of_the_proto_files() {
    let set = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
    let mut enums = set.file.iter().flat_map(|file| &file.enum_type);
    let reasons = enums.find(|one| one.name() == "FailureReason").unwrap();
    let mut in_code = BTreeSet::new();
    for value in &reasons.value {
        // These are the names in the table that `posthorn failures` prints.
        let name = match value.name().trim_start_matches("FAILURE_REASON_") {
            "UNSPECIFIED" => continue,
            "ERROR_STATUS" => "status N".to_owned(),
            "REJECTED" => "rejected with N".to_owned(),
            name => name.to_lowercase().replace('_', " "),
        };
        in_code.insert(name);
    }

    let rows = table("## Reasons in `posthorn failures`");
    let on_page = rows.iter().flat_map(|row| code_spans(&row[0])).map(str::to_owned).collect();
    assert_same(&on_page, &in_code);
}

#[test]
fn failed_calls_have_the_result_reason_and_status_of_the_code() {
    let source = source("broker/core/api-gateway/src/call.rs");
    let in_code = item(&source, "fn row(").to_lowercase();
    for row in table("## Failed calls") {
        let result = row[1].replace("Answered", "Responded").replace(' ', "");
        for reason in code_spans(&row[2]) {
            for status in numbers(&row[3]) {
                let tuple = format!("({result}, Reason::{}, {status})", reason.replace(' ', ""));
                assert!(in_code.contains(&tuple.to_lowercase()), "call.rs lacks {tuple}");
            }
        }
    }
}

/// Returns each reason of the backend API, with the name of its gRPC code in Rust.
fn reasons_with_codes() -> BTreeSet<(String, String)> {
    let is_reason = |text: &str| {
        text.len() > 3 && text.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
    };
    let sources = sources_below(&root().join("broker/api/src"));
    let makes_errors =
        |source: &&String| source.contains("ApiError {") || source.contains("ApiError::new(");
    let with_errors = sources.iter().filter(makes_errors);
    let mut reasons = BTreeSet::new();
    for function in with_errors.flat_map(|source| source.split("fn ")) {
        for (before, reason) in string_literals(function).filter(|(_, text)| is_reason(text)) {
            // The code precedes its reason, unless the function has one code for all its reasons.
            let code = match before.rsplit_once("Code::").or(function.split_once("Code::")) {
                Some((_, after)) => first_word(after),
                None if function.starts_with("unavailable_reason(") => "Unavailable",
                None => panic!("cannot find the gRPC code of {reason}"),
            };
            reasons.insert((reason.to_owned(), code.to_owned()));
        }
    }
    reasons
}

/// Maps the name of each gRPC code in Rust to its name and HTTP status in a JSON call.
fn json_statuses() -> BTreeMap<String, (String, u16)> {
    let source = source("broker/api/src/services/connect.rs");
    let mut statuses = BTreeMap::new();
    for line in item(&source, "fn to_connect_code(").lines() {
        let Some((before, name)) = string_literals(line).next() else { continue };
        let (_, code) = before.rsplit_once("Code::").unwrap();
        let status = numbers(line).pop_first().unwrap();
        statuses.insert(first_word(code).to_owned(), (name.to_owned(), status));
    }
    statuses
}

/// Parses the fields of a `CloseFrame`. Returns `None` unless both are literals.
fn literal_frame(fields: &str) -> Option<(u16, String)> {
    let (code, rest) = fields.trim_start().strip_prefix("code: ")?.split_once(',')?;
    let (reason, _) = rest.trim_start().strip_prefix("reason: \"")?.split_once('"')?;
    Some((code.parse().ok()?, reason.to_owned()))
}

/// Returns the number of the last `StatusCode` constant in a piece of source code.
fn last_http_status(source: &str) -> u16 {
    let (_, after) = source.rsplit_once("StatusCode::").unwrap();
    let phrase = first_word(after).replace('_', " ");
    let has_phrase = |status: &u16| {
        let canonical = StatusCode::from_u16(*status).unwrap().canonical_reason();
        canonical.is_some_and(|canonical| canonical.eq_ignore_ascii_case(&phrase))
    };
    (400..600).find(has_phrase).unwrap_or_else(|| panic!("no status is called {phrase}"))
}

#[track_caller]
fn assert_same<T: Ord + Debug>(on_page: &BTreeSet<T>, in_code: &BTreeSet<T>) {
    let only_on_page: Vec<_> = on_page.difference(in_code).collect();
    let only_in_code: Vec<_> = in_code.difference(on_page).collect();
    assert!(
        on_page == in_code,
        "only in docs/errors.md: {only_on_page:?}\nonly in the code: {only_in_code:?}"
    );
}

/// Returns the cells of the first table after a heading of the page, without the table's head.
fn table(heading: &str) -> Vec<Vec<String>> {
    let page = Page::read("docs/errors.md");
    let section = page.prose.iter().skip_while(|line| *line != heading);
    let lines = section.skip_while(|line| !line.starts_with('|')).skip(2);
    let mut rows = Vec::new();
    for line in lines.take_while(|line| line.starts_with('|')) {
        rows.push(line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect());
    }
    assert!(!rows.is_empty(), "docs/errors.md has no table under {heading}");
    rows
}

fn code_spans(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Reads a source file without its comments and its tests.
fn source(path: impl AsRef<Path>) -> String {
    let text = std::fs::read_to_string(root().join(path)).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines: Vec<_> = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    lines.join("\n")
}

/// Reads all source files in and below a folder, except for those of tests.
fn sources_below(folder: &Path) -> Vec<String> {
    let mut sources = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap();
        if name == "tests" || name == "target" {
            continue;
        }
        if path.is_dir() {
            sources.extend(sources_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push(source(&path));
        }
    }
    sources
}

/// Returns the function or type that begins with `start`, up to the brace that closes it.
fn item<'a>(source: &'a str, start: &str) -> &'a str {
    let position = source.find(start).unwrap_or_else(|| panic!("the source has no `{start}`"));
    let line = source[..position].rsplit('\n').next().unwrap();
    let indent = &line[..line.len() - line.trim_start().len()];
    source[position..].split(&format!("\n{indent}}}")).next().unwrap()
}

/// Returns each string literal of one line, together with all the source code before it.
fn string_literals(source: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut literals = Vec::new();
    let mut line_start = 0;
    for line in source.split_inclusive('\n') {
        let quotes: Vec<_> = line.match_indices('"').map(|(index, _)| line_start + index).collect();
        for [open, close] in quotes.as_chunks().0 {
            literals.push((&source[..*open], &source[open + 1..*close]));
        }
        line_start += line.len();
    }
    literals.into_iter()
}

fn numbers(text: &str) -> BTreeSet<u16> {
    let words = text.split(|letter: char| !letter.is_alphanumeric());
    words.filter_map(|word| word.parse().ok()).collect()
}

fn first_word(text: &str) -> &str {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap()
}
