//! Untrusted regular expressions: in templates, and as keys of integration responses.
//!
//! ```text
//! text ──regex-syntax──▶ tree ──program──▶ instructions ──search──▶ matches
//! ```
//!
//! The syntax and the results are those of the crate `regex`. Its engines are not used, because
//! they can neither report their work nor stop at a limit. They also take quadratic time to find
//! all matches, and compile a Unicode class such as `\w` again for each repetition.
//!
//! Invariants:
//!
//! * Compiling and searching charge all their work to a budget.
//! * Finding all matches takes time linear in the text. So Java's lookaround and backreferences are
//!   not supported.
//!
//! Checked by `matches_equal_those_of_the_regex_crate` and `finding_all_matches_takes_linear_time`.

mod classes;
mod program;
mod search;
#[cfg(test)]
mod tests;

use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Hir, Look};

use crate::budget::{Budget, OverBudget};
use crate::pattern::program::Program;
pub(crate) use crate::pattern::search::{Groups, Search};

const BYTES_MAX: usize = 1024;
const NESTED_MAX: u32 = 32;
const STEPS_PER_PATTERN: usize = 4000;
const STEPS_PER_BYTE: usize = 400;

#[derive(Debug, Clone)]
pub struct Pattern(Program);

/// Where a pattern must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Extent {
    Anywhere,
    WholeText,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PatternError {
    #[error("{0}")]
    Invalid(Box<str>),
    #[error(transparent)]
    OverBudget(#[from] OverBudget),
}

impl Pattern {
    pub(crate) fn compile(
        text: &str,
        extent: Extent,
        budget: &mut Budget,
    ) -> Result<Pattern, PatternError> {
        if text.len() > BYTES_MAX {
            return Err(invalid(format_args!("longer than {BYTES_MAX} bytes")));
        }
        budget.pay(STEPS_PER_PATTERN + text.len() * STEPS_PER_BYTE)?;
        let mut parser = ParserBuilder::new().nest_limit(NESTED_MAX).build();
        let mut syntax = parser.parse(text).map_err(invalid)?;
        budget.pay(classes::prepare(&mut syntax))?;
        let mut tree = Translator::new().translate(text, &syntax).map_err(invalid)?;
        if extent == Extent::WholeText {
            tree = Hir::concat(vec![Hir::look(Look::Start), tree, Hir::look(Look::End)]);
        }
        Program::compile(&tree, budget).map(Pattern)
    }

    /// For short texts, such as a status: it has no limit.
    pub fn is_match(&self, text: &str) -> bool {
        self.is_match_within(text, &mut { Budget::UNLIMITED }) == Ok(true)
    }

    pub(crate) fn is_match_within(
        &self,
        text: &str,
        budget: &mut Budget,
    ) -> Result<bool, OverBudget> {
        budget.lend(|budget| Ok(self.search(text, Groups::Skip).next(budget)?.is_some()))
    }

    pub(crate) fn search<'a>(&'a self, text: &'a str, groups: Groups) -> Search<'a> {
        Search::new(&self.0, text, groups)
    }
}

fn invalid(why: impl std::fmt::Display) -> PatternError {
    PatternError::Invalid(why.to_string().into())
}
