//! Encodes and decodes strings that have [insertions](super::output).

use crate::Recipient;
use crate::syntax::tree::Text;
use crate::values::encoding::{Encoding, Escapings};
use crate::values::heap::{Heap, RenderResult, Value};
use crate::values::output::{INSERTION_STEPS, Insertion, MarkedText, Output};
use crate::values::shapes::{is_bracketed, is_graphql, is_sql};

/// The charge for converting a part of a text, besides that for its bytes.
const PART_STEPS: usize = 100;
/// The charge for each byte of a converted text.
const CONVERTED_BYTE_STEPS: usize = 4;
/// The charge for each byte of own text whose language is looked for.
const OUTLINE_BYTE_STEPS: usize = 8;

impl Heap {
    /// Converts each part of a string on its own. `convert` also returns the new escapings.
    pub fn convert_parts(
        &mut self,
        source: &MarkedText<'_>,
        mut convert: impl FnMut(&mut Heap, &str, Escapings) -> RenderResult<(String, Escapings)>,
    ) -> RenderResult<Output> {
        let mut out = Output::default();
        self.pay_to_search(source.text)?;
        for (part, insertion) in source.parts().filter(|(part, _)| !part.is_empty()) {
            self.pay(PART_STEPS)?;
            let escapings = insertion.as_ref().map_or(Escapings::ASSUMED, |part| part.escapings);
            let (converted, escapings) = convert(self, part, escapings)?;
            let start = out.text.len();
            self.append(&mut out.text, &converted)?;
            if let Some(Insertion { at, .. }) = insertion {
                self.insert_from(&mut out, start, at, escapings)?;
            }
        }
        Ok(out)
    }

    /// Returns a string with its characters escaped by `convert`, for `encoding`. It keeps its
    /// insertions, because a part of a JSON text can be protected only together with the rest.
    pub fn converted(
        &mut self,
        text: &Text,
        encoding: Encoding,
        convert: fn(&str) -> String,
    ) -> RenderResult<Value> {
        let is_complete = self.is_complete(text)?;
        let text = if is_complete { self.protected(text)? } else { Text::clone(text) };
        let source = self.marked(&text)?;
        self.pay_to_search(&text)?;
        let mut out = Output::default();
        // The quotes of such a text would become insertions. It is protected already.
        let is_single_quoted = is_complete
            && source.parts().any(|(part, insertion)| insertion.is_none() && part.contains('\''));
        if is_single_quoted {
            self.append_converted(&mut out.text, &text, CONVERTED_BYTE_STEPS, convert)?;
            return self.finish(out.text).map(Value::Text);
        }

        for (part, insertion) in source.parts() {
            let Some(Insertion { at, escapings, .. }) = insertion else {
                self.convert_own_text(&mut out, part, convert)?;
                continue;
            };
            let start = out.text.len();
            self.append_converted(&mut out.text, part, CONVERTED_BYTE_STEPS, convert)?;
            self.insert_from(&mut out, start, at, escapings.after_encoding(encoding))?;
        }
        self.finish_output(out)
    }

    /// Appends converted own text. Its apostrophes become insertions, because `\'` is invalid in
    /// JSON, and only insertions are repaired.
    fn convert_own_text(
        &mut self,
        out: &mut Output,
        own: &str,
        convert: fn(&str) -> String,
    ) -> RenderResult<()> {
        for (index, part) in own.split('\'').enumerate() {
            self.pay(2 * INSERTION_STEPS)?;
            if index > 0 {
                self.pay(4 * INSERTION_STEPS)?;
                self.write_insertion(out, &convert("'"), None)?;
            }
            self.append_converted(&mut out.text, part, CONVERTED_BYTE_STEPS, convert)?;
        }
        Ok(())
    }

    /// Returns a string with its JSON protected, for a method that would hide its structure.
    pub fn protected(&mut self, text: &Text) -> RenderResult<Text> {
        let source = self.marked(text)?;
        if !source.has_own_text() {
            return Ok(Text::clone(text));
        }
        let mut out = Output::default();
        self.write_part(&mut out, &source, text)?;
        let out = self.protect(out, Recipient::Client).map_err(|violation| violation.why)?;
        self.finish_text(out)
    }

    /// Like [`Heap::protected`], but only for a string that is a whole object, array or statement.
    pub fn protected_if_complete(&mut self, text: &Text) -> RenderResult<Text> {
        if self.is_complete(text)? { self.protected(text) } else { Ok(Text::clone(text)) }
    }

    fn is_complete(&mut self, text: &Text) -> RenderResult<bool> {
        if is_bracketed(text) {
            return Ok(true);
        }
        let source = self.marked(text)?;
        if !source.has_marks() {
            return Ok(false);
        }
        let outline = source.outline();
        self.pay(outline.len() * OUTLINE_BYTE_STEPS)?;
        let outline = outline.trim_ascii();
        Ok(is_sql(outline) || is_graphql(outline))
    }
}
