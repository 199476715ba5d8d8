//! Finds the *flaws* of a Velocity template: the places that its author should be warned of,
//! because they fail, have no effect, or differ from AWS API Gateway.
//!
//! A flaw never makes a template invalid, because messages may never reach its place.

mod queries;

use std::fmt;

use posthorn_types::limits::budget::Budget;

use crate::RenderFault;
use crate::methods::patterns::check_pattern;
use crate::methods::{self, format};
use crate::pattern::Difference as PatternDifference;
use crate::syntax::tree::{
    Expression, ExpressionKind, Operator, Position, Reference, ReferenceStep, TemplateNode,
};
use crate::syntax::walk::{TreePart, walk};
use crate::variables::json::{PathDifference, check_path};

/// The budget for compiling the constant regular expressions of one template, in steps of work and
/// in bytes. Any further ones are not checked.
const PATTERN_BUDGET: Budget = Budget::new(50_000_000, 12 << 20);

/// A place in a template that fails, or that may not do what its author expects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flaw {
    pub at: Position,
    pub kind: FlawKind,
}

/// The problem at a [`Flaw`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FlawKind {
    /// Rendering fails whenever it gets here.
    #[error("{0}")]
    Fails(RenderFault),
    #[error("no value has a method `{0}`, so the call prints nothing, and fails in a condition")]
    UnknownMethod(Box<str>),
    #[error(
        "the format prints nothing: only %s, %d, %x, %o, %f, %b, %c, %n and %% are supported, \
         with the flags `-+ 0,`"
    )]
    UnsupportedFormat,
    #[error("a WebSocket API has no `$context.responseOverride`, so setting a member of it fails")]
    ResponseOverride,
    #[error("a string, a number, a list or a calculation is always false as a condition")]
    ConstantCondition,
    #[error(
        "a client could change this query, because its language is unknown. Pass the value in a \
         member of its own, like GraphQL's `variables` or PartiQL's `Parameters`"
    )]
    UnknownQuery,
    #[error("differs from API Gateway: {0}")]
    Differs(JavaDifference),
}

/// A difference from Java that a template's text shows. In the texts, "here" is Posthorn, and
/// "there" is API Gateway.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JavaDifference {
    #[error("a property cannot begin with `_` there. Write ['{0}']")]
    UnderscoreProperty(Box<str>),
    #[error("references in parentheses after `#name` are printed unchanged there")]
    ArgumentsAfterSpace,
    #[error("characters directly beside this `$`, `#` or reference are lost or misread there")]
    AdjacentCharacters,
    #[error("the result of `charAt` has no methods of strings there. Use `substring`")]
    MethodOfCharacter,
    #[error("the result of `{0}` prints as a list here, and as a memory address there")]
    PrintedArray(Box<str>),
    #[error(transparent)]
    Pattern(PatternDifference),
    #[error(transparent)]
    Path(PathDifference),
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if matches!(self.kind, FlawKind::Fails(_)) {
            f.write_str("will fail at ")?;
        }
        write!(f, "line {}, column {}: {}", self.at.line, self.at.column, self.kind)
    }
}

/// Returns the flaws in a template's tree, in no particular order.
pub(super) fn find(nodes: &[TemplateNode]) -> Vec<Flaw> {
    let mut finder = FlawFinder { found: Vec::new(), pattern_budget: PATTERN_BUDGET };
    walk(nodes, &mut |part| match part {
        TreePart::Node(node) => finder.check_node(node),
        TreePart::Expression(expression) => finder.check_expression(expression),
        TreePart::Reference(reference) => finder.check_reference(reference),
    });
    for at in queries::unprotected_references(nodes) {
        finder.add(at, FlawKind::UnknownQuery);
    }
    finder.found
}

/// Collects flaws during a walk over the tree.
struct FlawFinder {
    found: Vec<Flaw>,
    pattern_budget: Budget,
}

impl FlawFinder {
    fn check_node(&mut self, node: &TemplateNode) {
        match node {
            TemplateNode::If { branches, .. } => {
                for (condition, _) in branches {
                    self.check_condition(condition);
                }
            }
            TemplateNode::Set { target, .. } => {
                if let ("context", [ReferenceStep::Property(name), ..]) =
                    (&*target.name, &*target.steps)
                    && &**name == "responseOverride"
                {
                    self.add(target.at, FlawKind::ResponseOverride);
                }
                if let Some(ReferenceStep::Method(..)) = target.steps.last() {
                    self.add(target.at, FlawKind::Fails(RenderFault::NotAssignable));
                }
            }
            TemplateNode::Reference(reference) => {
                // In Java, these methods return arrays, which print as memory addresses.
                if let Some(ReferenceStep::Method(name, _)) = reference.steps.last()
                    && matches!(&**name, "split" | "toArray" | "toCharArray" | "getBytes")
                {
                    self.add_difference(
                        reference.at,
                        JavaDifference::PrintedArray((**name).into()),
                    );
                }
            }
            TemplateNode::Text(_)
            | TemplateNode::Foreach { .. }
            | TemplateNode::Define { .. }
            | TemplateNode::Break(_)
            | TemplateNode::Stop => {}
        }
    }

    fn check_expression(&mut self, expression: &Expression) {
        match &expression.kind {
            ExpressionKind::Not(inner) => self.check_condition(inner),
            ExpressionKind::Binary(Operator::And | Operator::Or, left, right) => {
                self.check_condition(left);
                self.check_condition(right);
            }
            _ => {}
        }
    }

    fn check_condition(&mut self, condition: &Expression) {
        if !condition.can_be_true() {
            self.add(condition.at, FlawKind::ConstantCondition);
        }
    }

    fn check_reference(&mut self, reference: &Reference) {
        let at = reference.at;
        let mut previous_method = None;
        for step in &reference.steps {
            match step {
                ReferenceStep::Property(name) if name.starts_with('_') => {
                    self.add_difference(at, JavaDifference::UnderscoreProperty((**name).into()));
                }
                ReferenceStep::Method(name, arguments) => {
                    self.check_call(reference, name, arguments);
                    // In Java, `charAt` returns a character and not a string.
                    if previous_method == Some("charAt") && &**name != "toString" {
                        self.add_difference(at, JavaDifference::MethodOfCharacter);
                    }
                }
                ReferenceStep::Property(_) | ReferenceStep::Index(_) => {}
            }
            previous_method =
                if let ReferenceStep::Method(name, _) = step { Some(&**name) } else { None };
        }
    }

    /// Checks that a method exists, and validates its first argument if that is a constant path,
    /// pattern or format.
    fn check_call(&mut self, reference: &Reference, method: &str, arguments: &[Expression]) {
        let at = reference.at;
        let exists = match &*reference.name {
            "util" if reference.steps.len() == 1 => methods::UTILITIES.contains(&method),
            _ => methods::exists(method),
        };
        if !exists {
            self.add(at, FlawKind::UnknownMethod(method.into()));
        }

        let Some(first_argument) = arguments.first().and_then(constant_text) else { return };
        match method {
            "json" | "path" if &*reference.name == "input" => match check_path(first_argument) {
                Ok(None) => {}
                Ok(Some(difference)) => self.add_difference(at, JavaDifference::Path(difference)),
                Err(fault) => self.add(at, FlawKind::Fails(fault)),
            },
            "matches" | "split" => self.check_pattern(at, first_argument, None),
            "replaceAll" | "replaceFirst" => {
                self.check_pattern(at, first_argument, arguments.get(1).and_then(constant_text));
            }
            "format" if !format::is_supported(first_argument) => {
                self.add(at, FlawKind::UnsupportedFormat);
            }
            _ => {}
        }
    }

    /// Checks a constant regular expression, and its replacement if that is constant too.
    fn check_pattern(&mut self, at: Position, pattern: &str, replacement: Option<&str>) {
        match check_pattern(pattern, replacement, &mut self.pattern_budget) {
            Ok(None) => {}
            Ok(Some(difference)) => self.add_difference(at, JavaDifference::Pattern(difference)),
            Err(fault) => self.add(at, FlawKind::Fails(fault)),
        }
    }

    fn add_difference(&mut self, at: Position, difference: JavaDifference) {
        self.add(at, FlawKind::Differs(difference));
    }

    fn add(&mut self, at: Position, kind: FlawKind) {
        self.found.push(Flaw { at, kind });
    }
}

/// Returns the text of a string literal that contains no reference or directive.
fn constant_text(expression: &Expression) -> Option<&str> {
    match &expression.kind {
        ExpressionKind::Text(text) => Some(text),
        ExpressionKind::Interpolated(block) if let [TemplateNode::Text(text)] = &**block => {
            Some(text)
        }
        _ => None,
    }
}
