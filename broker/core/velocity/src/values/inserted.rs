//! Escapes one [insertion](super::output) for the string or the form that it is in.

use std::borrow::Cow;

use posthorn_jsonpath::document::SCAN_STEPS;
use posthorn_types::json::{self, quoted::plain_end};
use posthorn_types::limits::budget::{Budget, OverBudget};

use crate::RenderFault;
use crate::syntax::tree::Position;
use crate::values::encoding::{Encoding, Escapings};
use crate::values::shapes::is_bracketed;
use crate::values::statements::Language;

/// The charge to the budget for an insertion or a name, besides that for its bytes.
pub(super) const PART_STEPS: usize = 150;
/// The charge for each byte of a text whose apostrophes are repaired.
const REPAIRED_BYTE_STEPS: usize = 12;

/// Why a text could not be protected.
#[derive(Debug)]
pub(crate) struct Violation {
    /// The reference that has printed the insertion, if it is known.
    pub at: Option<Position>,
    pub why: RenderFault,
}

/// An insertion with its text.
pub(super) struct Inserted<'a> {
    /// Owned if it has been changed.
    pub text: Cow<'a, str>,
    pub at: Option<Position>,
    pub escapings: Escapings,
}

impl Inserted<'_> {
    /// Whether the template has escaped the text for a language in which `\` is no escape.
    pub fn has_only_doubled_apostrophes(&self, budget: &mut Budget) -> Result<bool, OverBudget> {
        if !self.escapings.has_doubled_apostrophes {
            return Ok(false);
        }
        budget.pay(self.text.len() * REPAIRED_BYTE_STEPS)?;
        Ok(self.text.split("''").all(|part| !part.contains('\'')))
    }

    /// Makes the text a valid part of a string.
    pub fn make_string_part(
        &mut self,
        encoding: Encoding,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        if !self.escapings.includes(encoding) {
            return Ok(self.encode(encoding, budget)?);
        }
        if is_string_part(&self.text, encoding, budget)? {
            return Ok(());
        }
        if encoding == Encoding::DoubleQuoted {
            budget.pay(self.text.len() * REPAIRED_BYTE_STEPS)?;
            let repaired = repair_escapes(&self.text);
            budget.hold(repaired.capacity())?;
            if is_string_part(&repaired, encoding, budget)? {
                self.text = repaired.into();
                return Ok(());
            }
        }
        // Escaping it again would show its escapes to the recipient, which suits only JSON.
        budget.pay(self.text.len() * SCAN_STEPS)?;
        if self.text.contains('\\') && json::parse(&self.text).is_err() {
            return Err(self.violation(RenderFault::PartlyEscaped));
        }
        Ok(self.encode(encoding, budget)?)
    }

    /// Makes the text a part of a string or a quoted name in SQL.
    pub fn make_sql_string_part(
        &mut self,
        quote: u8,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        budget.pay(self.text.len() * REPAIRED_BYTE_STEPS)?;
        let has_apostrophe = quote == b'\'' && self.text.contains('\'');
        if has_apostrophe && !self.has_only_doubled_apostrophes(budget)? {
            budget.pay(2 * self.text.len() * REPAIRED_BYTE_STEPS)?;
            // Only some dialects know `\'`, but all know `''`.
            if self.escapings.includes(Encoding::SingleQuoted) {
                self.text = repair_escapes(&self.text).into();
            }
            self.text = self.text.replace('\'', "''").into();
            self.escapings.has_doubled_apostrophes = true;
            budget.hold(self.text.len())?;
        }
        let string = format!("{0}{1}{0}", char::from(quote), self.text);
        if Language::Sql.string_length(&string) != Some(string.len()) {
            return Err(self.violation(RenderFault::ChangesStatement));
        }
        Ok(())
    }

    /// Escapes an object or an array of which the template has escaped only the quotes. Fails for
    /// any other text, because its own backslashes cannot be told from the template's.
    pub fn finish_escaping_json(
        &mut self,
        encoding: Encoding,
        budget: &mut Budget,
    ) -> Result<(), Violation> {
        budget.pay(self.text.len() * (REPAIRED_BYTE_STEPS + SCAN_STEPS))?;
        budget.hold(self.text.len())?;
        let original = self.text.replace("\\\"", "\"");
        let has_only_escaped_quotes =
            self.text.len() - original.len() == original.matches('"').count();
        if !(has_only_escaped_quotes && is_bracketed(&original) && json::parse(&original).is_ok()) {
            return Err(self.violation(RenderFault::PartlyEscaped));
        }
        self.text = original.into();
        Ok(self.encode(encoding, budget)?)
    }

    pub fn encode(&mut self, encoding: Encoding, budget: &mut Budget) -> Result<(), OverBudget> {
        self.text = encoding.encode(&self.text, budget)?.into();
        self.escapings = self.escapings.after_encoding(encoding);
        Ok(())
    }

    pub fn violation(&self, why: RenderFault) -> Violation {
        Violation { at: self.at, why }
    }
}

impl From<RenderFault> for Violation {
    fn from(why: RenderFault) -> Violation {
        Violation { at: None, why }
    }
}

impl From<OverBudget> for Violation {
    fn from(OverBudget: OverBudget) -> Violation {
        RenderFault::TooMuchWork.into()
    }
}

/// Whether a text means the same in a string of this kind, whether or not it has been escaped.
pub(super) fn is_plain(
    text: &str,
    encoding: Encoding,
    budget: &mut Budget,
) -> Result<bool, OverBudget> {
    budget.pay(text.len() / 2)?;
    if encoding == Encoding::SingleQuoted {
        return Ok(!text.contains('\'') && !text.contains('\\'));
    }
    Ok(plain_end(text.as_bytes(), 0) == text.len())
}

/// Whether a text is valid between the quotes of a string of this kind.
fn is_string_part(text: &str, encoding: Encoding, budget: &mut Budget) -> Result<bool, OverBudget> {
    if encoding == Encoding::SingleQuoted {
        return Ok(encoding.decode(text, budget)?.is_some());
    }
    budget.pay(PART_STEPS + text.len() * (SCAN_STEPS + 1))?;
    Ok(json::parse(&format!("\"{text}\"")).is_ok())
}

/// Replaces each escape `\'` with `'`, and escapes the control characters that a template has left.
fn repair_escapes(text: &str) -> String {
    let mut repaired = String::with_capacity(text.len());
    let mut follows_backslash = false;
    for character in text.chars() {
        if follows_backslash && character == '\'' {
            repaired.pop();
        }
        if character < ' ' && !follows_backslash {
            let digits = [u32::from(character) / 16, u32::from(character) % 16];
            repaired.push_str("\\u00");
            repaired.extend(digits.into_iter().filter_map(|digit| char::from_digit(digit, 16)));
        } else {
            repaired.push(character);
        }
        follows_backslash = !follows_backslash && character == '\\';
    }
    repaired
}
