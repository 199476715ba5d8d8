//! Finds what is certain to fail when a part of a template is rendered: a JSONPath that is not supported.

use crate::template::RenderError;
use crate::template::json::parse_path;
use crate::template::tree::{Expression, ExpressionKind, Node, Reference, Step};

pub(super) fn in_block(block: &[Node]) -> Option<RenderError> {
    block.iter().find_map(|node| match node {
        Node::Reference(reference) => in_reference(reference),
        Node::Set { target, value } => in_reference(target).or_else(|| in_expression(value)),
        Node::If { branches, otherwise } => branches
            .iter()
            .find_map(|(condition, block)| in_expression(condition).or_else(|| in_block(block)))
            .or_else(|| in_block(otherwise)),
        Node::Foreach { list, body, .. } => in_expression(list).or_else(|| in_block(body)),
        Node::Define { body, .. } => in_block(body),
        Node::Text(_) | Node::Break | Node::Stop => None,
    })
}

fn in_reference(Reference { at, name, steps, .. }: &Reference) -> Option<RenderError> {
    if let ("input", Some(Step::Method(method, arguments))) = (&**name, steps.first())
        && let ("json" | "path", [argument]) = (&**method, &**arguments)
        && let Some(path) = constant(argument)
        && let Err(why) = parse_path(path)
    {
        return Some(RenderError { at: *at, why });
    }
    steps.iter().find_map(|step| match step {
        Step::Property(_) => None,
        Step::Method(_, arguments) => arguments.iter().find_map(in_expression),
        Step::Index(index) => in_expression(index),
    })
}

fn constant(expression: &Expression) -> Option<&str> {
    match &expression.kind {
        ExpressionKind::Text(text) => Some(text),
        ExpressionKind::Interpolated(block) if let [Node::Text(text)] = &**block => Some(text),
        _ => None,
    }
}

fn in_expression(expression: &Expression) -> Option<RenderError> {
    let both = |one, other| in_expression(one).or_else(|| in_expression(other));
    match &expression.kind {
        ExpressionKind::Interpolated(block) => in_block(block),
        ExpressionKind::Reference(reference) => in_reference(reference),
        ExpressionKind::List(items) => items.iter().find_map(in_expression),
        ExpressionKind::Map(entries) => entries.iter().find_map(|(key, value)| both(key, value)),
        ExpressionKind::Range(one, other) | ExpressionKind::Binary(_, one, other) => {
            both(one, other)
        }
        ExpressionKind::Not(inner) | ExpressionKind::Negate(inner) => in_expression(inner),
        ExpressionKind::Null
        | ExpressionKind::Boolean(_)
        | ExpressionKind::Integer(_)
        | ExpressionKind::Decimal(_)
        | ExpressionKind::Text(_) => None,
    }
}
