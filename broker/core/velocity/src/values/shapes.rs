//! Recognizes the language of a text by its *outline*: the template's own text, with `0` for each
//! [insertion](super::output). So a client cannot choose the language.

use posthorn_types::json;

use crate::values::statements::is_in_sql_name;

/// The first word of each kind of SQL statement, and a word that must follow it.
const SQL_KEYWORDS: [(&str, &str); 9] = [
    ("SELECT", "FROM"),
    ("INSERT", "INTO"),
    ("UPDATE", "SET"),
    ("DELETE", "FROM"),
    ("MERGE", "INTO"),
    ("REPLACE", "INTO"),
    ("UPSERT", "INTO"),
    ("WITH", "SELECT"),
    ("EXISTS", "SELECT"),
];

/// The first words of statements that call a procedure or a function.
const SQL_CALLS: [&str; 3] = ["CALL", "EXEC", "SELECT"];
/// The statements that may come before the one that is recognized.
const SQL_OPENINGS: [&str; 3] = ["BEGIN;", "BEGIN TRANSACTION;", "START TRANSACTION;"];
/// Texts that prose does not have, in lower case.
const SQL_SIGNS: [&str; 6] =
    ["select * from ", "(*)", " values (", " values(", " value {", " format json"];
/// Texts that prose does not have after `where`.
const SQL_COMPARISONS: [&str; 9] =
    ["=", " < ", " > ", "<0", ">0", " like '", " like 0", " in (", " between 0 and "];

/// Whether a text begins and ends like a JSON object or array.
pub(super) fn is_bracketed(text: &str) -> bool {
    matches!(text.trim_ascii().as_bytes(), [b'{', .., b'}'] | [b'[', .., b']'])
}

/// Whether an outline is an object with members, or an array with strings. A value may be missing.
/// An object need not be valid, because its recipient may accept a trailing comma.
pub(super) fn is_json_collection(outline: &str) -> bool {
    let is_object = outline.trim_start_matches(['[', ' ', '\t', '\r', '\n']).starts_with('{');
    let mut before_colons = outline.rsplit(':').skip(1);
    let has_name = before_colons.any(|before| before.trim_ascii_end().ends_with(['"', '0']));
    outline.contains('"') && ((is_object && has_name) || is_array(outline))
}

/// Whether an outline adds members to an object that an insertion has opened, as in `0, "a": 1}`.
pub(super) fn continues_object(outline: &str) -> bool {
    let Some(rest) = outline.strip_prefix('0') else { return false };
    let members = rest.trim_start_matches([',', ' ', '\t', '\r', '\n']);
    members.starts_with('"')
        && members.ends_with('}')
        && is_json_collection(&format!("{{{members}"))
}

pub(super) fn is_array(outline: &str) -> bool {
    outline.starts_with('[') && json::parse(&fill_gaps(outline)).is_ok()
}

/// Puts `0` in the place of each missing value of an outline.
fn fill_gaps(outline: &str) -> String {
    let mut filled = String::with_capacity(outline.len());
    let mut expects_value = false;
    for character in outline.chars() {
        if expects_value && matches!(character, ',' | ']' | '}') {
            filled.push('0');
        }
        if !character.is_ascii_whitespace() {
            expects_value = matches!(character, '[' | ',' | ':');
        }
        filled.push(character);
    }
    filled
}

/// Whether an outline begins with a parameter's name and `=`. A client may leave that name empty.
/// In a line like `level=info msg=0`, spaces separate the names, so it is no form.
pub(super) fn is_form(outline: &str) -> bool {
    let is_in_name = |byte: u8| byte.is_ascii_alphanumeric() || b"&%._-[]".contains(&byte);
    let Some((name, rest)) = outline.split_once('=') else { return false };
    let begins_with_name = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_alphabetic())
            && word.split_once('=').is_some_and(|(name, _)| name.bytes().all(is_in_name))
    };
    let has_spaced_names =
        !is_bracketed(rest) && rest.split([' ', '\t', '\n']).skip(1).any(begins_with_name);
    name.bytes().all(is_in_name) && (rest.contains('&') || !(name.is_empty() || has_spaced_names))
}

/// Whether an outline is SQL or PartiQL. Keywords that are not in upper case may be prose, as in
/// `Select a seat from 0`, so they need a further sign.
pub(crate) fn is_sql(outline: &str) -> bool {
    let statement = skip_sql_openings(outline);
    let words = statement.split([' ', '\t', '\r', '\n', '(']).filter(|word| !word.is_empty());
    let first = words.clone().next().unwrap_or_default();
    let is_sql_with = |&(verb, clause): &(&str, &str)| {
        first.eq_ignore_ascii_case(verb)
            && words.clone().any(|word| word.eq_ignore_ascii_case(clause))
            && ((first == verb && words.clone().any(|word| word == clause))
                || has_sign_of_sql(statement, first))
    };
    SQL_KEYWORDS.iter().any(is_sql_with) || is_sql_call(statement, first)
}

/// Returns a text without the comments, brackets and `BEGIN;` at its start.
fn skip_sql_openings(mut text: &str) -> &str {
    loop {
        text = text.trim_start_matches([' ', '\t', '\r', '\n', '(']);
        let after_comment =
            |start: &str, end: &str| Some(text.strip_prefix(start)?.split_once(end)?.1);
        let after_opening = |opening: &&str| {
            let (start, rest) = text.split_at_checked(opening.len())?;
            start.eq_ignore_ascii_case(opening).then_some(rest)
        };
        let rest = after_comment("/*", "*/")
            .or_else(|| after_comment("--", "\n"))
            .or_else(|| SQL_OPENINGS.iter().find_map(after_opening));
        let Some(rest) = rest else { return text };
        text = rest;
    }
}

/// Whether a text has more of SQL than two keywords. Weak signs do not count if its first word is
/// written like that of a sentence.
fn has_sign_of_sql(statement: &str, first: &str) -> bool {
    let mut text = String::with_capacity(statement.len());
    text.extend(statement.split_ascii_whitespace().flat_map(|word| [word, " "]));
    text.make_ascii_lowercase();

    let after = |keyword| text.split_once(keyword).map_or("", |(_, rest)| rest);
    let has_weak_sign = text.contains(" = ")
        || text.contains(" order by ")
        || after(" limit ").starts_with(|next: char| next.is_ascii_digit());
    SQL_SIGNS.iter().any(|sign| text.contains(sign))
        || SQL_COMPARISONS.iter().any(|sign| after(" where ").contains(sign))
        || (text.split(' ').nth(2) == Some("set") && text.contains('='))
        || (has_weak_sign && !is_sentence_case(first))
}

/// Whether a text begins like `CALL name(`, or is like `EXEC name 'a'`.
fn is_sql_call(statement: &str, first: &str) -> bool {
    if is_sentence_case(first) || !SQL_CALLS.iter().any(|verb| first.eq_ignore_ascii_case(verb)) {
        return false;
    }
    let rest = statement[first.len()..].trim_ascii_start();
    let after_name = rest.trim_start_matches(is_in_sql_name);
    let is_upper_case = SQL_CALLS.contains(&first);
    let has_arguments = after_name.starts_with('(')
        && !after_name.starts_with("(s)")
        && (is_upper_case || after_name.trim_end_matches(';').ends_with(')'));
    (after_name.len() < rest.len() && has_arguments)
        || (first == "EXEC" && after_name.contains(['\'', '@']))
}

fn is_sentence_case(word: &str) -> bool {
    matches!(word.as_bytes(), [b'A'..=b'Z', b'a'..=b'z', ..])
}

/// Whether an encoded text can be SQL. An escape such as `\n` may be joined to its first word.
pub(super) fn may_begin_sql(own: &str) -> bool {
    if own.contains("/*") || own.contains("--") {
        return true;
    }
    let mut words = own.as_bytes().split(|byte| !byte.is_ascii_alphabetic());
    let Some(word) = words.find(|word| word.len() > 1) else { return false };
    let verbs = SQL_KEYWORDS.iter().map(|(verb, _)| *verb);
    verbs.chain(SQL_CALLS).chain(["BEGIN", "START"]).any(|verb| {
        [word, &word[1..]].iter().any(|word| word.eq_ignore_ascii_case(verb.as_bytes()))
    })
}

/// Whether an outline is a GraphQL operation. Without a keyword, it needs an argument.
pub(crate) fn is_graphql(outline: &str) -> bool {
    let Some((head, body)) = outline.split_once('{') else { return false };
    let is_name = |text: &str| {
        text.trim_ascii().bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let has_argument = || {
        body.split_once('(').is_some_and(|(fields, rest)| {
            !fields.contains(['"', '\''])
                && rest.split_once(':').is_some_and(|(name, _)| is_name(name))
        })
    };
    body.ends_with('}')
        && match head.trim_ascii().split([' ', '\t', '\r', '\n', '(']).next() {
            Some("query" | "mutation" | "subscription" | "fragment") => true,
            Some("") => has_argument(),
            _ => false,
        }
}
