//! Renders a parsed Velocity template, by walking its tree. The values are in the [`Heap`], which
//! also has the budget: `pay` charges for work, and `hold` for memory.
//!
//! A *reference* is a variable followed by *steps*, as in `$order.items[0]`. A reference without a
//! value yields the *missing value*: an empty string, as in API Gateway. The module `conditions`
//! says when that counts as true. For this, each expression is *traced*: its [`Basis`] is recorded.
//!
//! Invariants:
//!
//! * Evaluating any node is charged to the budget, so that nested loops cannot run forever.
//! * Nesting is counted, including that of blocks from `#define`, which can refer to themselves.

use std::collections::BTreeMap;

use crate::methods::is_test;
use crate::methods::lists::checked_index;
use crate::render::conditions::{
    Answers, Basis, Question, Traced, compares_input_with_missing_identity, lacks_method,
};
use crate::render::loops::Loops;
use crate::render::operators::is_other_than_number;
use crate::syntax::tree::{
    Expression, ExpressionKind, Operator, Position, Reference, ReferenceStep, TemplateNode, Text,
};
use crate::values::heap::{Heap, ListKind, RenderResult, Value};
use crate::values::numbers;
use crate::values::output::Output;
use crate::variables::BuiltInVariables;
use crate::{Recipient, RenderError, RenderFault, RenderLimits, Rendered, Source};

/// Maximum nesting of blocks and expressions: more than twice what the parser allows without
/// operators.
const DEPTH_MAX: u32 = 160;
/// The work that is charged for evaluating a node of the tree, in the budget's steps. These are
/// units of work, unrelated to the steps of a reference.
const NODE_STEPS: usize = 15;
/// The memory of a name in the map of variables, whose nodes may be half empty.
const NAME_BYTES: usize = 160;

/// The state of one rendering of a template.
pub(crate) struct Evaluator<'t> {
    heap: Heap,
    /// API Gateway's variables, such as `$input`.
    built_in_variables: BuiltInVariables<'t>,
    /// The values of names from `#set`, `#foreach` and `#define`.
    template_variables: BTreeMap<Text, Traced>,
    loops: Loops,
    /// The blocks from `#define`. A [`Value::Block`] is an index into them.
    defined_blocks: Vec<&'t [TemplateNode]>,
    /// The result of a reference without a value: an empty string.
    missing_value: Value,
    /// The basis of the innermost traced expression so far.
    basis: Basis,
    answers: Answers,
    /// The current nesting of blocks and expressions.
    depth: u32,
    iterations_max: u32,
}

/// Why rendering does not go on with the next node.
#[derive(Debug)]
enum Interrupt {
    Error(RenderError),
    /// `#break` without an argument, which ends the innermost loop or block.
    Break,
    /// `#break` for the loop at this nesting level.
    BreakLoop(usize),
    /// `#stop`, which ends rendering and keeps the output so far.
    Stop,
}

/// The result of evaluating a part of the template.
type EvalResult<T> = Result<T, Interrupt>;

/// Adds the position in the template to a fault.
trait Locate<T> {
    fn at(self, at: Position) -> EvalResult<T>;
}

impl<T> Locate<T> for RenderResult<T> {
    #[inline]
    fn at(self, at: Position) -> EvalResult<T> {
        self.map_err(|why| Interrupt::Error(RenderError { at, why }))
    }
}

impl<'t> Evaluator<'t> {
    pub fn new(source: &'t Source<'t>, limits: RenderLimits) -> Evaluator<'t> {
        Evaluator {
            heap: Heap::new(limits),
            built_in_variables: BuiltInVariables::new(source),
            template_variables: BTreeMap::new(),
            loops: Loops::default(),
            defined_blocks: Vec::new(),
            missing_value: Value::Text(Text::default()),
            basis: Basis::default(),
            answers: Answers::default(),
            depth: 0,
            iterations_max: limits.iterations_max,
        }
    }

    /// Returns how much work the budget still allows.
    pub fn steps_left(&self) -> u64 {
        self.heap.budget.steps()
    }

    /// Renders a template's tree, and collects the overrides that it has set.
    pub fn render(
        &mut self,
        nodes: &'t [TemplateNode],
        recipient: Recipient,
    ) -> Result<Rendered, RenderError> {
        let at = Position { line: 1, column: 1 };
        let mut out = Output::default();
        // `#stop`, and `#break` outside a loop, end rendering without an error.
        if let Err(Interrupt::Error(error)) = self.render_block(&mut out, nodes, at) {
            return Err(error);
        }
        debug_assert_eq!(self.depth, 0, "the nesting is miscounted");

        let protected = self.heap.protect(out, recipient);
        let Output { text, .. } = protected.map_err(|violation| RenderError {
            at: violation.at.unwrap_or(at),
            why: violation.why,
        })?;
        let overrides = self.built_in_variables.overrides(&mut self.heap);
        Ok(Rendered { text, overrides: overrides.map_err(|why| RenderError { at, why })? })
    }

    /// Renders nodes into `out`. `at` is the position for errors of nodes that have none of their
    /// own.
    fn render_block(
        &mut self,
        out: &mut Output,
        nodes: &'t [TemplateNode],
        at: Position,
    ) -> EvalResult<()> {
        self.descend().at(at)?;
        let result = nodes.iter().try_for_each(|node| self.render_node(out, node, at));
        self.depth -= 1;
        result
    }

    fn render_node(
        &mut self,
        out: &mut Output,
        node: &'t TemplateNode,
        at: Position,
    ) -> EvalResult<()> {
        match node {
            TemplateNode::Text(text) => self.heap.append(&mut out.text, text).at(at),
            TemplateNode::Reference(reference) => {
                match self.with_own_basis(|evaluator| evaluator.evaluate_reference(reference))?.0 {
                    Value::Block(index) => self.render_defined_block(out, index, reference.at),
                    value => {
                        let enclosing_collections = 0;
                        self.heap
                            .write_value(out, &value, enclosing_collections, Some(reference.at))
                            .at(reference.at)
                    }
                }
            }
            TemplateNode::Set { target, value } => self.run_set(target, value),
            TemplateNode::If { branches, otherwise } => {
                for (condition, block) in branches {
                    if self.evaluate_condition(condition)? {
                        return self.render_block(out, block, condition.at);
                    }
                }
                self.render_block(out, otherwise, at)
            }
            TemplateNode::Foreach { at, name, list, body } => {
                self.run_foreach(out, *at, name, list, body)
            }
            TemplateNode::Define { name, body } => self.define(name, body).at(at),
            TemplateNode::Break(None) => Err(Interrupt::Break),
            TemplateNode::Break(Some(scope)) => match self.evaluate_reference(scope)? {
                Value::Loop(level) => Err(Interrupt::BreakLoop(level)),
                _ => Err(Interrupt::Break),
            },
            TemplateNode::Stop => Err(Interrupt::Stop),
        }
    }

    /// Performs `#define`: assigns the block to a variable, without rendering it.
    fn define(&mut self, name: &Text, body: &'t [TemplateNode]) -> RenderResult<()> {
        self.heap.budget.push(&mut self.defined_blocks, body)?;
        let value = Value::Block(self.defined_blocks.len() - 1);
        self.assign(name, Traced { value, basis: Basis::default() })
    }

    /// Renders a block from `#define`. A `#break` in it ends only this block.
    fn render_defined_block(
        &mut self,
        out: &mut Output,
        index: usize,
        at: Position,
    ) -> EvalResult<()> {
        match self.render_block(out, self.defined_blocks[index], at) {
            Err(Interrupt::Break) => Ok(()),
            result => result,
        }
    }

    /// Performs `#set`, for a variable, or for a property or an item of one.
    fn run_set(&mut self, target: &'t Reference, expression: &'t Expression) -> EvalResult<()> {
        let at = target.at;
        let Traced { value, basis } = self.trace(|evaluator| match expression.kind {
            ExpressionKind::Null => Ok(evaluator.missing_value.clone()),
            _ => evaluator.evaluate_expression(expression),
        })?;
        let Some((last, steps_to_holder)) = target.steps.split_last() else {
            // A missing value is an empty string. So null comes from a calculation without a
            // result, such as `1 / 0`, which leaves a variable as it is. Unlike in Velocity, it
            // does overwrite a member, whose value may be a client's.
            if !matches!(value, Value::Null) {
                return self.assign(&target.name, Traced { value, basis }).at(at);
            }
            if basis.wrong_type.is_none() {
                return Ok(());
            }
            // The old value stays, but no condition may rely on it, as on a sum that lacks a term.
            let mut old =
                self.trace(|evaluator| evaluator.look_up_variable(&target.name).at(at))?;
            old.basis.add(basis);
            return self.assign(&target.name, old).at(at);
        };

        // In `#set($a.b.c = ..)`, the holder is `$a.b`, and the key is `c`.
        let value = self.render_if_block(value, at)?;
        let holder = self.follow_steps(target, steps_to_holder)?;
        let key = match last {
            ReferenceStep::Property(name) => Value::Text(Text::clone(name)),
            ReferenceStep::Index(index) => self.evaluate_index(&holder, index, at)?,
            ReferenceStep::Method(..) => return Err(RenderFault::NotAssignable).at(at),
        };
        self.heap.set_item(&holder, &key, value).at(at)
    }

    fn assign(&mut self, name: &Text, value: Traced) -> RenderResult<()> {
        self.heap.pay(NODE_STEPS)?;
        self.heap.budget.pay_lookup(name, self.template_variables.len())?;
        if self.template_variables.insert(Text::clone(name), value).is_none() {
            self.heap.budget.hold(NAME_BYTES)?;
        }
        Ok(())
    }

    fn unassign(&mut self, name: &Text) -> RenderResult<()> {
        self.heap.budget.pay_lookup(name, self.template_variables.len())?;
        if self.template_variables.remove(name).is_some() {
            self.heap.budget.release(NAME_BYTES);
        }
        Ok(())
    }

    /// Runs a loop, and then restores the variable that the loop's variable has shadowed.
    fn run_foreach(
        &mut self,
        out: &mut Output,
        at: Position,
        name: &Text,
        list: &'t Expression,
        body: &'t [TemplateNode],
    ) -> EvalResult<()> {
        let Traced { value: collection, basis } =
            self.trace(|evaluator| evaluator.evaluate_collection(list))?;
        let items = self.items_to_visit(&collection).at(at)?;
        let shadowed = self.template_variables.get(name).cloned();

        let mut result = Ok(());
        for index in 0..items.len() {
            if index >= self.iterations_max as usize {
                let iterations_max = self.iterations_max;
                return Err(RenderFault::TooManyIterations { iterations_max }).at(at);
            }
            let value = self.current_item(&collection, &items, index);
            self.assign(name, Traced { value, basis }).at(at)?;
            let level = self.loops.enter(index, items.len());
            let body_result = self.render_block(out, body, at);
            self.loops.leave();
            match body_result {
                Ok(()) => continue,
                // A `#break` for this loop ends it normally.
                Err(Interrupt::Break) => {}
                Err(Interrupt::BreakLoop(target)) if target == level => {}
                Err(Interrupt::Error(_)) => return body_result,
                // An interrupt for an outer scope is passed on, after the variable is restored.
                Err(Interrupt::BreakLoop(_) | Interrupt::Stop) => result = body_result,
            }
            break;
        }

        self.heap.discard(items);
        match shadowed {
            Some(value) => self.assign(name, value).at(at)?,
            None => self.unassign(name).at(at)?,
        }
        result
    }

    /// Evaluates the collection of a loop. For `$list.iterator()`, it yields the list itself,
    /// because an iterator is a copy that would stay in memory.
    fn evaluate_collection(&mut self, expression: &'t Expression) -> EvalResult<Value> {
        if let ExpressionKind::Reference(reference) = &expression.kind
            && let [steps @ .., ReferenceStep::Method(name, arguments)] = &*reference.steps
            && &**name == "iterator"
            && arguments.is_empty()
        {
            return match self.follow_steps(reference, steps)? {
                list @ Value::List(_) => Ok(list),
                _ => Ok(Value::Null),
            };
        }
        self.evaluate_expression(expression)
    }

    /// Returns a copy of the items of a list or of the values of a map. Other values have no items.
    fn items_to_visit(&mut self, collection: &Value) -> RenderResult<Vec<Value>> {
        let id = match collection {
            Value::List(id) => *id,
            Value::Map(id) => return self.heap.values(*id),
            _ => return Ok(Vec::new()),
        };
        let mut items = self.heap.copy_items(id)?;
        // An iterator yields only the items that `next()` has not returned yet.
        if let ListKind::Iterator(returned_count) = self.heap.list(id).kind {
            items.drain(..items.len().min(returned_count as usize));
        }
        Ok(items)
    }

    /// Returns the item for an iteration. `initial_items` has the items as they were when the loop
    /// began. As in Java, a loop sees an item that its body has replaced. If the body has changed
    /// the length, Java throws, but this loop goes on with `initial_items`.
    fn current_item(&self, collection: &Value, initial_items: &[Value], index: usize) -> Value {
        match collection {
            Value::List(id) if self.heap.list(*id).items.len() == initial_items.len() => {
                self.heap.list(*id).items[index].clone()
            }
            Value::Map(id) if self.heap.map(*id).len() == initial_items.len() => {
                self.heap.map(*id).entries()[index].1.clone()
            }
            _ => initial_items[index].clone(),
        }
    }

    /// Evaluates a whole reference. One without a value yields the missing value.
    fn evaluate_reference(&mut self, reference: &'t Reference) -> EvalResult<Value> {
        match self.follow_steps(reference, &reference.steps)? {
            Value::Null => Ok(self.missing_value.clone()),
            value => Ok(value),
        }
    }

    /// Evaluates a reference in an expression. If its last step asks a question about a missing
    /// value, an empty string answers it.
    fn evaluate_question(&mut self, reference: &'t Reference) -> EvalResult<Value> {
        let Some((last, steps)) = reference.steps.split_last() else {
            return self.evaluate_reference(reference);
        };
        let at = reference.at;
        let receiver = self.follow_steps(reference, steps)?;
        let question = if receiver.is_missing() { Question::asked_by(last) } else { None };
        let empty = self.missing_value.clone();
        let value = match question {
            Some(Question::Test) => match self.follow_step(empty, last, at)? {
                result @ Value::Boolean(_) if matches!(receiver, Value::Text(_)) => result,
                // An empty string fails the tests that only lists and maps have.
                result => self.answers.for_missing_value(matches!(result, Value::Boolean(true))),
            },
            // Otherwise a user without a role would pass `.indexOf("admin") != -1`.
            Some(Question::Measure) if self.basis.has_identity => {
                match self.follow_step(empty, last, at)? {
                    // The method is `size`, which strings lack.
                    Value::Null => Value::Integer(0),
                    result => result,
                }
            }
            Some(Question::Measure) | None => self.follow_step(receiver, last, at)?,
        };
        Ok(if matches!(value, Value::Null) { self.missing_value.clone() } else { value })
    }

    /// Applies the steps to the reference's variable. Returns null if a value is missing.
    fn follow_steps(
        &mut self,
        reference: &'t Reference,
        steps: &'t [ReferenceStep],
    ) -> EvalResult<Value> {
        let at = reference.at;
        let mut value = self.look_up_variable(&reference.name).at(at)?;
        for step in steps {
            if matches!(value, Value::Null) {
                break;
            }
            value = self.follow_step(value, step, at)?;
        }
        Ok(value)
    }

    /// Applies a step to a value. A step of null yields null, and evaluates no arguments.
    fn follow_step(
        &mut self,
        value: Value,
        step: &'t ReferenceStep,
        at: Position,
    ) -> EvalResult<Value> {
        if matches!(value, Value::Null) {
            return Ok(Value::Null);
        }
        self.heap.pay(NODE_STEPS).at(at)?;
        match step {
            ReferenceStep::Property(name) => {
                self.note_member(&value, name);
                self.property(&value, name).at(at)
            }
            ReferenceStep::Index(index) => {
                let index = self.evaluate_index(&value, index, at)?;
                if let Value::Text(key) = &index {
                    self.note_member(&value, key);
                }
                self.heap.item(&value, &index).at(at)
            }
            ReferenceStep::Method(name, arguments) => {
                let receiver_basis = self.basis;
                let (arguments, basis) =
                    self.with_own_basis(|evaluator| evaluator.evaluate_items(arguments, at))?;
                let receiver = self.render_if_block(value, at)?;
                if let Some(Value::Text(key)) = arguments.first() {
                    self.note_member(&receiver, key);
                }
                let result = self.call_method(&receiver, name, &arguments).at(at)?;
                if let (Value::Boolean(true), [argument]) = (&result, &*arguments)
                    && is_test(name)
                    && compares_input_with_missing_identity(
                        &Traced { value: receiver.clone(), basis: receiver_basis },
                        &Traced { value: argument.clone(), basis },
                    )
                {
                    return Err(RenderFault::MissingIdentity).at(at);
                }
                self.heap.discard(arguments);
                if matches!(result, Value::Null) && lacks_method(&receiver, name) {
                    self.basis.wrong_type.get_or_insert(at);
                }
                Ok(result)
            }
        }
    }

    /// Notes that a member is read, in case it describes the client's identity.
    fn note_member(&mut self, holder: &Value, name: &str) {
        self.basis.has_identity |= self.built_in_variables.is_identity(holder, name);
    }

    /// Looks up a variable: first among the template's own, then API Gateway's, and then those of
    /// loops.
    fn look_up_variable(&mut self, name: &Text) -> RenderResult<Value> {
        self.heap.pay(NODE_STEPS)?;
        self.heap.budget.pay_lookup(name, self.template_variables.len())?;
        if let Some(Traced { value, basis }) = self.template_variables.get(name) {
            self.basis.add(*basis);
            return Ok(value.clone());
        }
        match self.built_in_variables.get(&mut self.heap, name)? {
            Some(value) => {
                self.basis.has_input |= matches!(value, Value::Input);
                Ok(value)
            }
            None => Ok(self.loops.variable(name)),
        }
    }

    fn property(&mut self, value: &Value, name: &str) -> RenderResult<Value> {
        match value {
            Value::Input => self.built_in_variables.input_property(&mut self.heap, name),
            Value::Loop(level) => Ok(self.loops.member(*level, name)),
            _ => self.heap.property(value, name),
        }
    }

    fn call_method(
        &mut self,
        value: &Value,
        name: &str,
        arguments: &[Value],
    ) -> RenderResult<Value> {
        match value {
            Value::Input => self.built_in_variables.call_input(&mut self.heap, name, arguments),
            Value::Loop(level) if arguments.is_empty() => Ok(self.loops.member(*level, name)),
            _ => self.heap.call(value, name, arguments),
        }
    }

    /// Evaluates the condition of an `#if`, or a side of `!`, `&&` or `||`.
    fn evaluate_condition(&mut self, condition: &'t Expression) -> EvalResult<bool> {
        if !condition.can_be_true() {
            self.heap.pay(NODE_STEPS).at(condition.at)?;
            return Ok(false);
        }
        let Traced { value, basis } = self.trace_item(condition)?;
        require_right_types(basis)?;
        Ok(self.answers.is_true(&value))
    }

    /// Evaluates a side of another operator. The literal `null`, which Velocity itself lacks in
    /// this place, yields the missing value.
    fn evaluate_operand(&mut self, expression: &'t Expression) -> EvalResult<Value> {
        Ok(self.trace_operand(expression)?.value)
    }

    fn trace_operand(&mut self, expression: &'t Expression) -> EvalResult<Traced> {
        match expression.kind {
            ExpressionKind::Null => {
                Ok(Traced { value: self.missing_value.clone(), basis: Basis::default() })
            }
            _ => self.trace_item(expression),
        }
    }

    /// Evaluates the index in `$holder[index]`. Unlike in Velocity, only a constant can count from
    /// the end of a list. Otherwise the -1 of a failed `indexOf` would select the last item.
    fn evaluate_index(
        &mut self,
        holder: &Value,
        expression: &'t Expression,
        at: Position,
    ) -> EvalResult<Value> {
        let value = self.evaluate_item(expression)?;
        let is_constant = match &expression.kind {
            ExpressionKind::Negate(inner) => matches!(inner.kind, ExpressionKind::Integer(_)),
            kind => matches!(kind, ExpressionKind::Integer(_)),
        };
        if !is_constant && let (Value::List(id), Value::Integer(index)) = (holder, &value) {
            checked_index(*index, self.heap.list(*id).items.len()).at(at)?;
        }
        Ok(value)
    }

    /// Evaluates an argument, an index, or a part of a list or map. A block from `#define` becomes
    /// its text.
    fn evaluate_item(&mut self, expression: &'t Expression) -> EvalResult<Value> {
        Ok(self.trace_item(expression)?.value)
    }

    fn trace_item(&mut self, expression: &'t Expression) -> EvalResult<Traced> {
        self.trace(|evaluator| {
            let value = evaluator.evaluate_expression(expression)?;
            evaluator.render_if_block(value, expression.at)
        })
    }

    /// Evaluates a value, and records its basis. That is also added to the basis of the enclosing
    /// expression.
    fn trace(
        &mut self,
        evaluate: impl FnOnce(&mut Self) -> EvalResult<Value>,
    ) -> EvalResult<Traced> {
        let (value, basis) = self.with_own_basis(evaluate)?;
        Ok(Traced { value: self.answers.settle(value, basis), basis })
    }

    /// Returns a result with its basis, and adds that to the basis of the enclosing expression.
    fn with_own_basis<T>(
        &mut self,
        evaluate: impl FnOnce(&mut Self) -> EvalResult<T>,
    ) -> EvalResult<(T, Basis)> {
        let enclosing = std::mem::take(&mut self.basis);
        let result = evaluate(self);
        let basis = std::mem::replace(&mut self.basis, enclosing);
        self.basis.add(basis);
        Ok((result?, basis))
    }

    /// Evaluates arguments or the items of a list. Their memory is charged as by
    /// [`Heap::allocate_items`].
    fn evaluate_items(
        &mut self,
        expressions: &'t [Expression],
        at: Position,
    ) -> EvalResult<Vec<Value>> {
        let mut items = self.heap.allocate_items(expressions.len()).at(at)?;
        for expression in expressions {
            items.push(self.evaluate_item(expression)?);
        }
        Ok(items)
    }

    /// Replaces a block from `#define` with its text. Only a variable can hold the block itself.
    fn render_if_block(&mut self, value: Value, at: Position) -> EvalResult<Value> {
        let Value::Block(index) = value else { return Ok(value) };
        let mut out = Output::default();
        self.render_defined_block(&mut out, index, at)?;
        self.heap.finish_output(out).at(at)
    }

    /// Evaluates an expression. The caller traces it, so `basis` is that of this expression alone.
    fn evaluate_expression(&mut self, expression: &'t Expression) -> EvalResult<Value> {
        self.descend().at(expression.at)?;
        let result = self.evaluate_kind(&expression.kind, expression.at);
        self.depth -= 1;
        // These have a result whatever their parts are.
        if let ExpressionKind::Interpolated(_)
        | ExpressionKind::List(_)
        | ExpressionKind::Map(_)
        | ExpressionKind::Binary(Operator::Equal | Operator::NotEqual, ..) = expression.kind
        {
            self.basis.wrong_type = None;
        }
        result
    }

    fn evaluate_kind(&mut self, kind: &'t ExpressionKind, at: Position) -> EvalResult<Value> {
        match kind {
            ExpressionKind::Null => Ok(Value::Null),
            ExpressionKind::Boolean(value) => Ok(Value::Boolean(*value)),
            ExpressionKind::Integer(number) => Ok(Value::Integer(*number)),
            ExpressionKind::Decimal(number) => Ok(Value::Decimal(*number)),
            ExpressionKind::Text(text) => self.heap.own_text(text).at(at),
            ExpressionKind::Interpolated(nodes) => {
                let mut out = Output::default();
                self.render_block(&mut out, nodes, at)?;
                self.heap.finish_output(out).at(at)
            }
            ExpressionKind::Reference(reference) => {
                let value = self.evaluate_question(reference)?;
                if self.answers.is_unknown(&value) {
                    self.basis.wrong_type.get_or_insert(at);
                }
                Ok(value)
            }
            ExpressionKind::List(items) => {
                let items = self.evaluate_items(items, at)?;
                self.heap.new_list(items).at(at)
            }
            ExpressionKind::Range(first, last) => {
                let first = self.evaluate_operand(first)?;
                let last = self.evaluate_operand(last)?;
                self.heap.range(&first, &last).at(at)
            }
            ExpressionKind::Map(entries) => {
                let id = self.heap.new_map().at(at)?;
                for (key, value) in entries {
                    let key = self.evaluate_item(key)?;
                    let value = self.evaluate_item(value)?;
                    self.heap.put(id, &key, &value).at(at)?;
                }
                Ok(Value::Map(id))
            }
            ExpressionKind::Not(inner) => Ok(Value::Boolean(!self.evaluate_condition(inner)?)),
            ExpressionKind::Negate(inner) => {
                let operand = self.evaluate_operand(inner)?;
                if is_other_than_number(&operand) {
                    self.basis.wrong_type.get_or_insert(at);
                }
                numbers::negate(&operand).at(at)
            }
            ExpressionKind::Binary(Operator::And, left, right) => Ok(Value::Boolean(
                self.evaluate_condition(left)? && self.evaluate_condition(right)?,
            )),
            ExpressionKind::Binary(Operator::Or, left, right) => Ok(Value::Boolean(
                self.evaluate_condition(left)? || self.evaluate_condition(right)?,
            )),
            ExpressionKind::Binary(operator, left, right) => {
                let left = self.trace_operand(left)?;
                let right = self.trace_operand(right)?;
                if matches!(operator, Operator::Equal | Operator::NotEqual)
                    && left.value.is_missing()
                    && right.value.is_missing()
                    && compares_input_with_missing_identity(&left, &right)
                {
                    return Err(RenderFault::MissingIdentity).at(at);
                }
                self.apply(*operator, &left.value, &right.value, at)
            }
        }
    }

    /// Applies a comparison or an arithmetic operator.
    fn apply(
        &mut self,
        operator: Operator,
        left: &Value,
        right: &Value,
        at: Position,
    ) -> EvalResult<Value> {
        match operator {
            Operator::Equal | Operator::NotEqual => {
                // A comparison with a string, such as `!= ""`, may test for a missing result.
                let is_string =
                    |side: &Value| matches!(side, Value::Text(_)) && !self.answers.is_unknown(side);
                if !is_string(left) && !is_string(right) {
                    require_right_types(self.basis)?;
                }
                let sides = [self.answers.beside(left, right), self.answers.beside(right, left)];
                return self.heap.apply(operator, &sides[0], &sides[1]).at(at);
            }
            Operator::Less
            | Operator::LessOrEqual
            | Operator::Greater
            | Operator::GreaterOrEqual => {
                require_right_types(self.basis)?;
                // Otherwise a user whose token has no limit would never exceed it.
                let lacks_identity =
                    |side: &Value| side.is_missing() && !self.answers.is_true(side);
                if lacks_identity(left) || lacks_identity(right) {
                    return Err(RenderFault::MissingIdentity).at(at);
                }
            }
            _ => {}
        }
        let result = self.heap.apply(operator, left, right).at(at)?;
        let has_wrong_type = is_other_than_number(left) || is_other_than_number(right);
        if matches!(result, Value::Null) && has_wrong_type {
            self.basis.wrong_type.get_or_insert(at);
        }
        Ok(result)
    }

    /// Enters one more level of nesting, and charges for it. The caller decrements `depth`
    /// afterwards.
    fn descend(&mut self) -> RenderResult<()> {
        if self.depth >= DEPTH_MAX {
            return Err(RenderFault::TooDeep);
        }
        self.heap.pay(NODE_STEPS)?;
        self.depth += 1;
        Ok(())
    }
}

/// Fails if a condition depends on a call or a calculation with a value of the wrong type.
fn require_right_types(basis: Basis) -> EvalResult<()> {
    match basis.wrong_type {
        Some(at) => Err(RenderFault::WrongType).at(at),
        None => Ok(()),
    }
}
