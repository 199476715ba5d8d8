//! Renders a parsed template.
//!
//! Invariants:
//!
//! * Every step counts as work, so that nested loops cannot run forever.
//! * Nesting is counted, including that of blocks from `#define`, which can refer to themselves.

use std::collections::BTreeMap;

use crate::template::heap::{Heap, Outcome, Value};
use crate::template::lists::place;
use crate::template::numbers;
use crate::template::readings::Sharing;
use crate::template::tree::{
    Expression, ExpressionKind, Node, Operator, Position, Reference, Step, Text,
};
use crate::template::variables::Variables;
use crate::template::{Dialect, Limits, RenderError, RenderFault, Rendered, Source};

/// Maximum nesting of blocks and expressions: twice what the parser allows without operators.
const DEPTH_MAX: u32 = 160;
/// For evaluating a node of the tree.
const NODE_STEPS: usize = 15;
/// For a name in the map of variables, whose nodes may be half empty.
const NAME_BYTES: usize = 128;

pub(super) struct Evaluator<'t> {
    heap: Heap,
    variables: Variables<'t>,
    /// The values of names from `#set`, `#foreach` and `#define`.
    named: BTreeMap<Text, Value>,
    loops: Vec<Loop>,
    defined: Vec<&'t [Node]>,
    depth: u32,
    dialect: Dialect,
    limits: Limits,
}

#[derive(Debug, Clone, Copy)]
struct Loop {
    index: usize,
    has_next: bool,
}

/// How a block ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flow {
    Through,
    Broken,
    Stopped,
}

type At<T> = Result<T, RenderError>;

impl<'t> Evaluator<'t> {
    pub fn new(
        source: &'t Source<'t>,
        dialect: Dialect,
        limits: Limits,
        sharing: Sharing,
    ) -> Evaluator<'t> {
        Evaluator {
            heap: Heap::new(dialect, limits, sharing),
            variables: Variables::new(source),
            named: BTreeMap::new(),
            loops: Vec::new(),
            defined: Vec::new(),
            depth: 0,
            dialect,
            limits,
        }
    }

    pub fn steps_left(&self) -> u64 {
        self.heap.budget.steps()
    }

    pub fn render(&mut self, nodes: &'t [Node]) -> At<Rendered> {
        let (mut text, at) = (String::new(), Position { line: 1, column: 1 });
        self.block(&mut text, nodes, at)?;
        debug_assert!(self.depth == 0 && self.loops.is_empty(), "the nesting is miscounted");
        let overrides = self.variables.overrides(&mut self.heap);
        Ok(Rendered { text, overrides: overrides.map_err(|why| RenderError { at, why })? })
    }

    fn block(&mut self, out: &mut String, nodes: &'t [Node], at: Position) -> At<Flow> {
        self.descend().map_err(|why| RenderError { at, why })?;
        let mut flow = Flow::Through;
        for node in nodes {
            flow = self.node(out, node, at)?;
            if flow != Flow::Through {
                break;
            }
        }
        self.depth -= 1;
        Ok(flow)
    }

    fn node(&mut self, out: &mut String, node: &'t Node, at: Position) -> At<Flow> {
        match node {
            Node::Text(text) => {
                self.heap.append(out, text).map_err(|why| RenderError { at, why })?;
            }
            Node::Reference(reference) => self.print(out, reference)?,
            Node::Set { target, value } => {
                let value = self.expression(value)?;
                self.set(target, value)?;
            }
            Node::If { branches, otherwise } => {
                for (condition, block) in branches {
                    let value = self.expression(condition)?;
                    if self.heap.is_true(&value) {
                        return self.block(out, block, condition.at);
                    }
                }
                return self.block(out, otherwise, at);
            }
            Node::Foreach { at, name, list, body } => {
                return self.foreach(out, *at, name, list, body);
            }
            Node::Define { name, body } => {
                self.define(name, body).map_err(|why| RenderError { at, why })?;
            }
            Node::Break => return Ok(Flow::Broken),
            Node::Stop => return Ok(Flow::Stopped),
        }
        Ok(Flow::Through)
    }

    fn define(&mut self, name: &Text, body: &'t [Node]) -> Outcome<()> {
        self.heap.budget.push(&mut self.defined, body)?;
        self.assign(name, Value::Block(self.defined.len() - 1))
    }

    fn assign(&mut self, name: &Text, value: Value) -> Outcome<()> {
        self.heap.pay(NODE_STEPS)?;
        self.heap.budget.pay_lookup(name, self.named.len())?;
        if self.named.insert(Text::clone(name), value).is_none() {
            self.heap.budget.hold(NAME_BYTES)?;
        }
        Ok(())
    }

    fn unassign(&mut self, name: &Text) -> Outcome<()> {
        self.heap.budget.pay_lookup(name, self.named.len())?;
        if self.named.remove(name).is_some() {
            self.heap.budget.release(NAME_BYTES);
        }
        Ok(())
    }

    fn foreach(
        &mut self,
        out: &mut String,
        at: Position,
        name: &Text,
        list: &'t Expression,
        body: &'t [Node],
    ) -> At<Flow> {
        let list = self.expression(list)?;
        let items = self.items(&list).map_err(|why| RenderError { at, why })?;
        let before = self.named.get(name).cloned();
        let length = items.len();
        let mut flow = Flow::Through;
        for (index, item) in items.iter().enumerate() {
            let iterations_max = self.limits.iterations_max;
            if index >= iterations_max as usize {
                let why = RenderFault::TooManyIterations { iterations_max };
                return Err(RenderError { at, why });
            }
            self.assign(name, item.clone()).map_err(|why| RenderError { at, why })?;
            self.loops.push(Loop { index, has_next: index + 1 < length });
            flow = self.block(out, body, at)?;
            self.loops.pop();
            if flow != Flow::Through {
                break;
            }
        }
        self.heap.discard(items);
        match before {
            Some(value) => self.assign(name, value),
            None => self.unassign(name),
        }
        .map_err(|why| RenderError { at, why })?;
        Ok(if flow == Flow::Stopped { Flow::Stopped } else { Flow::Through })
    }

    /// The items that a loop iterates over: the values of a map, or nothing if the value is not a
    /// collection.
    fn items(&mut self, value: &Value) -> Outcome<Vec<Value>> {
        match value {
            Value::List(id) => self.heap.copy_items(*id),
            Value::Map(id) => self.heap.values(*id),
            _ => Ok(Vec::new()),
        }
    }

    fn print(&mut self, out: &mut String, reference: &'t Reference) -> At<()> {
        let at = reference.at;
        match self.reference(reference)? {
            Value::Null if self.dialect == Dialect::Velocity && !reference.is_silent => {
                self.heap.append(out, &reference.source)
            }
            Value::Block(index) => {
                // A `#break` in the block ends only the block.
                self.block(out, self.defined[index], at)?;
                Ok(())
            }
            value => self.heap.print_into(out, &value, 0),
        }
        .map_err(|why| RenderError { at, why })
    }

    fn set(&mut self, target: &'t Reference, value: Value) -> At<()> {
        let at = target.at;
        let Some((last, before)) = target.steps.split_last() else {
            return self.assign(&target.name, value).map_err(|why| RenderError { at, why });
        };
        let holder = self.value_at(target, before)?;
        let key = match last {
            Step::Property(name) => Value::Text(Text::clone(name)),
            Step::Index(index) => self.expression(index)?,
            Step::Method(..) => Value::Null,
        };
        match (holder, last, key) {
            (_, Step::Method(..), _) => Err(RenderFault::NotAssignable),
            (Value::Map(id), _, key) => self.heap.put(id, &key, &value).map(drop),
            (Value::List(id), _, key @ Value::Integer(_)) => {
                self.heap.call_list(id, "set", &[key, value]).map(drop)
            }
            _ => Err(RenderFault::NotAssignable),
        }
        .map_err(|why| RenderError { at, why })
    }

    fn reference(&mut self, reference: &'t Reference) -> At<Value> {
        self.value_at(reference, &reference.steps)
    }

    fn value_at(&mut self, reference: &'t Reference, steps: &'t [Step]) -> At<Value> {
        let at = reference.at;
        let mut value = self.variable(&reference.name).map_err(|why| RenderError { at, why })?;
        for step in steps {
            value = match step {
                Step::Property(name) => self.property(&value, name),
                Step::Index(index) => {
                    let index = self.expression(index)?;
                    self.index(&value, &index)
                }
                Step::Method(name, arguments) => {
                    let values = self.heap.items(arguments.len());
                    let mut values = values.map_err(|why| RenderError { at, why })?;
                    for argument in arguments {
                        let value = self.expression(argument)?;
                        values.push(self.rendered(value, at)?);
                    }
                    value = self.rendered(value, at)?;
                    let result = self.call(&value, name, &values);
                    self.heap.discard(values);
                    result
                }
            }
            .map_err(|why| RenderError { at, why })?;
        }
        Ok(value)
    }

    /// Renders a block from `#define`, because methods operate on its text.
    fn rendered(&mut self, value: Value, at: Position) -> At<Value> {
        let Value::Block(index) = value else { return Ok(value) };
        let mut text = String::new();
        self.block(&mut text, self.defined[index], at)?;
        self.heap.finish(text).map(Value::Text).map_err(|why| RenderError { at, why })
    }

    fn variable(&mut self, name: &Text) -> Outcome<Value> {
        self.heap.pay(NODE_STEPS)?;
        self.heap.budget.pay_lookup(name, self.named.len())?;
        if let Some(value) = self.named.get(name) {
            return Ok(value.clone());
        }
        if let Some(value) = self.variables.get(&mut self.heap, name)? {
            return Ok(value);
        }
        let Some(inner) = self.loops.len().checked_sub(1) else { return Ok(Value::Null) };
        Ok(match &**name {
            "foreach" => Value::Loop(inner),
            "velocityCount" => self.loop_property(inner, "count"),
            "velocityHasNext" => self.loop_property(inner, "hasNext"),
            _ => Value::Null,
        })
    }

    fn property(&mut self, value: &Value, name: &Text) -> Outcome<Value> {
        self.heap.pay(NODE_STEPS)?;
        match value {
            Value::Map(id) => Ok(self.heap.member(*id, name)?.unwrap_or(Value::Null)),
            Value::Entry(id) => self.heap.call_entry(*id, name),
            Value::Input => self.variables.input_property(&mut self.heap, name),
            Value::Loop(depth) => Ok(self.loop_property(*depth, name)),
            // Java's getters, by their short names.
            Value::List(id) if &**name == "empty" => self.heap.call_list(*id, "isEmpty", &[]),
            Value::Text(text) if &**name == "empty" => Ok(Value::Boolean(text.is_empty())),
            _ => Ok(Value::Null),
        }
    }

    fn index(&mut self, value: &Value, index: &Value) -> Outcome<Value> {
        self.heap.pay(NODE_STEPS)?;
        match (value, index) {
            (Value::Map(id), key) => self.heap.get(*id, key),
            (Value::List(id), Value::Integer(index)) => {
                let items = &self.heap.list(*id).items;
                Ok(items[place(*index, items.len())?].clone())
            }
            _ => Ok(Value::Null),
        }
    }

    fn call(&mut self, value: &Value, name: &Text, arguments: &[Value]) -> Outcome<Value> {
        self.heap.pay(NODE_STEPS)?;
        match value {
            Value::Text(text) => self.heap.call_text(text, name, arguments),
            Value::List(id) => self.heap.call_list(*id, name, arguments),
            Value::Map(id) => self.heap.call_map(*id, name, arguments),
            Value::Entry(id) if arguments.is_empty() => self.heap.call_entry(*id, name),
            Value::Loop(depth) if arguments.is_empty() => Ok(self.loop_property(*depth, name)),
            Value::Input => self.variables.call_input(&mut self.heap, name, arguments),
            Value::Utilities => self.heap.call_utilities(name, arguments),
            Value::Boolean(_) | Value::Integer(_) | Value::Decimal(_) => match (&**name, arguments)
            {
                ("toString", []) => self.heap.print(value).map(Value::Text),
                ("equals", [other]) => Ok(Value::Boolean(self.heap.equals(value, other, 0)?)),
                _ => {
                    if let [Value::Text(text)] = arguments {
                        self.heap.pay(numbers::steps_to_parse(text))?;
                    }
                    Ok(numbers::call(value, name, arguments).unwrap_or(Value::Null))
                }
            },
            Value::Null | Value::Entry(_) | Value::Loop(_) | Value::Block(_) => Ok(Value::Null),
        }
    }

    /// `name` is that of a property or of its method in Java. Null if the loop has ended.
    fn loop_property(&self, depth: usize, name: &str) -> Value {
        let Some(Loop { index, has_next }) = self.loops.get(depth).copied() else {
            return Value::Null;
        };
        match name {
            "index" | "getIndex" => Value::Integer(index as i128),
            "count" | "getCount" => Value::Integer(index as i128 + 1),
            "hasNext" | "getHasNext" => Value::Boolean(has_next),
            "first" | "isFirst" | "getFirst" => Value::Boolean(index == 0),
            "last" | "isLast" | "getLast" => Value::Boolean(!has_next),
            "parent" | "getParent" => depth.checked_sub(1).map_or(Value::Null, Value::Loop),
            _ => Value::Null,
        }
    }

    fn expression(&mut self, expression: &'t Expression) -> At<Value> {
        let at = expression.at;
        self.descend().map_err(|why| RenderError { at, why })?;
        let value = match &expression.kind {
            ExpressionKind::Null => Value::Null,
            ExpressionKind::Boolean(value) => Value::Boolean(*value),
            ExpressionKind::Integer(number) => Value::Integer(*number),
            ExpressionKind::Decimal(number) => Value::Decimal(*number),
            ExpressionKind::Text(text) => Value::Text(Text::clone(text)),
            ExpressionKind::Interpolated(nodes) => {
                let mut text = String::new();
                self.block(&mut text, nodes, at)?;
                Value::Text(self.heap.finish(text).map_err(|why| RenderError { at, why })?)
            }
            ExpressionKind::Reference(reference) => self.reference(reference)?,
            ExpressionKind::List(items) => self.list(at, items)?,
            ExpressionKind::Range(first, last) => {
                let (first, last) = (self.expression(first)?, self.expression(last)?);
                self.range(&first, &last).map_err(|why| RenderError { at, why })?
            }
            ExpressionKind::Map(entries) => self.map(at, entries)?,
            ExpressionKind::Not(inner) => {
                let value = self.expression(inner)?;
                Value::Boolean(!self.heap.is_true(&value))
            }
            ExpressionKind::Negate(inner) => {
                let value = self.expression(inner)?;
                numbers::negate(&value).map_err(|why| RenderError { at, why })?
            }
            ExpressionKind::Binary(operator, left, right) => {
                self.binary(at, *operator, left, right)?
            }
        };
        self.depth -= 1;
        Ok(value)
    }

    fn list(&mut self, at: Position, items: &'t [Expression]) -> At<Value> {
        let mut values = self.heap.items(items.len()).map_err(|why| RenderError { at, why })?;
        for item in items {
            values.push(self.expression(item)?);
        }
        self.heap.new_list(values).map_err(|why| RenderError { at, why })
    }

    fn map(&mut self, at: Position, entries: &'t [(Expression, Expression)]) -> At<Value> {
        let id = self.heap.new_map().map_err(|why| RenderError { at, why })?;
        for (key, value) in entries {
            let key = self.expression(key)?;
            let value = self.expression(value)?;
            self.heap.put(id, &key, &value).map_err(|why| RenderError { at, why })?;
        }
        Ok(Value::Map(id))
    }

    /// Counts down if `last` is less than `first`. Null unless both are integers.
    fn range(&mut self, first: &Value, last: &Value) -> Outcome<Value> {
        let (Value::Integer(first), Value::Integer(last)) = (first, last) else {
            return Ok(Value::Null);
        };
        let (low, high) = (*first.min(last), *first.max(last));
        let length = usize::try_from(high.saturating_sub(low)).unwrap_or(usize::MAX);
        let mut items = self.heap.items(length.saturating_add(1))?;
        items.extend((low..=high).map(Value::Integer));
        if first > last {
            items.reverse();
        }
        self.heap.new_list(items)
    }

    fn binary(
        &mut self,
        at: Position,
        operator: Operator,
        left: &'t Expression,
        right: &'t Expression,
    ) -> At<Value> {
        let left = self.expression(left)?;
        // The right side is not evaluated if the left side determines the result.
        let decided = match operator {
            Operator::And if !self.heap.is_true(&left) => Some(false),
            Operator::Or if self.heap.is_true(&left) => Some(true),
            _ => None,
        };
        if let Some(value) = decided {
            return Ok(Value::Boolean(value));
        }
        let right = self.expression(right)?;
        self.combine(operator, &left, &right).map_err(|why| RenderError { at, why })
    }

    fn combine(&mut self, operator: Operator, left: &Value, right: &Value) -> Outcome<Value> {
        let order = || numbers::compare(left, right);
        Ok(match operator {
            Operator::And | Operator::Or => Value::Boolean(self.heap.is_true(right)),
            Operator::Equal => Value::Boolean(self.heap.is_same(left, right)?),
            Operator::NotEqual => Value::Boolean(!self.heap.is_same(left, right)?),
            // Values that cannot be compared are neither less nor greater.
            Operator::Less => Value::Boolean(order().is_some_and(|order| order.is_lt())),
            Operator::LessOrEqual => Value::Boolean(order().is_some_and(|order| order.is_le())),
            Operator::Greater => Value::Boolean(order().is_some_and(|order| order.is_gt())),
            Operator::GreaterOrEqual => Value::Boolean(order().is_some_and(|order| order.is_ge())),
            Operator::Add if matches!((left, right), (Value::Text(_), _) | (_, Value::Text(_))) => {
                let mut text = String::new();
                self.heap.print_into(&mut text, left, 0)?;
                self.heap.print_into(&mut text, right, 0)?;
                Value::Text(self.heap.finish(text)?)
            }
            Operator::Add
            | Operator::Subtract
            | Operator::Multiply
            | Operator::Divide
            | Operator::Remainder => {
                self.heap.pay(numbers::steps_to_calculate(operator, left, right))?;
                numbers::calculate(operator, left, right)?
            }
        })
    }

    fn descend(&mut self) -> Outcome<()> {
        if self.depth >= DEPTH_MAX {
            return Err(RenderFault::TooDeep);
        }
        self.depth += 1;
        self.heap.pay(NODE_STEPS)
    }
}
