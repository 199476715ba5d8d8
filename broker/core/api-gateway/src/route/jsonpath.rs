//! The subset of Goessner's JSONPath that selection expressions support.
//!
//! ```text
//! path  = 1*step
//! step  = "." name | "." "*" | "[" inner "]" | ".." name | ".." "*" | "..[" inner "]"
//! inner = "'" text "'" | '"' text '"' | index | "-" index | "*"
//! ```
//!
//! A path is *definite* if it selects at most one value, so if it has neither `*` nor `..`. The
//! names and indexes at its beginning are resolved in the same pass that validates the text. Only
//! the steps from the first `*`, `..` or negative index on are resolved afterwards.
//!
//! Indexes count from 0, and negative ones from the end, as in Jayway's implementation, to which
//! API Gateway's documentation refers. Filters, scripts, slices, unions and functions are rejected:
//! routes are selected by scalars.

use std::borrow::Cow;
use std::collections::BTreeMap;

use posthorn_types::json::{self, Key, Kind, NotJson, Value};

use crate::route::stringify::{stringify, stringify_all};

/// JSON cannot be nested deeper.
const STEPS_MAX: usize = json::DEPTH_MAX as usize;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JsonPath {
    /// The names and indexes at the beginning of the path.
    direct: Box<[Key]>,
    /// The remaining steps. The first of them is of another kind.
    indirect: Box<[Step]>,
}

/// The values that a path selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection<'a> {
    /// A definite path that selects nothing.
    Missing,
    /// The value of a definite path.
    One(Value<'a>),
    /// The values of any other path. A value precedes those that it contains.
    Many(Vec<Value<'a>>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Direct(Key),
    /// An index from the end. The last element is 1.
    FromEnd(usize),
    Every,
    /// The value itself and everything in it.
    Anywhere,
}

/// Why a path is invalid, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathError {
    /// The byte offset in the text of the path.
    pub at: usize,
    pub why: PathFault,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathFault {
    #[error("the path is empty: add a name, as in `.action`")]
    Empty,
    #[error("a step of a path must begin with `.` or `[`")]
    NotAStep,
    #[error("a dot must be followed by a name")]
    NameMissing,
    #[error("write a name with this character as ['…']")]
    NameCharacter,
    #[error("`[` without `]`")]
    Unclosed,
    #[error("unclosed quote")]
    Unquoted,
    #[error("in quotes, a backslash must be followed by a quote or another backslash")]
    Escape,
    #[error("brackets must contain a name in quotes, an index or `*`")]
    NotAnIndex,
    #[error("filters `[?…]` are not supported")]
    Filter,
    #[error("scripts `[(…)]` are not supported")]
    Script,
    #[error("slices `[a:b]` are not supported")]
    Slice,
    #[error("unions `[a,b]` are not supported")]
    Union,
    #[error("functions `.name()` are not supported")]
    Function,
    #[error("a path may contain `..` only once")]
    DescentTwice,
    #[error("the path has more than {STEPS_MAX} steps")]
    TooLong,
}

impl JsonPath {
    pub fn parse(text: &str) -> Result<JsonPath, PathError> {
        let mut parser = Parser { text, at: 0 };
        let mut steps = Vec::new();
        while parser.at < text.len() {
            let start = parser.at;
            parser.step(&mut steps).map_err(|why| PathError { at: parser.at, why })?;
            let descents = steps.iter().filter(|step| **step == Step::Anywhere).count();
            if descents > 1 {
                return Err(PathError { at: start, why: PathFault::DescentTwice });
            }
            if steps.len() > STEPS_MAX {
                return Err(PathError { at: start, why: PathFault::TooLong });
            }
        }
        if steps.is_empty() {
            return Err(PathError { at: 0, why: PathFault::Empty });
        }
        Ok(JsonPath::new(steps))
    }

    fn new(steps: Vec<Step>) -> JsonPath {
        let mut steps = steps.into_iter().peekable();
        let mut direct = Vec::new();
        while let Some(Step::Direct(key)) = steps.next_if(|step| matches!(step, Step::Direct(_))) {
            direct.push(key);
        }
        JsonPath { direct: direct.into(), indirect: steps.collect() }
    }

    /// Whether the path selects at most one value.
    pub fn is_definite(&self) -> bool {
        self.indirect.iter().all(Step::is_definite)
    }

    /// Takes one pass over the text. A path with `..` takes another pass for each level of nesting.
    pub fn select<'a>(&self, text: &'a str) -> Result<Selection<'a>, NotJson> {
        let found = json::find(text, &self.direct)?;
        if self.indirect.is_empty() {
            return Ok(found.map_or(Selection::Missing, Selection::One));
        }
        let mut values = Vec::from_iter(found);
        for step in &self.indirect {
            values = step.apply(&values);
        }
        Ok(match values.first() {
            Some(value) if self.is_definite() => Selection::One(*value),
            None if self.is_definite() => Selection::Missing,
            Some(_) | None => Selection::Many(values),
        })
    }
}

impl<'a> Selection<'a> {
    /// None if nothing was selected. The values of an indefinite path become the text of an array,
    /// but if there are none, the result is None and not an empty array.
    pub fn text(&self) -> Option<Cow<'a, str>> {
        match self {
            Selection::Missing => None,
            Selection::One(value) => Some(stringify(*value)),
            Selection::Many(values) if values.is_empty() => None,
            Selection::Many(values) => Some(stringify_all(values.iter().copied()).into()),
        }
    }
}

impl Step {
    fn is_definite(&self) -> bool {
        match self {
            Step::Direct(_) | Step::FromEnd(_) => true,
            Step::Every | Step::Anywhere => false,
        }
    }

    fn apply<'a>(&self, values: &[Value<'a>]) -> Vec<Value<'a>> {
        let values = values.iter().copied();
        match self {
            Step::Direct(Key::Name(name)) => {
                values.filter_map(|value| member(value, name)).collect()
            }
            Step::Direct(Key::Index(index)) => {
                values.filter_map(|value| value.elements().nth(*index)).collect()
            }
            Step::FromEnd(index) => values.filter_map(|value| from_end(value, *index)).collect(),
            Step::Every => values.flat_map(children).collect(),
            Step::Anywhere => values.flat_map(descendants).collect(),
        }
    }
}

fn member<'a>(object: Value<'a>, name: &str) -> Option<Value<'a>> {
    object.members().filter(|(quoted, _)| quoted.is(name)).map(|(_, value)| value).last()
}

fn from_end(array: Value<'_>, index: usize) -> Option<Value<'_>> {
    let length = array.elements().count();
    array.elements().nth(length.checked_sub(index)?)
}

/// If a name is repeated, the last member wins, at the position of the first.
fn children(value: Value<'_>) -> Vec<Value<'_>> {
    if value.kind() == Kind::Array {
        return value.elements().collect();
    }
    let mut children = Vec::new();
    let mut places = BTreeMap::new();
    for (name, member) in value.members() {
        let place = *places.entry(name.decode()).or_insert(children.len());
        if place == children.len() {
            children.push(member);
        } else {
            children[place] = member;
        }
    }
    children
}

/// The value and everything in it. Each value precedes those that it contains.
fn descendants(value: Value<'_>) -> Vec<Value<'_>> {
    let mut found = Vec::new();
    let mut waiting = vec![value];
    while let Some(value) = waiting.pop() {
        found.push(value);
        waiting.extend(children(value).into_iter().rev());
    }
    found
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Parser<'a> {
    /// Reads one step, or two if it begins with `..`. On an error, the parser stays where the error
    /// is.
    fn step(&mut self, steps: &mut Vec<Step>) -> Result<(), PathFault> {
        if self.take("..") {
            steps.push(Step::Anywhere);
            let step = if self.take("[") { self.brackets()? } else { self.name()? };
            steps.push(step);
        } else if self.take(".") {
            steps.push(self.name()?);
        } else if self.take("[") {
            steps.push(self.brackets()?);
        } else {
            return Err(PathFault::NotAStep);
        }
        Ok(())
    }

    fn name(&mut self) -> Result<Step, PathFault> {
        if self.take("*") {
            return Ok(Step::Every);
        }
        let rest = self.rest();
        let length = rest.find(is_not_in_names).unwrap_or(rest.len());
        let name = &rest[..length];
        self.at += length;
        match self.rest().chars().next() {
            Some('(') => Err(PathFault::Function),
            Some('.' | '[') | None if name.is_empty() => Err(PathFault::NameMissing),
            Some('.' | '[') | None => Ok(Step::Direct(Key::Name(name.into()))),
            Some(_) => Err(PathFault::NameCharacter),
        }
    }

    /// Reads the rest of a step that begins with `[`.
    fn brackets(&mut self) -> Result<Step, PathFault> {
        let step = match self.rest().chars().next() {
            Some('*') => {
                self.at += 1;
                Step::Every
            }
            Some(quote @ ('\'' | '"')) => self.quoted(quote)?,
            Some('?') => return Err(PathFault::Filter),
            Some('(') => return Err(PathFault::Script),
            Some(_) => self.index()?,
            None => return Err(PathFault::Unclosed),
        };
        if self.take("]") {
            return Ok(step);
        }
        Err(match self.rest().trim_start().chars().next() {
            Some(',') => PathFault::Union,
            Some(':') => PathFault::Slice,
            Some(_) => PathFault::NotAnIndex,
            None => PathFault::Unclosed,
        })
    }

    fn quoted(&mut self, quote: char) -> Result<Step, PathFault> {
        self.at += 1;
        let mut name = String::new();
        let mut characters = self.rest().char_indices();
        while let Some((at, character)) = characters.next() {
            if character == quote {
                self.at += at + 1;
                return Ok(Step::Direct(Key::Name(name.into())));
            }
            name.push(match character {
                '\\' => match characters.next() {
                    Some((_, escaped @ ('\'' | '"' | '\\'))) => escaped,
                    Some(_) | None => {
                        self.at += at;
                        return Err(PathFault::Escape);
                    }
                },
                plain => plain,
            });
        }
        Err(PathFault::Unquoted)
    }

    fn index(&mut self) -> Result<Step, PathFault> {
        if self.rest().starts_with(':') {
            return Err(PathFault::Slice);
        }
        let is_from_end = self.rest().starts_with('-');
        let digits_at = self.at + usize::from(is_from_end);
        let digits = &self.text[digits_at..];
        let length = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
        // No array is long enough for a larger number, so it must be a mistake.
        let number = digits[..length].parse::<u32>().map_err(|_| PathFault::NotAnIndex)?;
        let number = usize::try_from(number).map_err(|_| PathFault::NotAnIndex)?;
        self.at = digits_at + length;
        match number {
            0 if is_from_end => Err(PathFault::NotAnIndex),
            _ if is_from_end => Ok(Step::FromEnd(number)),
            _ => Ok(Step::Direct(Key::Index(number))),
        }
    }

    fn take(&mut self, token: &str) -> bool {
        let is_here = self.rest().starts_with(token);
        self.at += if is_here { token.len() } else { 0 };
        is_here
    }

    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }
}

/// Characters with a special meaning in JSONPath or around it. All others are allowed in bare
/// names.
fn is_not_in_names(character: char) -> bool {
    character.is_whitespace()
        || character.is_control()
        || matches!(
            character,
            '.' | '[' | ']' | '(' | ')' | '{' | '}' | '*' | ',' | '?' | '\'' | '"' | '\\'
        )
}
