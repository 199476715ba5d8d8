//! Mapping templates, which convert clients' messages to requests for *integrations* (backends),
//! and their responses to messages for clients.
//!
//! The language is Apache Velocity (VTL 1.7), as in AWS API Gateway, with API Gateway's variables
//! `$input`, `$context`, `$stageVariables` and `$util`.
//!
//! ```text
//! text ──parse──▶ Template ──render(Source, RenderLimits)──▶ text
//! ```
//!
//! The results are those of Velocity in Java, which `tests/java` checks. `docs/spec/templates.md`
//! lists the differences that remain. [`Template::flaws`] finds the differences that are visible in
//! a template's text.
//!
//! Invariants:
//!
//! * No template can panic, run forever or use unlimited memory: see [`RenderLimits`].
//! * Rendering has no side effects and depends only on its arguments.
//! * A printed value cannot change the JSON, form, SQL or GraphQL around it.
//!
//! Checked by `no_template_panics_or_runs_without_bound`,
//! `no_statement_panics_or_runs_without_bound`, `no_template_costs_more_than_its_budget` and
//! `no_clients_text_changes_the_members_of_a_templates_json_or_form`.
//!
//! Not supported: `#parse`, `#include`, `#evaluate` and macros, which API Gateway also leaves in
//! the text unchanged; lookaround and backreferences in regular expressions, which could take
//! exponential time.

mod flaws;
mod methods;
pub mod pattern;
mod render;
mod syntax;
mod values;
mod variables;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use posthorn_jsonpath::PathFault;
use posthorn_types::http_fields::HttpFields;
use posthorn_types::limits::budget::{Budget, OverBudget};

pub use crate::flaws::{Flaw, FlawKind, JavaDifference};
use crate::render::evaluate::Evaluator;
pub use crate::syntax::tree::Position;
use crate::syntax::tree::TemplateNode;
use crate::syntax::walk::{TreePart, walk};
use crate::syntax::{parse, tree};
use crate::values::output::Insertion;
pub use crate::variables::json::PathDifference;

/// The maximum size of a template, as in API Gateway.
pub const TEMPLATE_BYTES_MAX: usize = 300 * 1024;

/// A parsed template.
#[derive(Debug, PartialEq)]
pub struct Template {
    nodes: tree::Block,
    /// A difference from Velocity that the parser has noticed, and that the tree does not show.
    syntax_flaw: Option<Flaw>,
    has_status_with_trailing_comma: bool,
}

/// The values of a template's variables.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    /// The body of the message or of the integration's response: `$input.body`, `.json(…)` and
    /// `.path(…)`.
    pub body: &'a str,
    /// The headers in `$input.params()`. Only a client's handshake (`$connect`) has any.
    pub headers: &'a HttpFields<'a>,
    /// The query parameters in `$input.params()`. Only `$connect` has any.
    pub query: &'a HttpFields<'a>,
    /// `$context`, as a JSON object.
    pub context: &'a str,
    /// `$stageVariables`: the values that are configured for this instance of the API.
    pub stage_variables: &'a BTreeMap<String, String>,
    /// The initial content of `$context.requestOverride`. A response template gets the overrides of
    /// the request template.
    pub overrides: Option<&'a Overrides>,
}

/// The reader of a template's output. Only the output for a backend can be a form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recipient {
    Backend,
    Client,
}

/// The result of a template.
#[derive(Debug, Default)]
pub struct Rendered {
    pub text: String,
    pub overrides: Overrides,
}

/// The parameters in `$context.requestOverride`: its `header`, `querystring` and `path`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overrides {
    pub headers: Vec<(String, String)>,
    pub query: Vec<(String, String)>,
    pub path: Vec<(String, String)>,
    /// The insertions of each value above, in order, if they are known. They tell a response
    /// template what has been escaped.
    insertions: Vec<Option<Vec<Insertion>>>,
}

/// Limits beyond which rendering fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenderLimits {
    /// Maximum length of the result and of every intermediate string.
    pub output_bytes_max: usize,
    /// Maximum number of iterations of one `#foreach`.
    pub iterations_max: u32,
    /// The limit of time, counted in steps, and of memory.
    pub budget: Budget,
}

/// Why a text is not a valid template, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {}, column {}: {why}", .at.line, .at.column)]
pub struct ParseError {
    pub at: Position,
    pub why: ParseFault,
}

/// The reason in a [`ParseError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseFault {
    #[error("the template has more than {TEMPLATE_BYTES_MAX} bytes")]
    TooLong,
    #[error("nested too deeply")]
    TooDeep,
    #[error("#end, #else or #elseif without a matching directive")]
    Stray,
    #[error("not closed: `{0}` is missing")]
    Unclosed(&'static str),
    #[error("unclosed quote")]
    Unquoted,
    #[error("expected `{0}`")]
    Expected(&'static str),
    #[error("expected a value: a reference, a string in quotes, a number, a list or a map")]
    NotAnExpression,
    #[error("expected a name without properties, such as `$item`")]
    NotAName,
    #[error("the number is too large")]
    Number,
}

/// Why a template could not be rendered, and where.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {}, column {}: {why}", .at.line, .at.column)]
pub struct RenderError {
    pub at: Position,
    pub why: RenderFault,
}

/// The reason in a [`RenderError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenderFault {
    #[error("a string is longer than {bytes_max} bytes")]
    TooLong { bytes_max: usize },
    #[error("a loop runs more than {iterations_max} times")]
    TooManyIterations { iterations_max: u32 },
    #[error("the template needs too much time or memory")]
    TooMuchWork,
    #[error("nested too deeply: a block, list or map may contain itself")]
    TooDeep,
    #[error("the result of a calculation is too large")]
    Overflow,
    #[error("index {index} is out of range for length {length}")]
    OutOfRange { index: i128, length: usize },
    #[error("invalid or unsupported regular expression: {0}")]
    Pattern(Box<str>),
    #[error(
        "a `$` in the replacement names no group, or a backslash ends it. Write `\\$` or `\\\\`"
    )]
    Replacement,
    #[error("`{path}`, at byte {at}: {why}")]
    Path { path: Box<str>, at: usize, why: PathFault },
    #[error("not JSON")]
    NotJson,
    #[error("the body begins like JSON, but is invalid or has more than 64 levels")]
    UnreadableBody,
    #[error("not an integer")]
    NotInteger,
    #[error("not a finite decimal number")]
    NotDecimal,
    #[error("only numbers are less or greater than each other. Parse a string first")]
    NotComparable,
    #[error("this comparison needs a value that the client's identity lacks")]
    MissingIdentity,
    #[error("a condition depends on this call or calculation, but a value here has the wrong type")]
    WrongType,
    #[error("this value would change the JSON around it. Put it in quotes, or use `$input.json`")]
    NotJsonValue,
    #[error(
        "only a part of this value is escaped. Use `$util.escapeJavaScript` or `$util.urlEncode`"
    )]
    PartlyEscaped,
    #[error("this value would add parameters to the form. Use `$util.urlEncode`")]
    AddsParameters,
    #[error(
        "this value would change the statement around it. Pass it in GraphQL's `variables`, or as \
         a parameter of the SQL"
    )]
    ChangesStatement,
    #[error("this value repeats a name that the template sets itself")]
    RepeatsName,
    #[error("not base64")]
    NotBase64,
    #[error("the context is not a JSON object")]
    Context,
    #[error("cannot assign a value to this reference")]
    NotAssignable,
}

impl From<OverBudget> for RenderFault {
    fn from(OverBudget: OverBudget) -> RenderFault {
        RenderFault::TooMuchWork
    }
}

impl Default for RenderLimits {
    fn default() -> RenderLimits {
        RenderLimits {
            output_bytes_max: 1 << 20,
            iterations_max: 1000,
            // The budget grows with the size of the body. This is the smallest one.
            budget: Budget::for_mapping(0),
        }
    }
}

impl Template {
    pub fn parse(text: &str) -> Result<Template, ParseError> {
        if text.len() > TEMPLATE_BYTES_MAX {
            let at = Position { line: 1, column: 1 };
            return Err(ParseError { at, why: ParseFault::TooLong });
        }
        let (nodes, syntax_flaw) = parse::parse(text)?;
        let has_status_with_trailing_comma =
            text.contains("statusCode") && has_trailing_comma(&nodes);
        Ok(Template { nodes, syntax_flaw, has_status_with_trailing_comma })
    }

    /// Whether the template's own text has a mock's status with a trailing comma, as in
    /// `{"statusCode": 200,}`.
    pub fn has_status_with_trailing_comma(&self) -> bool {
        self.has_status_with_trailing_comma
    }

    /// Finds the places that the template's author should be warned of, in the order of the text.
    pub fn flaws(&self) -> Vec<Flaw> {
        let mut flaws = flaws::find(&self.nodes);
        flaws.extend(self.syntax_flaw.clone());
        flaws.sort_by_key(|flaw| flaw.at);
        flaws.dedup();
        flaws
    }

    /// Renders a request with the variables of `source`. Fails if it exceeds `limits`.
    pub fn render(
        &self,
        source: &Source<'_>,
        limits: RenderLimits,
    ) -> Result<Rendered, RenderError> {
        let mut remaining = limits;
        self.render_spending(source, Recipient::Backend, &mut remaining)
    }

    /// Renders with the default limits, and charges the steps to `budget`.
    pub fn render_within(
        &self,
        source: &Source<'_>,
        recipient: Recipient,
        budget: &mut Budget,
    ) -> Result<Rendered, RenderError> {
        let mut limits = RenderLimits { budget: *budget, ..RenderLimits::default() };
        let rendered = self.render_spending(source, recipient, &mut limits);
        *budget = limits.budget;
        rendered
    }

    /// Renders, and subtracts the used steps from `limits`.
    fn render_spending(
        &self,
        source: &Source<'_>,
        recipient: Recipient,
        limits: &mut RenderLimits,
    ) -> Result<Rendered, RenderError> {
        let mut evaluator = Evaluator::new(source, *limits);
        let rendered = evaluator.render(&self.nodes, recipient);
        // Used steps stay spent. The memory is free again.
        limits.budget = Budget::new(evaluator.steps_left(), limits.budget.bytes());
        rendered
    }
}

/// Whether a literal text of the template ends with a comma and a closing brace.
fn has_trailing_comma(nodes: &[TemplateNode]) -> bool {
    let mut is_found = false;
    walk(nodes, &mut |part| {
        if let TreePart::Node(TemplateNode::Text(text)) = part
            && let Some(members) = text.trim_end().strip_suffix('}')
        {
            is_found |= members.trim_end().ends_with(',');
        }
    });
    is_found
}
