//! The methods of strings in templates that take a regular expression, as in Java: `matches`,
//! `replaceAll`, `replaceFirst` and `split`. Each charges its time (in *steps*) and its memory to
//! the budget of the rendering.

use posthorn_types::limits::budget::Budget;

use crate::RenderFault;
use crate::pattern::{
    Difference, Extent, GroupMode, Pattern, PatternError, Replacement, ReplacementPiece,
};
use crate::syntax::tree::Text;
use crate::values::heap::{Heap, RenderResult, Value};
use crate::values::output::Output;

/// The charge for reading a byte of a replacement, which can be part of a group's name.
const REPLACEMENT_BYTE_STEPS: usize = 8;

impl Heap {
    /// Whether the pattern matches the whole text.
    pub fn matches(&mut self, text: &str, pattern: &Text) -> RenderResult<Value> {
        let pattern = self.pattern(pattern, Extent::WholeText)?;
        Ok(Value::Boolean(pattern.is_match_within(text, &mut self.budget)?))
    }

    /// Replaces the first `count` matches of `regex`. The replacement may refer to groups, as in
    /// `$1`.
    pub fn replace(
        &mut self,
        text: &Text,
        regex: &Text,
        replacement: &Text,
        count: usize,
    ) -> RenderResult<Value> {
        let pattern = self.pattern(regex, Extent::Anywhere)?;
        let groups = if replacement.contains('$') { GroupMode::Capture } else { GroupMode::Skip };
        let mut search = pattern.search(text, groups);

        let mut source = self.marked(text)?;
        let new = self.new_text(&mut source, replacement)?;
        let mut replaced = Output::default();
        // The text before this offset is already handled.
        let mut copied = 0;
        for _ in 0..count {
            let Some(found) = search.next(&mut self.budget)? else { break };
            self.write_part(&mut replaced, &source, &text[copied..found.start])?;
            self.pay(replacement.len() * REPLACEMENT_BYTE_STEPS)?;
            for piece in Replacement::new(replacement, &pattern) {
                match piece {
                    ReplacementPiece::Text(literal) => {
                        self.write_replacement(&mut replaced, &source, &found, &new, literal)?;
                    }
                    ReplacementPiece::Group { number, .. } => {
                        let group = search.group(number).unwrap_or_default();
                        self.write_part(&mut replaced, &source, group)?;
                    }
                    ReplacementPiece::Invalid => return Err(RenderFault::Replacement),
                }
            }
            copied = found.end;
        }

        search.end(&mut self.budget);
        self.write_part(&mut replaced, &source, &text[copied..])?;
        self.finish_replaced(replaced, &source, &new)
    }

    /// Splits a text at the matches of `regex`. An empty match at the beginning does not count.
    ///
    /// A positive `limit` is the maximum number of parts. With 0 or less, there is no maximum. 0
    /// also drops the empty strings at the end, unless the text itself is empty.
    pub fn split(&mut self, text: &Text, regex: &Text, limit: i128) -> RenderResult<Value> {
        let pattern = self.pattern(regex, Extent::Anywhere)?;
        let parts_max = usize::try_from(limit).ok().filter(|max| *max > 0).unwrap_or(usize::MAX);
        let mut search = pattern.search(text, GroupMode::Skip);

        let mut parts = Vec::new();
        let mut from = 0;
        while parts.len() + 1 < parts_max
            && let Some(found) = search.next(&mut self.budget)?
        {
            if found.end == 0 {
                continue;
            }
            self.budget.push(&mut parts, &text[from..found.start])?;
            from = found.end;
        }
        search.end(&mut self.budget);
        self.budget.push(&mut parts, &text[from..])?;
        while limit == 0 && !text.is_empty() && parts.last().is_some_and(|part| part.is_empty()) {
            parts.pop();
        }

        let mut items = self.allocate_items(parts.len())?;
        let source = self.marked(text)?;
        for part in &parts {
            items.push(self.copy_part(&source, part)?);
        }
        self.budget.release(parts.capacity() * size_of::<&str>());
        self.new_list(items)
    }
}

/// Checks a constant pattern, and its replacement if that is constant too.
///
/// Returns the error with which each use of the pattern fails, or else a way in which its result
/// can differ from Java's. The check takes its steps from the budget, and finds nothing once they
/// are used up.
pub(crate) fn check_pattern(
    text: &str,
    replacement: Option<&str>,
    budget: &mut Budget,
) -> RenderResult<Option<Difference>> {
    let pattern = match budget
        .with_temporary_memory(|budget| Pattern::compile(text, Extent::Anywhere, budget))
    {
        Ok(pattern) => pattern,
        Err(PatternError::Invalid(why)) => return Err(RenderFault::Pattern(why)),
        Err(PatternError::OverBudget(_)) => return Ok(None),
    };
    let pieces = || Replacement::new(replacement.unwrap_or_default(), &pattern);
    if pieces().any(|piece| matches!(piece, ReplacementPiece::Invalid)) {
        return Err(RenderFault::Replacement);
    }
    Ok(pieces().difference().or_else(|| pattern.difference().cloned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(pattern: &str, replacement: Option<&str>) -> RenderResult<Option<Difference>> {
        check_pattern(pattern, replacement, &mut { Budget::UNLIMITED })
    }

    #[test]
    fn a_check_names_the_differences_from_java() {
        for (pattern, replacement, expected) in [
            (r"(?i)\w\d+\s\bé", None, None),
            ("(a)+(?:(b)c)?", Some(r"$1$2$10\$5"), None),
            ("[a-c&&[^b]&&[^c]&]", None, Some(Difference::StrayAmpersand)),
            ("[a-c&&]", None, Some(Difference::StrayAmpersand)),
            (r"\w[[:alpha:]]", None, Some(Difference::RustSyntax("[:alpha:]".into()))),
            ("(?:(a)b)*", Some("$1"), Some(Difference::RepeatedGroup("$1".into()))),
        ] {
            assert_eq!(check(pattern, replacement), Ok(expected), "{pattern}");
        }
    }

    #[test]
    fn a_check_reports_a_pattern_that_fails() {
        let why = "lookahead and lookbehind are not supported, after `a(?=`";
        assert_eq!(check("a(?=b)", None), Err(RenderFault::Pattern(why.into())));
        for replacement in ["<$5>", "${b}", "${a", "5 $", r"\"] {
            assert_eq!(check("(?<a>a)", Some(replacement)), Err(RenderFault::Replacement));
        }
    }
}
