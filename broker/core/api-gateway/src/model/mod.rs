//! Models: JSON Schemas (draft 4) that a message must match before its backend is called.
//!
//! The `jsonschema` crate ("the library") validates the message. A schema can make that arbitrarily
//! expensive, and the library has no limits. So it reads the message through a `Meter`, which
//! counts each access to a value (a *look*), and stops the validation at a limit. The costs that a
//! meter cannot see are estimated from the schema beforehand, in its `Outline`. The caller's limit
//! is in *steps*, a smaller unit of work, and is converted to looks.
//!
//! A route can have several models. Its *selection expression* computes the name of the model for
//! each message.
//!
//! Invariants:
//!
//! * A schema is self-contained: it cannot refer to other documents.
//! * A validation takes at most the steps of its [`Allowance`], whatever the schema. Its memory and
//!   its stack are limited, too.
//!
//! Checked by `invalid_and_unsupported_schemas_are_rejected`,
//! `expensive_messages_get_an_error` and `circular_schemas_do_not_loop_forever`.
//!
//! Where API Gateway's documentation leaves a choice: a message counts as JSON if [the parser for
//! routes](posthorn_types::json) accepts it, and its numbers fit a double. Text that is not JSON
//! matches no model. If the selection expression has no result, or a result that names no model,
//! the model `$default` applies.

mod brackets;
mod keywords;
mod meter;
mod metered;
mod name_patterns;
mod pattern;
mod pattern_table;
mod schema_costs;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use jsonschema::{Draft, PatternOptions, Validator};
use posthorn_types::json::{self, tree};
use posthorn_types::limits::budget::{Allowance, LIMIT_ADVICE, OverBudget};
use posthorn_types::message::websocket::{Message, MessageKind};
use serde_json::Value;

use crate::mapping::templates::TemplateTable;
pub use crate::model::brackets::escape_first_brackets;
pub use crate::model::keywords::{IgnoredKeyword, ignored_keywords};
use crate::model::meter::{Exhausted, Meter, MeterLimits};
use crate::model::metered::{Metered, MeteredJson};
use crate::model::pattern::Patterns;
pub use crate::model::schema_costs::ExceededLimit;
use crate::model::schema_costs::Outline;
use crate::route::expression::RequestBody;

/// The maximum size of a schema, as in API Gateway.
pub const SCHEMA_BYTES_MAX: usize = 32 * 1024;
/// The maximum memory of one compiled regular expression.
const PATTERN_BYTES_MAX: usize = 1 << 20;
/// Each thread keeps a DFA of this size for each pattern of `patternProperties`.
const NAME_DFA_BYTES_MAX: usize = 32 * 1024;
/// The default limit of one validation, in the steps of a [budget](posthorn_types::limits::budget).
const DEFAULT_STEPS: u64 = 384_000_000;
/// The default limit for each byte of a message. It applies instead of `DEFAULT_STEPS` if it gives
/// more steps, as it does for large messages.
const STEPS_PER_BYTE: u64 = 256;
/// The steps of the budget that one look at a value may take. The meter counts in looks.
const STEPS_PER_LOOK: u64 = 8;
/// The cost of building the tree of a message.
const PARSE_STEPS_PER_BYTE: u64 = 24;
/// The limit for finding the rule that an invalid message violates.
const EXPLANATION_LOOKS_MAX: usize = 4_000_000;
/// The memory of all errors that the library collects to explain one message.
const ERRORS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The longest chain of subschemas for which a failure is explained. The library's stack frames are
/// much larger while it collects errors.
const EXPLAINED_CHAIN_MAX: usize = 32;
const TOO_EXPENSIVE: &str = "the validation is too expensive";
const TOO_COMPLEX: &str = "the model is too complex";
const NO_MATCH: &str = "value does not match the model";
const NO_MODEL: &str = "no model applies to the message";

/// A compiled schema.
#[derive(Clone)]
pub struct Model(ModelState);

#[derive(Clone)]
enum ModelState {
    Compiled(Arc<CompiledModel>),
    /// Validating against the schema would exceed a limit, so no message matches.
    TooComplex(ExceededLimit),
    /// The schema could not be compiled, so no message matches.
    Invalid,
}

struct CompiledModel {
    validator: Validator<MeteredJson>,
    outline: Outline,
    /// An upper estimate of the model's memory, including its patterns.
    bytes: usize,
}

/// The models of a route, by the result of its model selection expression.
#[derive(Debug, Clone)]
pub struct RequestModels(pub TemplateTable<Model>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModelError {
    #[error("the schema has {bytes} bytes as JSON, the limit is {SCHEMA_BYTES_MAX}")]
    TooLong { bytes: usize },
    #[error("a schema must be an object")]
    NotAnObject,
    #[error("invalid JSON Schema (draft 4){}: {why}", ValuePath(.at))]
    Schema { at: Box<str>, why: Box<str> },
    /// The schema is valid, but would accept more than it says.
    #[error("{0}")]
    Ignored(IgnoredKeyword),
}

/// Why a message does not match its model, as text for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidationError(pub Box<str>);

/// Displays a JSON pointer as `, at {pointer}`, or as nothing for the root.
struct ValuePath<'a>(&'a str);

impl Model {
    /// A model that no message matches. Where errors are tolerated, it replaces a schema that
    /// cannot be compiled.
    pub const UNUSABLE: Model = Model(ModelState::Invalid);

    pub fn compile(schema: &Value) -> Result<Model, ModelError> {
        Model::compile_within(schema, PATTERN_BYTES_MAX)
    }

    /// Compiles a schema, in which each pattern may take at most `pattern_bytes_max` of memory.
    pub fn compile_within(schema: &Value, pattern_bytes_max: usize) -> Result<Model, ModelError> {
        let schema_bytes = schema.to_string().len();
        if schema_bytes > SCHEMA_BYTES_MAX {
            return Err(ModelError::TooLong { bytes: schema_bytes });
        }
        if !schema.is_object() {
            return Err(ModelError::NotAnObject);
        }

        let limit = pattern_bytes_max.min(PATTERN_BYTES_MAX);
        let patterns = Patterns::new(limit);
        let outline = match Outline::from_schema(schema, &patterns) {
            Ok(outline) => outline,
            // This is not an error. A definition that is already deployed must still compile, so
            // that its other routes keep working.
            Err(excess) => return Ok(Model(ModelState::TooComplex(excess))),
        };

        let pattern_options = PatternOptions::regex().size_limit(limit);
        let validator = jsonschema::options_for::<MeteredJson>()
            .with_draft(Draft::Draft4)
            .with_pattern_options(pattern_options.dfa_size_limit(NAME_DFA_BYTES_MAX))
            // Replace the library's `pattern` by one whose search is charged to the meter.
            .with_keyword("pattern", {
                let patterns = patterns.clone();
                move |_, source, _| patterns.keyword(source)
            })
            .with_content_media_type("application/json", |text| tree::parse(text).is_ok())
            .offline()
            .build(schema);
        let validator = validator.map_err(|error| ModelError::Schema {
            at: error.instance_path().to_string().into(),
            why: match error.to_string() {
                why if why.ends_with(r#"is not a "regex""#) => {
                    format!("{why}, has lookaround or backreferences, or compiles to more than {limit} bytes").into()
                }
                why => why.into(),
            },
        })?;
        if let Some(pattern) = patterns.find_unescaped_bracket() {
            let why = format!(r"a class of the pattern {pattern} begins with ]: write \]");
            return Err(ModelError::Schema { at: "".into(), why: why.into() });
        }
        if let Some(ignored) = ignored_keywords(schema).into_iter().next() {
            return Err(ModelError::Ignored(ignored));
        }

        let bytes = outline.bytes + outline.name_patterns.bytes + patterns.bytes();
        Ok(Model(ModelState::Compiled(Arc::new(CompiledModel { validator, outline, bytes }))))
    }

    /// Returns an upper estimate of the model's memory, which is the same at each node.
    pub fn bytes(&self) -> usize {
        match &self.0 {
            ModelState::Compiled(compiled) => compiled.bytes,
            ModelState::TooComplex(_) | ModelState::Invalid => 0,
        }
    }

    /// Returns the limit that the schema exceeds, if any. Then no message matches, although the
    /// schema may be valid.
    pub fn excess(&self) -> Option<ExceededLimit> {
        match self.0 {
            ModelState::TooComplex(excess) => Some(excess),
            ModelState::Compiled(_) | ModelState::Invalid => None,
        }
    }

    /// Validates a message within the default limits.
    pub fn validate(&self, text: &str) -> Result<(), ValidationError> {
        self.validate_with(text, Allowance::DEFAULT)
    }

    /// Validates a message within the limits of `allowance`.
    pub fn validate_with(&self, text: &str, allowance: Allowance) -> Result<(), ValidationError> {
        let compiled = match &self.0 {
            ModelState::Compiled(compiled) => compiled,
            ModelState::TooComplex(excess) => {
                return Err(ValidationError(format!("{TOO_COMPLEX}: {excess}").into()));
            }
            ModelState::Invalid => return Err(ValidationError("the model is unusable".into())),
        };

        // Pay for parsing first. The remaining steps are converted to looks for the meter.
        let bytes = text.len() as u64;
        let default_steps = DEFAULT_STEPS.max((STEPS_PER_BYTE + PARSE_STEPS_PER_BYTE) * bytes);
        let allowed_steps = allowance.steps(default_steps, text.len(), PARSE_STEPS_PER_BYTE);
        let remaining_steps =
            allowed_steps.checked_sub(PARSE_STEPS_PER_BYTE * bytes).ok_or(OverBudget)?;
        let looks_max = (remaining_steps / STEPS_PER_LOOK) as usize;
        let limits = MeterLimits {
            steps: looks_max,
            // An error may also copy a path or a string of the message.
            errors: ERRORS_BYTES_MAX / (compiled.outline.error_bytes + text.len()),
        };

        // `json::parse` checks the nesting depth before a tree is built. It accepts some text that
        // `tree::parse` rejects, such as lone surrogates. Such text is normalized, and parsed
        // again.
        let message = match json::parse(text) {
            Ok(value) => tree::parse(text).or_else(|_| tree::parse(&value.normalized())).ok(),
            Err(_) => None,
        };
        let Some(message) = message else { return Err(ValidationError("not JSON".into())) };
        compiled.validate(&message, limits, allowance)
    }
}

impl CompiledModel {
    /// Decides whether a message is valid. If it is not, a second pass looks for the reason.
    fn validate(
        &self,
        value: &Value,
        mut limits: MeterLimits,
        allowance: Allowance,
    ) -> Result<(), ValidationError> {
        let is_valid = Meter::run(&self.outline, &mut limits, |meter| {
            self.validator.is_valid(Metered { value, meter })
        });
        if is_valid.map_err(|Exhausted| OverBudget)? {
            return Ok(());
        }
        match self.explain(value, limits) {
            Ok(Some(why)) => Err(ValidationError(why)),
            // A quick allowance is only a first attempt. The caller may retry with the full
            // allowance, which may be enough for an explanation.
            Err(Exhausted) if allowance == Allowance::Quick => Err(OverBudget.into()),
            Ok(None) | Err(Exhausted) => Err(ValidationError(NO_MATCH.into())),
        }
    }

    /// Names the first rule that an invalid message violates. Returns `None` if the schema is too
    /// deep for that.
    fn explain(
        &self,
        value: &Value,
        mut limits: MeterLimits,
    ) -> Result<Option<Box<str>>, Exhausted> {
        if self.outline.chain > EXPLAINED_CHAIN_MAX {
            return Ok(None);
        }
        limits.steps = limits.steps.min(EXPLANATION_LOOKS_MAX);
        Meter::run(&self.outline, &mut limits, |meter| {
            let error = self.validator.validate(Metered { value, meter }).err()?;
            let at = error.instance_path().to_string();
            // Mask the value, because the message may be long or confidential.
            Some(format!("{}{}", error.masked(), ValuePath(&at)).into())
        })
    }
}

impl ValidationError {
    /// Whether the validation has reached no decision, so that the message may be valid. Such an
    /// error quotes nothing of the message.
    pub fn is_undecided(&self) -> bool {
        [TOO_EXPENSIVE, TOO_COMPLEX, NO_MODEL].iter().any(|start| self.0.starts_with(start))
    }

    /// Whether a larger [`Allowance`] may give another result.
    pub fn is_over_budget(&self) -> bool {
        self.0.starts_with(TOO_EXPENSIVE)
    }
}

impl From<OverBudget> for ValidationError {
    fn from(OverBudget: OverBudget) -> ValidationError {
        let why = format!("{TOO_EXPENSIVE}: simplify the message or the model. {LIMIT_ADVICE}");
        ValidationError(why.into())
    }
}

impl RequestModels {
    /// Validates a message before it is sent to its backend.
    pub fn validate_message(
        &self,
        message: &Message,
        allowance: Allowance,
    ) -> Result<(), ValidationError> {
        let RequestModels(models) = self;
        let text = match message.kind {
            MessageKind::Text => str::from_utf8(&message.payload).ok(),
            MessageKind::Binary => None,
        };
        let Some(text) = text else { return Err(ValidationError("not text".into())) };
        let mut budget = allowance.for_selection(text.len());
        let Some(model) = models.find_within(&RequestBody(text), &mut budget)? else {
            return Err(ValidationError(NO_MODEL.into()));
        };
        model.validate_with(text, allowance)
    }
}

impl fmt::Debug for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Model").finish_non_exhaustive()
    }
}

impl fmt::Display for ValuePath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            "" => Ok(()),
            at => write!(f, ", at {at}"),
        }
    }
}
