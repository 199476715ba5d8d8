//! Decides which bytes are [insertions](super::output) after `replace` and its relatives.

use std::ops::Range;
use std::rc::Rc;

use posthorn_jsonpath::document::SCAN_STEPS;
use posthorn_types::json;

use crate::syntax::tree::Text;
use crate::values::encoding::{Encoding, Escapings};
use crate::values::heap::{Heap, RenderResult, Value};
use crate::values::output::{INSERTION_STEPS, Insertion, MarkedText, Output, overlapping};
use crate::{Recipient, RenderFault};

/// The charge to the budget for reading an object, besides that for its bytes.
const OBJECT_STEPS: usize = 100;
/// The charge for each byte that is read to recognize a separator.
const SEPARATOR_BYTE_STEPS: usize = 3;
/// The charge for each byte of an object whose names are compared.
const OBJECT_BYTE_STEPS: usize = 30;

/// The string that replaces the matches in another one.
#[derive(Debug)]
pub(crate) struct NewText<'a> {
    marked: MarkedText<'a>,
    role: Role,
    /// The escapings of the other string, if that is a client's JSON and this one has insertions.
    json_escapings: Option<Escapings>,
}

/// The effect of a replacement on an insertion that has the match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It becomes a part of the insertion.
    Part,
    /// It stays own text, and so splits the insertion into several values.
    Separator,
    /// It separates values in an insertion that has its own quotes, and is checked as a whole.
    InnerSeparator,
}

impl MarkedText<'_> {
    /// Whether an insertion looks like JSON that has strings in these quotes.
    fn has_inserted_strings(&self, quote: char) -> bool {
        self.parts().any(|(part, insertion)| {
            insertion.is_some()
                && part.trim_ascii_start().trim_start_matches(['[', '{', ' ']).starts_with(quote)
        })
    }
}

impl Heap {
    /// Looks up a replacement for matches in `source`. It is a separator if it is all own text, and
    /// ends one value and begins the next, like `","` or `&id=`.
    ///
    /// If it puts insertions into a client's JSON, `source` counts as own text until
    /// [`Heap::finish_replaced`], so that it is protected like the template's JSON.
    pub fn new_text<'a>(
        &mut self,
        source: &mut MarkedText<'_>,
        text: &'a Text,
    ) -> RenderResult<NewText<'a>> {
        let marked = self.marked(text)?;
        if !marked.is_own_text() {
            let json_escapings = self.escapings_of_json(source)?;
            if json_escapings.is_some() {
                source.insertions = Some(Rc::new([]));
            }
            return Ok(NewText { marked, role: Role::Part, json_escapings });
        }
        self.pay(text.len() * SEPARATOR_BYTE_STEPS)?;
        let is_between_strings = |quote: &char| {
            let rest = text.trim_start_matches('\\').strip_prefix(*quote).unwrap_or_default();
            rest.ends_with(*quote) && rest.trim_ascii_start().starts_with([',', ':', ']', '}'])
        };
        let role = if let Some(quote) = ['"', '\''].into_iter().find(is_between_strings) {
            self.pay(source.text.len() * SEPARATOR_BYTE_STEPS)?;
            if source.has_inserted_strings(quote) { Role::InnerSeparator } else { Role::Separator }
        } else if text.starts_with('&') && text.ends_with('=') {
            Role::Separator
        } else {
            Role::Part
        };
        Ok(NewText { marked, role, json_escapings: None })
    }

    /// Returns the escapings of a string that has no own text, and begins like an object or array.
    fn escapings_of_json(&mut self, source: &MarkedText<'_>) -> RenderResult<Option<Escapings>> {
        let start = source.text.trim_start_matches(['\u{feff}', ' ', '\t', '\r', '\n']);
        if !start.starts_with(['{', '[']) || source.has_own_text() {
            return Ok(None);
        }
        self.pay(source.text.len() * SCAN_STEPS)?;
        let all = source.parts().filter_map(|(_, insertion)| Some(insertion?.escapings));
        // In JSON that has been escaped as a whole, the quotes do not delimit its strings.
        Ok(all.reduce(Escapings::joined_with).filter(|escapings| {
            !escapings.includes(Encoding::DoubleQuoted) || json::parse(source.text).is_ok()
        }))
    }

    /// Appends `part`, which is a slice of `new`, in place of the bytes `old` of `source`. Unless
    /// it is a separator, it remains part of an insertion that those bytes overlap. Otherwise a
    /// client could obtain a quote as own text.
    pub fn write_replacement(
        &mut self,
        out: &mut Output,
        source: &MarkedText<'_>,
        old: &Range<usize>,
        new: &NewText<'_>,
        part: &str,
    ) -> RenderResult<()> {
        let around = match source.insertions.as_ref().map(|parts| overlapping(parts, old)) {
            _ if new.role == Role::Separator => return self.write_part(out, &new.marked, part),
            Some([]) => return self.write_part(out, &new.marked, part),
            Some([first, ..]) => first.clone(),
            None => Insertion { bytes: old.clone(), at: None, escapings: Escapings::ASSUMED },
        };

        let old = &source.text[old.clone()];
        self.pay_to_search(old)?;
        self.pay_to_search(part)?;
        let place = new.marked.place_of(part);
        let escapings = match new.marked.insertions.as_ref().map(|all| overlapping(all, &place)) {
            Some([first, others @ ..]) => {
                self.pay(others.len() * INSERTION_STEPS)?;
                others.iter().fold(first.escapings, |all, next| all.joined_with(next.escapings))
            }
            _ => around.escapings.of_replacement(old, part),
        };
        let start = out.text.len();
        self.append(&mut out.text, part)?;
        self.insert_from(out, start, around.at, escapings)?;
        if new.role == Role::InnerSeparator
            && let Some(last) = out.insertions.last_mut()
        {
            // Inside a string, the separator would be escaped, and so become a part of one value.
            last.escapings = last.escapings.mixed(Encoding::DoubleQuoted);
        }
        Ok(())
    }

    /// Turns the result of replacing matches in `source` into a string. If decoding it gives
    /// `source` again, the template has escaped that by hand.
    pub fn finish_replaced(
        &mut self,
        mut out: Output,
        source: &MarkedText<'_>,
        new: &NewText<'_>,
    ) -> RenderResult<Value> {
        self.pay_to_search(source.text)?;
        self.pay(out.insertions.len() * INSERTION_STEPS)?;
        if let Some(escapings) = new.json_escapings {
            let joined =
                out.insertions.iter().fold(escapings, |all, next| all.joined_with(next.escapings));
            out = self.protect(out, Recipient::Client).map_err(|violation| violation.why)?;
            out.insertions.clear();
            self.insert_from(&mut out, 0, None, joined)?;
        }
        for (encoding, sign) in [(Encoding::DoubleQuoted, '\\'), (Encoding::Form, '%')] {
            let is_escaped = new.marked.text.contains(sign)
                && source.text.contains(sign)
                && self.budget.with_temporary_memory(|budget| {
                    encoding.decode_leniently(&out.text, budget).map(|text| text == source.text)
                })?;
            if is_escaped {
                for insertion in &mut out.insertions {
                    insertion.escapings = insertion.escapings.after_encoding(encoding);
                }
            }
        }
        if new.marked.is_own_text() && new.marked.text == "''" {
            for insertion in &mut out.insertions {
                insertion.escapings.has_doubled_apostrophes = true;
            }
        }
        self.check_added_member(&out.text, new)?;
        self.finish_output(out)
    }

    /// Fails if a replacement such as `{"user": "ann",` has put a member before a client's member
    /// of the same name, or if that cannot be told. Other parsers accept more than this one.
    fn check_added_member(&mut self, result: &str, new: &NewText<'_>) -> RenderResult<()> {
        if !new.marked.text.starts_with('{') {
            return Ok(());
        }
        let outline = new.marked.outline();
        let Some(members) = outline.strip_prefix('{') else { return Ok(()) };
        self.pay(OBJECT_STEPS + (members.len() + result.len()) * OBJECT_BYTE_STEPS)?;
        let added = format!("{{{}}}", members.trim_ascii_end().trim_end_matches(','));
        let Ok(added) = json::parse(&added) else { return Ok(()) };
        if added.members().next().is_none() || !result.contains('{') {
            return Ok(());
        }
        let whole = json::parse(result).map_err(|_| RenderFault::NotJson)?;
        for (name, _) in added.members() {
            self.pay(OBJECT_STEPS + result.len() * OBJECT_BYTE_STEPS)?;
            let name = name.decode();
            let repeats_name = |object: json::Value<'_>| {
                object.members().filter(|(other, _)| other.decode() == name).count() > 1
            };
            if repeats_name(whole) || whole.elements().any(repeats_name) {
                return Err(RenderFault::RepeatsName);
            }
        }
        Ok(())
    }
}
