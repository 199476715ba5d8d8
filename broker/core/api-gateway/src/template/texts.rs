//! The methods of strings, as in Java's `String`.
//!
//! Positions are counted in UTF-16 units, as in Java.

use crate::template::RenderFault;
use crate::template::heap::{Heap, Outcome, Value};
use crate::template::tree::Text;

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
            "matches" => self.matches(text, other)?,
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
