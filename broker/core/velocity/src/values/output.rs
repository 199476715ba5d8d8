//! Builds texts, and remembers which of their parts the template's author has written.
//!
//! A template's *own text* is its literal text, its strings in quotes, and the stage variables.
//! Everything else is an *insertion*, which may come from a client. A string that is built from
//! both, as in `"$list,$item"`, keeps the places of its insertions. A string about which nothing is
//! known is a single insertion. Each insertion also has its [`Escapings`].
//!
//! One rule holds for every method and every list or map: a byte that is copied or converted keeps
//! its origin. So nothing is escaped until the text leaves the template, or is encoded or parsed.
//!
//! [`structure`](super::structure) keeps insertions from changing the JSON or the form around them.

use std::ops::Range;
use std::rc::Rc;

use crate::syntax::tree::{Position, Text};
use crate::values::encoding::{Encoding, Escapings};
use crate::values::heap::{Heap, RenderResult, Value};

/// The charge to the budget for copying an insertion.
pub(super) const INSERTION_STEPS: usize = 10;
/// How many bytes can be searched for escapes in one step.
const SEARCHED_BYTES_PER_STEP: usize = 4;

/// A text that is being built. Append the template's own text directly to `text`.
#[derive(Debug, Default)]
pub(crate) struct Output {
    pub text: String,
    /// In the order of the text. None of them is empty.
    pub insertions: Vec<Insertion>,
}

/// A part of a text that is not the template's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Insertion {
    pub bytes: Range<usize>,
    /// The reference that has printed it, if any.
    pub at: Option<Position>,
    pub escapings: Escapings,
}

/// A string with its insertions.
#[derive(Debug)]
pub(crate) struct MarkedText<'a> {
    pub text: &'a str,
    /// `None` if nothing is known about the string.
    pub(super) insertions: Option<Rc<[Insertion]>>,
    at: Option<Position>,
}

impl MarkedText<'_> {
    /// Whether the string has own text or known escapings, which a copy must keep.
    pub fn has_marks(&self) -> bool {
        self.insertions.is_some()
    }

    pub(super) fn is_own_text(&self) -> bool {
        matches!(self.insertions.as_deref(), Some([]))
    }

    /// Whether a part of the string is own text.
    pub fn has_own_text(&self) -> bool {
        self.has_marks()
            && self.parts().any(|(part, insertion)| insertion.is_none() && !part.is_empty())
    }

    /// Returns each part of the string, with its insertion unless it is own text.
    pub(super) fn parts(&self) -> impl Iterator<Item = (&str, Option<Insertion>)> {
        let text = self.text;
        let whole = self.insertions.is_none().then(|| Insertion {
            bytes: 0..text.len(),
            at: None,
            escapings: Escapings::assumed_for(text),
        });
        let known = self.insertions.as_deref().unwrap_or_default();
        let end = whole.as_ref().or(known.last()).map_or(0, |last| last.bytes.end);
        let mut copied = 0;
        let pairs = known.iter().cloned().chain(whole).flat_map(move |insertion| {
            let own = &text[copied..insertion.bytes.start];
            copied = insertion.bytes.end;
            [(own, None), (&text[insertion.bytes.clone()], Some(insertion))]
        });
        pairs.chain([(&text[end..], None)])
    }

    /// Returns the own text with `0` for each insertion.
    pub(super) fn outline(&self) -> String {
        self.parts().map(|(part, insertion)| if insertion.is_some() { "0" } else { part }).collect()
    }

    /// Returns the place of `part`, which must be a slice of the string, or empty.
    pub(super) fn place_of(&self, part: &str) -> Range<usize> {
        if part.is_empty() {
            return 0..0;
        }
        let start = part.as_ptr().addr() - self.text.as_ptr().addr();
        start..start + part.len()
    }
}

impl Heap {
    /// Looks up the insertions of a string.
    pub fn marked<'a>(&mut self, text: &'a Text) -> RenderResult<MarkedText<'a>> {
        let insertions = self.strings.insertions(text, &mut self.budget)?;
        Ok(MarkedText { text, insertions, at: None })
    }

    /// Returns a string as a value that is all own text.
    pub fn own_text(&mut self, text: &Text) -> RenderResult<Value> {
        self.strings.set_insertions(text, &[], &mut self.budget)?;
        Ok(Value::Text(Text::clone(text)))
    }

    /// Creates a string in which `\`, `%` and `+` are no escapes, such as a message's value.
    pub fn unescaped_text(&mut self, text: &str) -> RenderResult<Value> {
        let text = self.string(text)?;
        self.set_escapings(&text, Escapings::NONE)?;
        Ok(Value::Text(text))
    }

    /// Records how often a new string without own text has been escaped, if that matters.
    pub fn set_escapings(&mut self, text: &Text, escapings: Escapings) -> RenderResult<()> {
        self.pay_to_search(text)?;
        let escapings = escapings.of_part(text);
        if escapings.matter() && !text.is_empty() {
            let whole = Insertion { bytes: 0..text.len(), at: None, escapings };
            self.strings.set_insertions(text, &[whole], &mut self.budget)?;
        }
        Ok(())
    }

    pub(super) fn pay_to_search(&mut self, text: &str) -> RenderResult<()> {
        self.pay(INSERTION_STEPS + text.len() / SEARCHED_BYTES_PER_STEP)
    }

    /// Appends a string with its insertions. `at` is the printed reference.
    pub fn write_text(
        &mut self,
        out: &mut Output,
        text: &Text,
        at: Option<Position>,
    ) -> RenderResult<()> {
        let marked = MarkedText { at, ..self.marked(text)? };
        self.write_part(out, &marked, text)
    }

    /// Appends `part`, which is a slice of `source`, with its insertions.
    pub fn write_part(
        &mut self,
        out: &mut Output,
        source: &MarkedText<'_>,
        part: &str,
    ) -> RenderResult<()> {
        let Some(insertions) = &source.insertions else {
            return self.write_insertion(out, part, source.at);
        };
        let start = out.text.len();
        self.append(&mut out.text, part)?;

        let place = source.place_of(part);
        let moved = |offset: usize| start + offset.clamp(place.start, place.end) - place.start;
        for Insertion { bytes, at, escapings } in overlapping(insertions, &place) {
            let bytes = moved(bytes.start)..moved(bytes.end);
            let at = at.or(source.at);
            self.add_insertion(out, Insertion { bytes, at, escapings: *escapings })?;
        }
        Ok(())
    }

    /// Appends a text of unknown origin as an insertion.
    pub fn write_insertion(
        &mut self,
        out: &mut Output,
        text: &str,
        at: Option<Position>,
    ) -> RenderResult<()> {
        let start = out.text.len();
        self.append(&mut out.text, text)?;
        self.pay_to_search(text)?;
        self.insert_from(out, start, at, Escapings::assumed_for(text))
    }

    /// Marks everything that was appended since the offset `start` as an insertion.
    pub fn insert_from(
        &mut self,
        out: &mut Output,
        start: usize,
        at: Option<Position>,
        escapings: Escapings,
    ) -> RenderResult<()> {
        self.add_insertion(out, Insertion { bytes: start..out.text.len(), at, escapings })
    }

    /// Adds an insertion. It extends the previous one if it continues the same reference's text.
    fn add_insertion(&mut self, out: &mut Output, mut insertion: Insertion) -> RenderResult<()> {
        if insertion.bytes.is_empty() {
            return Ok(());
        }
        let text = &out.text[insertion.bytes.clone()];
        self.pay_to_search(text)?;
        insertion.escapings = insertion.escapings.of_part(text);
        match out.insertions.last_mut() {
            Some(last) if last.bytes.end == insertion.bytes.start && last.at == insertion.at => {
                last.bytes.end = insertion.bytes.end;
                last.escapings = last.escapings.joined_with(insertion.escapings);
            }
            _ => self.budget.push(&mut out.insertions, insertion)?,
        }
        Ok(())
    }

    /// Returns the texts of the values as one string.
    pub fn concatenate(&mut self, values: [&Value; 2]) -> RenderResult<Value> {
        let mut out = Output::default();
        let depth = 0;
        for value in values {
            self.write_value(&mut out, value, depth, None)?;
        }
        self.finish_output(out)
    }

    /// Returns `part`, which is a slice of `source`, as a new string.
    pub fn copy_part(&mut self, source: &MarkedText<'_>, part: &str) -> RenderResult<Value> {
        if !source.has_marks() {
            return self.text(part);
        }
        let mut out = Output::default();
        self.write_part(&mut out, source, part)?;
        self.finish_output(out)
    }

    /// Like [`Heap::finish_text`], but returns a value.
    pub fn finish_output(&mut self, out: Output) -> RenderResult<Value> {
        self.finish_text(out).map(Value::Text)
    }

    /// Turns an output into a string that keeps its insertions. Without own text, they become one,
    /// unless only some of them are escaped.
    pub fn finish_text(&mut self, mut out: Output) -> RenderResult<Text> {
        let inserted_bytes: usize = out.insertions.iter().map(|part| part.bytes.len()).sum();
        let has_own_text = inserted_bytes < out.text.len();
        let joined =
            out.insertions.iter().map(|part| part.escapings).reduce(Escapings::joined_with);

        let text = self.finish(std::mem::take(&mut out.text))?;
        let is_mixed = joined.is_some_and(|joined| {
            joined.is_mixed(Encoding::DoubleQuoted) || joined.is_mixed(Encoding::Form)
        });
        if has_own_text || is_mixed {
            self.strings.set_insertions(&text, &out.insertions, &mut self.budget)?;
        } else if let Some(joined) = joined {
            self.set_escapings(&text, joined)?;
        }
        self.discard_output(out);
        Ok(text)
    }

    /// Drops an output, and releases its memory.
    pub fn discard_output(&mut self, out: Output) {
        let Output { text, insertions } = out;
        self.budget.release(text.capacity() + insertions.capacity() * size_of::<Insertion>());
    }
}

/// Returns the insertions that overlap these bytes.
pub(super) fn overlapping<'a>(
    insertions: &'a [Insertion],
    bytes: &Range<usize>,
) -> &'a [Insertion] {
    let rest = &insertions[insertions.partition_point(|part| part.bytes.end <= bytes.start)..];
    &rest[..rest.partition_point(|part| part.bytes.start < bytes.end)]
}
