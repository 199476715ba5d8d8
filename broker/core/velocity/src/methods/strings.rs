//! The methods of strings in templates, as in Java's `String`.
//!
//! Positions are counted in UTF-16 units, as in Java, although the strings are stored as UTF-8. So
//! a position can be in the middle of a character that needs two units (a *surrogate pair*). There
//! is no type for a character: it is a string of its own.
//!
//! The [`Heap`] stores all values of one rendering. `pay(n)` charges `n` steps to its budget of
//! time, each of which stands for about a nanosecond.

use crate::RenderFault;
use crate::syntax::tree::Text;
use crate::values::heap::{Heap, RenderResult, Value};
use crate::values::output::Output;
use crate::values::unicode::Case;

/// The charge to the budget for any call of a string's method.
const CALL_STEPS: usize = 30;
/// How many bytes can be copied or compared in one step.
const BYTES_PER_STEP: usize = 8;
/// The charge for each byte that is trimmed off.
const TRIM_STEPS_PER_BYTE: usize = 12;
/// The fixed charge for `repeat`.
const REPEAT_STEPS: usize = 100;
/// How many bytes `repeat` can produce in one step.
const REPEATED_BYTES_PER_STEP: usize = 4;

impl Heap {
    /// Calls a method of a string. Returns null if there is no such method with such arguments.
    pub fn call_text(
        &mut self,
        text: &Text,
        name: &str,
        arguments: &[Value],
    ) -> RenderResult<Value> {
        self.pay(CALL_STEPS)?;
        match (name, arguments) {
            // These three are static in Java, so templates call them on any string.
            ("format", [Value::Text(format), values @ ..]) => self.format(format, values),
            ("join", [Value::Text(separator), parts @ ..]) => self.join(separator, parts),
            ("valueOf", [value]) => self.print(value).map(Value::Text),

            ("formatted", values) => self.format(text, values),
            ("indexOf" | "lastIndexOf", _) => self.search(text, name, arguments),
            ("regionMatches", _) => self.region_matches(text, arguments),
            (_, []) => self.call_text_without_arguments(text, name),
            (_, [Value::Text(other)]) => self.call_text_with_text(text, name, other),

            ("replace", [Value::Text(old), Value::Text(new)]) => self.replace_text(text, old, new),
            ("replaceAll", [Value::Text(pattern), Value::Text(new)]) => {
                self.replace(text, pattern, new, usize::MAX)
            }
            ("replaceFirst", [Value::Text(pattern), Value::Text(new)]) => {
                self.replace(text, pattern, new, 1)
            }
            ("split", [Value::Text(pattern), Value::Integer(limit)]) => {
                self.split(text, pattern, *limit)
            }
            ("startsWith", [Value::Text(prefix), Value::Integer(from)]) => {
                let length = self.utf16_length(prefix)? as i128;
                Ok(Value::Boolean(self.region(text, *from, length)?.as_deref() == Some(prefix)))
            }

            ("charAt", [Value::Integer(index)]) => {
                self.slice(text, *index, index.saturating_add(1))
            }
            ("codePointAt", [Value::Integer(index)]) => self.code_point_at(text, *index),
            ("substring", [Value::Integer(from)]) => {
                let length = self.utf16_length(text)?;
                self.slice(text, *from, length as i128)
            }
            ("substring" | "subSequence", [Value::Integer(from), Value::Integer(to)]) => {
                self.slice(text, *from, *to)
            }
            ("repeat", [Value::Integer(count)]) => self.repeat(text, *count),
            _ => Ok(Value::Null),
        }
    }

    /// Calls a method without arguments.
    fn call_text_without_arguments(&mut self, text: &Text, name: &str) -> RenderResult<Value> {
        match name {
            "length" => Ok(Value::Integer(self.utf16_length(text)? as i128)),
            "isEmpty" => Ok(Value::Boolean(text.is_empty())),
            "isBlank" => {
                let rest = text.trim_start();
                self.pay_to_trim(text, rest)?;
                Ok(Value::Boolean(rest.is_empty()))
            }
            "intern" => Ok(Value::Text(Text::clone(text))),
            "toLowerCase" => self.in_case(text, Case::Lower),
            "toUpperCase" => self.in_case(text, Case::Upper),
            // Java's `trim` removes all characters up to and including the space character.
            "trim" => self.trimmed(text, text.trim_matches(|character| character <= ' ')),
            // Unlike in Java, white space includes no-break spaces. Otherwise a user could append
            // one to a name, and pass a test such as `$name.strip() != "admin"`.
            "strip" => self.trimmed(text, text.trim()),
            "stripLeading" => self.trimmed(text, text.trim_start()),
            "stripTrailing" => self.trimmed(text, text.trim_end()),
            "getBytes" => self.bytes(text),
            "toCharArray" => self.characters(text),
            _ => Ok(Value::Null),
        }
    }

    /// Calls a method whose only argument is the string `other`.
    fn call_text_with_text(
        &mut self,
        text: &Text,
        name: &str,
        other: &Text,
    ) -> RenderResult<Value> {
        self.pay(other.len() / BYTES_PER_STEP)?;
        Ok(match name {
            "contains" => {
                self.pay(steps_to_search(text, other))?;
                Value::Boolean(text.contains(&**other))
            }
            "startsWith" => Value::Boolean(text.starts_with(&**other)),
            "endsWith" => Value::Boolean(text.ends_with(&**other)),
            "contentEquals" => Value::Boolean(text == other),
            "equalsIgnoreCase" => Value::Boolean(self.equals_ignoring_case(text, other)?),
            "compareTo" => Value::Integer(self.compare_texts(text, other)?),
            "compareToIgnoreCase" => Value::Integer(self.compare_ignoring_case(text, other)?),
            "concat" => self
                .concatenate([&Value::Text(Text::clone(text)), &Value::Text(Text::clone(other))])?,
            "getBytes" if other.eq_ignore_ascii_case("UTF-8") => self.bytes(text)?,
            "matches" => self.matches(text, other)?,
            "split" => {
                // No maximum of parts, and empty ones at the end are dropped.
                let limit = 0;
                self.split(text, other, limit)?
            }
            _ => Value::Null,
        })
    }

    fn in_case(&mut self, text: &Text, case: Case) -> RenderResult<Value> {
        let whole = self.convert_case(text, case)?;
        let source = self.marked(text)?;
        if !source.has_marks() {
            return self.text(whole);
        }
        // The form of a sigma depends on its neighbours, but its length does not.
        let mut rest = whole.as_str();
        let out = self.convert_parts(&source, |heap, part, escapings| {
            let converted;
            (converted, rest) = rest.split_at(heap.convert_case(part, case)?.len());
            Ok((converted.to_owned(), escapings))
        })?;
        self.finish_output(out)
    }

    /// Charges for the trimming of `text`, and stores its result `trimmed` as a new string.
    fn trimmed(&mut self, text: &Text, trimmed: &str) -> RenderResult<Value> {
        self.pay_to_trim(text, trimmed)?;
        let source = self.marked(text)?;
        self.copy_part(&source, trimmed)
    }

    fn pay_to_trim(&mut self, text: &str, trimmed: &str) -> RenderResult<()> {
        self.pay(TRIM_STEPS_PER_BYTE * (text.len() - trimmed.len()))
    }

    /// Returns a list of the text's bytes in UTF-8, which are signed in Java.
    fn bytes(&mut self, text: &str) -> RenderResult<Value> {
        let mut items = self.allocate_items(text.len())?;
        items.extend(text.bytes().map(|byte| Value::Integer(byte.cast_signed().into())));
        self.new_list(items)
    }

    fn characters(&mut self, text: &Text) -> RenderResult<Value> {
        let source = self.marked(text)?;
        let mut items = self.allocate_items(text.chars().count())?;
        for character in text.split_inclusive(|_: char| true) {
            items.push(self.copy_part(&source, character)?);
        }
        self.new_list(items)
    }

    /// Joins the items of one list, or several strings.
    fn join(&mut self, separator: &Text, arguments: &[Value]) -> RenderResult<Value> {
        let parts = match arguments {
            [Value::List(id)] => self.copy_items(*id)?,
            _ if arguments.iter().all(|part| matches!(part, Value::Text(_))) => {
                let mut parts = self.allocate_items(arguments.len())?;
                parts.extend_from_slice(arguments);
                parts
            }
            _ => return Ok(Value::Null),
        };
        let separator = self.marked(separator)?;
        let mut joined = Output::default();
        for (index, part) in parts.iter().enumerate() {
            if index > 0 {
                self.write_part(&mut joined, &separator, separator.text)?;
            }
            // Print the part like an item of a list, so that null prints as `null`.
            let depth = 1;
            self.write_value(&mut joined, part, depth, None)?;
        }
        self.discard(parts);
        self.finish_output(joined)
    }

    /// Implements `indexOf` and `lastIndexOf`, for a string or a code point, and with or without a
    /// position.
    fn search(&mut self, text: &str, name: &str, arguments: &[Value]) -> RenderResult<Value> {
        let (wanted, from) = match arguments {
            [wanted] if name == "indexOf" => (wanted, 0),
            [wanted] => (wanted, i128::MAX),
            [wanted, Value::Integer(from)] => (wanted, *from),
            _ => return Ok(Value::Null),
        };
        let mut buffer = [0; 4];
        let wanted: &str = match wanted {
            Value::Text(wanted) => wanted,
            Value::Integer(code) => match u32::try_from(*code).ok().and_then(char::from_u32) {
                Some(character) => character.encode_utf8(&mut buffer),
                None => return Ok(Value::Integer(-1)),
            },
            _ => return Ok(Value::Null),
        };

        // Convert the position `from` to a byte offset. A position beyond the text stands for its
        // end.
        let offset = self.utf16_offset(text, usize::try_from(from.max(0)).unwrap_or(usize::MAX))?;
        let start = offset.map_or(text.len(), |offset| offset.bytes);
        let found = if name == "indexOf" {
            // A forward search from the middle of a character begins at the next character.
            let is_in_pair = offset.is_some_and(|offset| offset.is_in_pair);
            let start = text.ceil_char_boundary(start + usize::from(is_in_pair));
            let found = text[start..].find(wanted).map(|bytes| start + bytes);
            self.pay(steps_to_search(&text[start..found.unwrap_or(text.len())], wanted))?;
            found
        } else if from < 0 {
            None
        } else {
            // A backward search finds a match that begins at `start` or earlier.
            let end = text.floor_char_boundary(start + wanted.len());
            let found = text[..end].rfind(wanted);
            self.pay(steps_to_search(&text[found.unwrap_or(0)..end], wanted))?;
            found
        };
        match found {
            Some(bytes) => Ok(Value::Integer(self.utf16_length(&text[..bytes])? as i128)),
            None => Ok(Value::Integer(-1)),
        }
    }

    /// Implements `regionMatches([ignoreCase,] from, other, otherFrom, length)`.
    fn region_matches(&mut self, text: &str, arguments: &[Value]) -> RenderResult<Value> {
        let (ignores_case, arguments) = match arguments {
            [Value::Boolean(ignores_case), rest @ ..] => (*ignores_case, rest),
            _ => (false, arguments),
        };
        let [
            Value::Integer(from),
            Value::Text(other),
            Value::Integer(other_from),
            Value::Integer(length),
        ] = arguments
        else {
            return Ok(Value::Null);
        };

        let region = self.region(text, *from, *length)?;
        let other_region = self.region(other, *other_from, *length)?;
        let (Some(region), Some(other_region)) = (region, other_region) else {
            return Ok(Value::Boolean(false));
        };
        if ignores_case {
            return Ok(Value::Boolean(self.compare_ignoring_case(&region, &other_region)? == 0));
        }
        Ok(Value::Boolean(region == other_region))
    }

    /// Replaces all occurrences of the literal text `old`.
    fn replace_text(&mut self, text: &Text, old: &str, new: &Text) -> RenderResult<Value> {
        self.pay(steps_to_search(text, old))?;
        let mut source = self.marked(text)?;
        let replacement = self.new_text(&mut source, new)?;
        let mut replaced = Output::default();
        let mut copied = 0;
        for (at, _) in text.match_indices(old) {
            self.write_part(&mut replaced, &source, &text[copied..at])?;
            copied = at + old.len();
            self.write_replacement(&mut replaced, &source, &(at..copied), &replacement, new)?;
        }
        self.write_part(&mut replaced, &source, &text[copied..])?;
        self.finish_replaced(replaced, &source, &replacement)
    }

    /// Implements `codePointAt`. As in Java, the middle of a surrogate pair yields its second unit.
    fn code_point_at(&mut self, text: &str, index: i128) -> RenderResult<Value> {
        let Ok(index) = usize::try_from(index) else { return Ok(Value::Null) };
        let Some(offset) = self.utf16_offset(text, index)? else { return Ok(Value::Null) };
        let Some(character) = text[offset.bytes..].chars().next() else { return Ok(Value::Null) };
        if offset.is_in_pair {
            let low_surrogate = character.encode_utf16(&mut [0; 2])[1];
            return Ok(Value::Integer(low_surrogate.into()));
        }
        Ok(Value::Integer(character as i128))
    }

    /// Returns the units from `from` up to `to`. It is an error if the text does not have them.
    fn slice(&mut self, text: &Text, from: i128, to: i128) -> RenderResult<Value> {
        if from <= to
            && let Some(region) = self.region(text, from, to.saturating_sub(from))?
        {
            let source = self.marked(text)?;
            if source.has_marks()
                && !region.is_empty()
                && let Some(start) = self.utf16_offset(text, from as usize)?
                && let Some(end) = self.utf16_offset(text, to as usize)?
            {
                let half = |is_in_pair| if is_in_pair { "\u{fffd}" } else { "" };
                let first = text.ceil_char_boundary(start.bytes + usize::from(start.is_in_pair));
                let mut out = Output::default();
                self.write_insertion(&mut out, half(start.is_in_pair), None)?;
                self.write_part(&mut out, &source, &text[first..end.bytes])?;
                self.write_insertion(&mut out, half(end.is_in_pair), None)?;
                return self.finish_output(out);
            }
            return self.text(region);
        }

        let length = self.utf16_length(text)?;
        // Report the end only if it is the one position that is out of range.
        let is_start_valid = (0..=length as i128).contains(&from);
        let is_end_valid = (0..=length as i128).contains(&to);
        let index = if is_start_valid && !is_end_valid { to } else { from };
        Err(RenderFault::OutOfRange { index, length })
    }

    /// Returns `length` units from `from` on, or `None` if the text does not have them. Half a
    /// surrogate pair becomes U+FFFD, because UTF-8 cannot express it.
    fn region(&mut self, text: &str, from: i128, length: i128) -> RenderResult<Option<String>> {
        let Ok(to) = usize::try_from(from.saturating_add(length).max(0)) else { return Ok(None) };
        let Ok(from) = usize::try_from(from) else { return Ok(None) };
        let Some(end) = self.utf16_offset(text, to)? else { return Ok(None) };
        if to <= from {
            return Ok(Some(String::new()));
        }
        let Some(start) = self.utf16_offset(text, from)? else { return Ok(None) };

        self.pay((end.bytes - start.bytes) / BYTES_PER_STEP)?;
        let mut region = String::new();
        if start.is_in_pair {
            region.push(char::REPLACEMENT_CHARACTER);
        }
        let first_whole = text.ceil_char_boundary(start.bytes + usize::from(start.is_in_pair));
        region.push_str(&text[first_whole..end.bytes]);
        if end.is_in_pair {
            region.push(char::REPLACEMENT_CHARACTER);
        }
        Ok(Some(region))
    }

    fn repeat(&mut self, text: &Text, count: i128) -> RenderResult<Value> {
        let length = text.len();
        let out_of_range = RenderFault::OutOfRange { index: count, length };
        let count = usize::try_from(count).map_err(|_| out_of_range)?;
        self.check_length(length.saturating_mul(count))?;
        self.pay(REPEAT_STEPS + length * count / REPEATED_BYTES_PER_STEP)?;
        let source = self.marked(text)?;
        if length == 0 || !source.has_marks() {
            return self.text(if length == 0 { String::new() } else { text.repeat(count) });
        }
        // Double the text, so that the work depends on the result's length, not on the count.
        let mut out = Output::default();
        let mut power = Value::Text(Text::clone(text));
        let mut remaining = count;
        while remaining > 0 {
            if remaining % 2 == 1 {
                self.write_value(&mut out, &power, 0, None)?;
            }
            remaining /= 2;
            if remaining > 0 {
                power = self.concatenate([&power, &power])?;
            }
        }
        self.finish_output(out)
    }
}

/// The steps to look for `wanted` in the whole of `text`, in the worst case.
fn steps_to_search(text: &str, wanted: &str) -> usize {
    CALL_STEPS + 5 * (text.len() + 2 * wanted.len()) / 2
}
