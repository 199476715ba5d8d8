//! The parsed form of a filter. Each type of value has its own expressions, so types cannot be confused.

use std::borrow::Cow;
use std::collections::BTreeSet;

/// An expression that is true or false, never null.
pub enum Condition {
    Constant(bool),
    Not(Box<Condition>),
    All(Vec<Condition>),
    Any(Vec<Condition>),
    /// The value equals an item of the list. For `eq`, the list has one item.
    In(Expression, Vec<Expression>),
    /// The same for a list of literal texts, which may be long.
    InTexts(Text, BTreeSet<Box<str>>),
    InGroups(Text),
    Ordered(Number, fn(&i64, &i64) -> bool, Number),
    /// `startswith`, `endswith` or `contains`.
    Tested(Text, fn(&str, &str) -> bool, Text),
}

pub enum Expression {
    Null,
    Condition(Box<Condition>),
    Number(Number),
    Text(Text),
}

pub enum Number {
    Null,
    Constant(i64),
    Length(Text),
    GroupCount,
    /// The position of the second text in the first.
    IndexOf(Box<(Text, Text)>),
}

pub enum Text {
    Null,
    Constant(Box<str>),
    UserId,
    ConnectionId,
    Protocol,
    Tag(Box<str>),
    /// `tolower`, `toupper` or `trim`.
    Converted(for<'a> fn(Cow<'a, str>) -> Cow<'a, str>, Box<Text>),
    Concatenated(Box<(Text, Text)>),
    Part(Box<Substring>),
}

pub struct Substring {
    pub text: Text,
    pub start: Number,
    /// `None`: up to the end of the text.
    pub count: Option<Number>,
}
