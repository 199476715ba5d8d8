//! The methods of strings, as in Java's `String`.
//!
//! Positions are counted in UTF-16 units, as in Java.

use crate::pattern::{Extent, Groups, Search};
use crate::template::RenderFault;
use crate::template::heap::{Heap, Outcome, Value};
use crate::template::tree::Text;

/// No pattern is long enough for more named groups.
const GROUPS_MAX: usize = 255;

impl Heap {
    /// Null if there is no such method with such arguments.
    pub fn call_text(&mut self, text: &Text, name: &str, arguments: &[Value]) -> Outcome<Value> {
        self.pay(steps_to_read(text, name))?;
        for argument in arguments {
            if let Value::Text(other) = argument {
                self.pay(steps_to_read(other, name).max(other.len()))?;
            }
        }
        match arguments {
            [] => self.call_text_alone(text, name),
            [Value::Text(other)] => self.call_text_with_text(text, name, other),
            [Value::Text(first), Value::Text(second)] => {
                self.call_text_with_texts(text, name, first, second)
            }
            // A value of another kind never equals this text.
            [_] if matches!(name, "equals" | "equalsIgnoreCase") => Ok(Value::Boolean(false)),
            [Value::Integer(from), rest @ ..] => match (name, rest) {
                ("charAt", []) => self.slice(text, *from, from.saturating_add(1)),
                ("substring", []) => self.slice(text, *from, units(text)),
                ("substring", [Value::Integer(to)]) => self.slice(text, *from, *to),
                ("repeat", []) => self.repeat(text, *from),
                _ => Ok(Value::Null),
            },
            [Value::Text(other), Value::Integer(number)] => match name {
                "indexOf" => Ok(Value::Integer(index_of(text, other, *number))),
                "split" => self.split(text, other, *number),
                "startsWith" => {
                    let rest = usize::try_from(*number).ok().and_then(|at| text_from(text, at));
                    Ok(Value::Boolean(rest.is_some_and(|rest| rest.starts_with(&**other))))
                }
                _ => Ok(Value::Null),
            },
            _ => Ok(Value::Null),
        }
    }

    fn call_text_alone(&mut self, text: &Text, name: &str) -> Outcome<Value> {
        match name {
            "length" => Ok(Value::Integer(units(text))),
            "isEmpty" => Ok(Value::Boolean(text.is_empty())),
            "isBlank" => Ok(Value::Boolean(text.trim().is_empty())),
            "toString" | "intern" => Ok(Value::Text(Text::clone(text))),
            "toLowerCase" => self.text(text.to_lowercase()),
            "toUpperCase" => self.text(text.to_uppercase()),
            // Java's `trim` removes all characters up to and including the space character.
            "trim" => self.text(text.trim_matches(|c| c <= ' ')),
            "strip" => self.text(text.trim()),
            _ => Ok(Value::Null),
        }
    }

    fn call_text_with_text(&mut self, text: &Text, name: &str, other: &Text) -> Outcome<Value> {
        Ok(match name {
            "contains" => Value::Boolean(text.contains(&**other)),
            "startsWith" => Value::Boolean(text.starts_with(&**other)),
            "endsWith" => Value::Boolean(text.ends_with(&**other)),
            "equals" => Value::Boolean(text == other),
            "equalsIgnoreCase" => {
                self.check_length(text.len() + other.len())?;
                Value::Boolean(text.to_lowercase() == other.to_lowercase())
            }
            "compareTo" => Value::Integer(text.encode_utf16().cmp(other.encode_utf16()) as i128),
            "indexOf" => Value::Integer(index_of(text, other, 0)),
            "lastIndexOf" => {
                Value::Integer(text.rfind(&**other).map_or(-1, |at| units(&text[..at])))
            }
            "concat" => {
                self.check_length(text.len() + other.len())?;
                self.text([&**text, &**other].concat())?
            }
            "matches" => {
                let pattern = self.pattern(other, Extent::WholeText)?;
                Value::Boolean(pattern.is_match_within(text, &mut self.budget)?)
            }
            "split" => self.split(text, other, 0)?,
            _ => Value::Null,
        })
    }

    fn call_text_with_texts(
        &mut self,
        text: &Text,
        name: &str,
        first: &Text,
        second: &Text,
    ) -> Outcome<Value> {
        match name {
            "replace" => self.replace_text(text, first, second),
            "replaceAll" => self.replace(text, first, second, usize::MAX),
            "replaceFirst" => self.replace(text, first, second, 1),
            _ => Ok(Value::Null),
        }
    }

    fn replace_text(&mut self, text: &str, old: &str, new: &str) -> Outcome<Value> {
        let mut replaced = String::new();
        let mut copied = 0;
        for (at, _) in text.match_indices(old) {
            self.append(&mut replaced, &text[copied..at])?;
            self.append(&mut replaced, new)?;
            copied = at + old.len();
        }
        self.append(&mut replaced, &text[copied..])?;
        self.finish(replaced).map(Value::Text)
    }

    fn replace(&mut self, text: &str, with: &Text, by: &str, count: usize) -> Outcome<Value> {
        let pattern = self.pattern(with, Extent::Anywhere)?;
        let groups = if by.contains('$') { Groups::Capture } else { Groups::Skip };
        let mut search = pattern.search(text, groups);
        let mut replaced = String::new();
        let mut copied = 0;
        for _ in 0..count {
            let Some(found) = search.next(&mut self.budget)? else { break };
            self.append(&mut replaced, &text[copied..found.start])?;
            self.expand(&mut replaced, &search, by)?;
            copied = found.end;
        }
        search.end(&mut self.budget);
        self.append(&mut replaced, &text[copied..])?;
        self.finish(replaced).map(Value::Text)
    }

    /// In Java's replacements, `$1` and `${name}` are groups, and a backslash escapes the next
    /// character.
    fn expand(&mut self, out: &mut String, search: &Search<'_>, by: &str) -> Outcome<()> {
        self.pay(by.len() * 4)?;
        let mut rest = by;
        while let Some(at) = rest.find(['$', '\\']) {
            self.append(out, &rest[..at])?;
            let is_group = rest[at..].starts_with('$');
            rest = &rest[at + 1..];
            let (group, length) = if !is_group {
                let length = rest.chars().next().map_or(0, char::len_utf8);
                (Some(&rest[..length]), length)
            } else if let Some(named) = rest.strip_prefix('{') {
                let length = named.find('}').unwrap_or(named.len());
                self.budget.pay_lookup(&named[..length], GROUPS_MAX)?;
                (search.group_named(&named[..length]), (length + 2).min(rest.len()))
            } else {
                let length = usize::from(rest.starts_with(|c: char| c.is_ascii_digit()));
                let number = rest[..length].parse().unwrap_or(usize::MAX);
                (search.group(number), length)
            };
            self.append(out, group.unwrap_or_default())?;
            rest = &rest[length..];
        }
        self.append(out, rest)
    }

    /// Splits like Java: the limit 0 drops empty strings at the end, and an empty match has no
    /// empty string before it.
    fn split(&mut self, text: &str, with: &Text, limit: i128) -> Outcome<Value> {
        let pattern = self.pattern(with, Extent::Anywhere)?;
        let parts_max = usize::try_from(limit).ok().filter(|max| *max > 0).unwrap_or(usize::MAX);
        let mut search = pattern.search(text, Groups::Skip);
        let mut parts = Vec::new();
        let mut from = 0;
        while parts.len() + 1 < parts_max
            && let Some(found) = search.next(&mut self.budget)?
        {
            if found.end == 0 || (found.is_empty() && found.start == text.len()) {
                continue;
            }
            self.budget.push(&mut parts, &text[from..found.start])?;
            from = found.end;
        }
        search.end(&mut self.budget);
        self.budget.push(&mut parts, &text[from..])?;
        while limit == 0 && parts.len() > 1 && parts.last().is_some_and(|part| part.is_empty()) {
            parts.pop();
        }
        let mut items = self.items(parts.len())?;
        for part in &parts {
            items.push(self.text(part)?);
        }
        self.budget.release(parts.capacity() * size_of::<&str>());
        self.new_list(items)
    }

    fn slice(&mut self, text: &str, from: i128, to: i128) -> Outcome<Value> {
        let length = usize::try_from(units(text)).unwrap_or(usize::MAX);
        let place = |index: i128| {
            let place = usize::try_from(index).ok().filter(|place| *place <= length);
            place.ok_or(RenderFault::OutOfRange { index, length })
        };
        let (start, end) = (place(from)?, place(to)?);
        if start > end {
            return Err(RenderFault::OutOfRange { index: from, length });
        }
        if text.is_ascii() {
            return self.text(&text[start..end]);
        }
        let units = text.encode_utf16().skip(start).take(end - start).collect::<Vec<_>>();
        self.text(String::from_utf16_lossy(&units))
    }

    fn repeat(&mut self, text: &str, count: i128) -> Outcome<Value> {
        let length = text.len();
        let out_of_range = RenderFault::OutOfRange { index: count, length };
        let count = usize::try_from(count).map_err(|_| out_of_range)?;
        self.check_length(length.saturating_mul(count))?;
        self.pay(100 + length * count / 4)?;
        self.text(if length == 0 { String::new() } else { text.repeat(count) })
    }
}

/// The steps for a method to read its text or an argument. A pattern pays for its own search.
fn steps_to_read(text: &str, method: &str) -> usize {
    // For 16 bytes of ASCII, and of other text.
    let (ascii, other) = match method {
        "isEmpty" | "toString" | "intern" | "matches" | "replaceAll" | "replaceFirst" | "split" => {
            return 30;
        }
        "equals" | "endsWith" | "concat" | "repeat" => return 30 + text.len() / 8,
        "length" => (1, 48),
        "charAt" | "substring" => (2, 160),
        "toLowerCase" | "toUpperCase" | "equalsIgnoreCase" => (16, 400),
        "indexOf" | "lastIndexOf" | "compareTo" => (80, 96),
        "strip" | "isBlank" => return 30 + 12 * (text.len() - text.trim().len()) + text.len() / 4,
        _ => (40, 40),
    };
    30 + text.len() * if text.is_ascii() { ascii } else { other } / 16
}

fn units(text: &str) -> i128 {
    if text.is_ascii() { text.len() as i128 } else { text.encode_utf16().count() as i128 }
}

/// Returns -1 if the text is not found.
fn index_of(text: &str, other: &str, from: i128) -> i128 {
    let Some(rest) = text_from(text, usize::try_from(from).unwrap_or(0)) else { return -1 };
    let skipped = text.len() - rest.len();
    rest.find(other).map_or(-1, |at| units(&text[..skipped + at]))
}

/// The text after this many units. None if the text is shorter. A character that would be split is
/// skipped.
fn text_from(text: &str, units: usize) -> Option<&str> {
    let mut seen = 0;
    for (at, character) in text.char_indices() {
        if seen >= units {
            return Some(&text[at..]);
        }
        seen += character.len_utf16();
    }
    (seen >= units).then_some("")
}
