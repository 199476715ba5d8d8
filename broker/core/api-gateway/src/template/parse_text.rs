//! Parses what stands between directives: text, escapes, comments and printed references.
//!
//! * A backslash is special only before an active reference or directive, which it escapes. Two
//!   backslashes there result in one.
//! * Text before `#set` is dropped if it has only spaces and tabs, without a line break.
//! * An unknown `#name(…)` is text, including the content of its parentheses.

use crate::template::ParseFault;
use crate::template::flaws::Difference;
use crate::template::parse::{At, Directive, Parser, begins_name, begins_reference, directive_of};
use crate::template::tree::{Node, Position};

impl Parser<'_> {
    /// Reads the text up to the next character that can have a special meaning.
    pub(super) fn text_before_sign(&mut self, plain: &mut String) {
        let rest = self.rest();
        let (text, after) = rest.split_at(rest.find(['$', '#', '\\']).unwrap_or(rest.len()));
        self.at += text.len();

        let is_before_set = matches!(directive_of(after), Some((Directive::Set, _)));
        if !(is_before_set && text.trim_start_matches([' ', '\t']).is_empty()) {
            plain.push_str(text);
        }
    }

    /// Reads a run of dollar signs and backslashes, and the reference that follows it, if any.
    ///
    /// Only the backslashes at the beginning of the run are special. An odd number of them escapes
    /// the reference or the directive that follows.
    pub(super) fn signs(&mut self, plain: &mut String) -> At<Option<Node>> {
        let rest = self.rest();
        let run = &rest[..rest.len() - rest.trim_start_matches(['$', '\\']).len()];
        let backslashes = run.len() - run.trim_start_matches('\\').len();
        let is_escaped = backslashes % 2 == 1;

        if run.ends_with('$') && begins_reference(&rest[run.len() - 1..]) {
            plain.push_str(&run[..backslashes / 2]);
            self.at += run.len() - 1;
            if is_escaped {
                self.escaped_reference(plain);
                return Ok(None);
            }
            plain.push_str(&run[backslashes..run.len() - 1]);
            return self.printed_reference();
        }

        let at = self.position();
        self.at += run.len();
        let next = self.rest();
        let is_before_directive = directive_of(next.trim_start_matches([' ', '\t'])).is_some();
        if run.ends_with('$') && is_before_directive
            || run.ends_with("$\\") && next.starts_with('!')
        {
            self.note_difference(at, Difference::AdjacentCharacters);
        }
        let backslashes = run.len() - run.trim_end_matches('\\').len();
        match directive_of(self.rest()) {
            // Velocity does not halve an even number of backslashes before `#set`.
            Some((Directive::Set, _)) if backslashes.is_multiple_of(2) => plain.push_str(run),
            Some((_, length)) => {
                plain.push_str(&run[..run.len() - backslashes.div_ceil(2)]);
                if backslashes % 2 == 1 {
                    plain.push_str(&self.rest()[..length]);
                    self.at += length;
                }
            }
            None => {
                plain.push_str(run);
                // An escaped name that is no directive stays text, and has no arguments.
                if backslashes % 2 == 1
                    && self
                        .rest()
                        .strip_prefix('#')
                        .is_some_and(|name| name.starts_with(begins_name))
                {
                    self.at += 1;
                    plain.push('#');
                    plain.push_str(self.name().unwrap_or_default());
                }
            }
        }
        Ok(None)
    }

    fn printed_reference(&mut self) -> At<Option<Node>> {
        let Some(reference) = self.reference()? else { return Ok(None) };
        // Velocity reads on as if the reference went on, unless a bracket has ended it.
        let is_open = !self.text[..self.at].ends_with(['}', ')', ']']);
        let next = self.rest();
        let is_before_comment = next.starts_with("##") && !reference.steps.is_empty();
        let is_before_braces =
            next.strip_prefix('{').is_some_and(|name| name.starts_with(begins_name));
        if is_open && (is_before_comment || is_before_braces) {
            self.note_difference(reference.at, Difference::AdjacentCharacters);
        }
        Ok(Some(Node::Reference(reference)))
    }

    /// Reads a reference after a backslash as text. If it is malformed, that is only its dollar
    /// sign.
    fn escaped_reference(&mut self, plain: &mut String) {
        let start = self.at;
        if self.optional_reference().is_none() {
            self.at += 1;
        }
        plain.push_str(&self.text[start..self.at]);
    }

    /// Parses a comment, literal text or an unknown name.
    pub(super) fn not_a_directive(&mut self, plain: &mut String) -> At<()> {
        let (start, at) = (self.at, self.position());
        if self.take("##") {
            self.at += self.rest().find(['\n', '\r']).unwrap_or(self.rest().len());
            self.end_line();
        } else if self.take("#*") {
            self.skip_behind("*#", at)?;
        } else if self.take("#[[") {
            let inside = self.at;
            self.skip_behind("]]#", at)?;
            plain.push_str(&self.text[inside..self.at - 3]);
        } else {
            self.at += 1;
            self.unknown_directive(at)?;
            plain.push_str(&self.text[start..self.at]);
        }
        Ok(())
    }

    /// Moves past the name or the number after a number sign, and past the arguments of a name.
    /// Velocity does not take these for text, so spaces between them and `#set` are dropped.
    fn unknown_directive(&mut self, at: Position) -> At<()> {
        if self.name().is_none() {
            self.at += self.rest().bytes().take_while(u8::is_ascii_digit).count();
            return Ok(());
        }
        if self.peek() == Some('(') {
            self.skip_parentheses()?;
            self.end_line();
            return Ok(());
        }
        if self.rest().trim_start_matches([' ', '\t']).starts_with("($") {
            self.note_difference(at, Difference::ArgumentsAfterSpace);
        }
        Ok(())
    }

    fn skip_behind(&mut self, closing: &'static str, at: Position) -> At<()> {
        let length = self.rest().find(closing);
        let length = length.ok_or_else(|| self.fault_at(at, ParseFault::Unclosed(closing)))?;
        self.at += length + closing.len();
        Ok(())
    }
}
