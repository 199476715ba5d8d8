//! The values of a template during rendering, and a budget for the work on them.
//!
//! Lists and maps are shared: a change through one variable is visible through others. They are
//! stored here until rendering ends, and values refer to them by index. So a list that contains
//! itself does not leak, and dropping it does not recurse.
//!
//! Invariant: work is charged before it is done, unless the length of a string limits it. Memory is
//! held in the budget for as long as it is in use.
//!
//! Checked by `the_length_of_strings_is_limited` and `the_size_of_collections_is_limited`.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::budget::Budget;
use crate::pattern::{Extent, Pattern, PatternError};
use crate::template::ordered_map::OrderedMap;
use crate::template::readings::{ReadingId, Readings, Sharing};
use crate::template::strings::Strings;
use crate::template::tree::Text;
use crate::template::{Dialect, Limits, RenderFault, numbers};

/// Maximum nesting of lists and maps when they are traversed.
pub(super) const DEPTH_MAX: u32 = 80;
/// For copying or comparing an item of a list or map.
const ITEM_STEPS: usize = 15;
/// For creating and dropping a list, map or entry.
const COLLECTION_STEPS: usize = 30;
const APPEND_STEPS: usize = 10;
/// For a compiled pattern, besides its instructions.
const PATTERN_BYTES: usize = 512;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(super) enum Value {
    /// Also stands for undefined values.
    Null,
    Boolean(bool),
    Integer(i128),
    Decimal(f64),
    Text(Text),
    List(ListId),
    Map(MapId),
    Entry(EntryId),
    /// `$input`
    Input,
    /// `$util`
    Utilities,
    /// `$foreach` of the loop at this nesting level.
    Loop(usize),
    /// A block from `#define`.
    Block(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ListId(usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MapId(usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryId(usize);

#[derive(Debug, Default)]
pub(super) struct List {
    pub items: Vec<Value>,
    /// Whether the list came from JSON. If so, it is printed as JSON.
    pub is_json: bool,
    reading: Option<ReadingId>,
}

#[derive(Debug)]
pub(super) struct Heap {
    pub budget: Budget,
    pub readings: Readings,
    strings: Strings,
    lists: Vec<List>,
    maps: Vec<(OrderedMap, Option<ReadingId>)>,
    entries: Vec<(Text, Value)>,
    patterns: BTreeMap<(Extent, Text), Rc<Pattern>>,
    dialect: Dialect,
    bytes_max: usize,
}

pub(super) type Outcome<T> = Result<T, RenderFault>;

impl Heap {
    pub fn new(dialect: Dialect, limits: Limits, sharing: Sharing) -> Heap {
        Heap {
            budget: limits.budget,
            readings: Readings::new(sharing),
            strings: Strings::default(),
            lists: Vec::new(),
            maps: Vec::new(),
            entries: Vec::new(),
            patterns: BTreeMap::new(),
            dialect,
            bytes_max: limits.output_bytes_max,
        }
    }

    #[inline]
    pub fn pay(&mut self, steps: usize) -> Outcome<()> {
        Ok(self.budget.pay(steps)?)
    }

    pub fn check_length(&self, bytes: usize) -> Outcome<()> {
        if bytes > self.bytes_max {
            return Err(RenderFault::TooLong { bytes_max: self.bytes_max });
        }
        Ok(())
    }

    /// Appends to a string that is being built. Its memory is held until [`Heap::finish`].
    pub fn append(&mut self, text: &mut String, more: &str) -> Outcome<()> {
        let length = text.len() + more.len();
        self.check_length(length)?;
        self.pay(APPEND_STEPS + more.len() / 4)?;
        if length > text.capacity() {
            let capacity = (2 * text.capacity()).max(32).min(self.bytes_max).max(length);
            self.budget.hold(capacity - text.capacity())?;
            self.pay(40 + text.len() / 4)?;
            text.reserve_exact(capacity - text.len());
        }
        text.push_str(more);
        Ok(())
    }

    /// Ends a string that was built by [`Heap::append`].
    pub fn finish(&mut self, text: String) -> Outcome<Text> {
        let finished = self.string(&text)?;
        self.budget.release(text.capacity());
        drop(text);
        Ok(finished)
    }

    pub fn string(&mut self, text: &str) -> Outcome<Text> {
        self.check_length(text.len())?;
        Ok(self.strings.create(text, &mut self.budget)?)
    }

    pub fn text(&mut self, text: impl AsRef<str>) -> Outcome<Value> {
        self.string(text.as_ref()).map(Value::Text)
    }

    /// Room for this many items. Their memory is held until [`Heap::discard`], or by their list.
    pub fn items(&mut self, count: usize) -> Outcome<Vec<Value>> {
        self.pay(count.saturating_mul(ITEM_STEPS))?;
        let mut items = Vec::new();
        self.budget.reserve(&mut items, count)?;
        Ok(items)
    }

    pub fn discard(&mut self, items: Vec<Value>) {
        self.budget.release(items.capacity() * size_of::<Value>());
        drop(items);
    }

    /// The items must come from [`Heap::items`].
    pub fn new_list(&mut self, items: Vec<Value>) -> Outcome<Value> {
        self.add_list(List { items, is_json: false, reading: None })
    }

    pub fn new_json_list(
        &mut self,
        items: Vec<Value>,
        reading: Option<ReadingId>,
    ) -> Outcome<Value> {
        self.add_list(List { items, is_json: true, reading })
    }

    fn add_list(&mut self, list: List) -> Outcome<Value> {
        self.pay(COLLECTION_STEPS)?;
        self.budget.push(&mut self.lists, list)?;
        Ok(Value::List(ListId(self.lists.len() - 1)))
    }

    pub fn new_map(&mut self) -> Outcome<MapId> {
        self.add_map(OrderedMap::default(), None)
    }

    pub fn add_map(&mut self, map: OrderedMap, reading: Option<ReadingId>) -> Outcome<MapId> {
        self.pay(COLLECTION_STEPS)?;
        self.budget.push(&mut self.maps, (map, reading))?;
        Ok(MapId(self.maps.len() - 1))
    }

    pub fn new_entry(&mut self, key: Text, value: Value) -> Outcome<Value> {
        self.pay(COLLECTION_STEPS)?;
        self.budget.push(&mut self.entries, (key, value))?;
        Ok(Value::Entry(EntryId(self.entries.len() - 1)))
    }

    pub fn list(&self, ListId(id): ListId) -> &List {
        &self.lists[id]
    }

    /// The items of a list that is about to change, with room for `more`.
    pub fn items_mut(&mut self, ListId(id): ListId, more: usize) -> Outcome<&mut Vec<Value>> {
        let list = &mut self.lists[id];
        self.readings.before_change(list.reading)?;
        self.budget.reserve(&mut list.items, more)?;
        Ok(&mut list.items)
    }

    pub fn map(&self, MapId(id): MapId) -> &OrderedMap {
        &self.maps[id].0
    }

    /// A map that is about to change, and the budget that pays for it.
    pub fn map_mut(&mut self, MapId(id): MapId) -> Outcome<(&mut OrderedMap, &mut Budget)> {
        let (map, reading) = &mut self.maps[id];
        self.readings.before_change(*reading)?;
        Ok((map, &mut self.budget))
    }

    pub fn member(&mut self, MapId(id): MapId, key: &str) -> Outcome<Option<Value>> {
        Ok(self.maps[id].0.get(key, &mut self.budget)?)
    }

    /// A copy of the entry at this place.
    pub fn member_at(&mut self, id: MapId, place: usize) -> Outcome<(Text, Value)> {
        self.pay(2 * ITEM_STEPS)?;
        Ok(self.map(id).entries()[place].clone())
    }

    pub fn entry(&self, EntryId(id): EntryId) -> &(Text, Value) {
        &self.entries[id]
    }

    /// Compiles every regular expression only once.
    pub fn pattern(&mut self, text: &Text, extent: Extent) -> Outcome<Rc<Pattern>> {
        self.budget.pay_lookup(text, self.patterns.len())?;
        let key = (extent, Text::clone(text));
        if let Some(pattern) = self.patterns.get(&key) {
            return Ok(Rc::clone(pattern));
        }
        self.budget.hold(PATTERN_BYTES)?;
        let compiled =
            Pattern::compile(text, extent, &mut self.budget).map_err(|error| match error {
                PatternError::Invalid(why) => RenderFault::Pattern(why),
                PatternError::OverBudget(_) => RenderFault::TooMuchWork,
            })?;
        Ok(Rc::clone(self.patterns.entry(key).or_insert(compiled.into())))
    }

    pub fn is_true(&self, value: &Value) -> bool {
        if self.dialect != Dialect::Velocity {
            return !matches!(value, Value::Boolean(false));
        }
        match value {
            Value::Null | Value::Boolean(false) => false,
            Value::Integer(number) => *number != 0,
            Value::Decimal(number) => *number != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(id) => !self.list(*id).items.is_empty(),
            Value::Map(id) => self.map(*id).len() != 0,
            Value::Boolean(true)
            | Value::Entry(_)
            | Value::Input
            | Value::Utilities
            | Value::Loop(_)
            | Value::Block(_) => true,
        }
    }

    /// Compares like `==`: values of different kinds are equal if their texts are.
    pub fn is_same(&mut self, left: &Value, right: &Value) -> Outcome<bool> {
        let is_scalar = |value: &Value| {
            matches!(
                value,
                Value::Text(_) | Value::Integer(_) | Value::Decimal(_) | Value::Boolean(_)
            )
        };
        match (left, right) {
            (Value::Null, Value::Text(text)) | (Value::Text(text), Value::Null) => {
                Ok(self.dialect != Dialect::Velocity && text.is_empty())
            }
            (Value::Null, _) | (_, Value::Null) => {
                Ok(matches!((left, right), (Value::Null, Value::Null)))
            }
            (left, right) if is_scalar(left) != is_scalar(right) => {
                let (left, right) = (self.print(left)?, self.print(right)?);
                Ok(left == right)
            }
            (Value::Text(text), other) | (other, Value::Text(text)) => {
                self.pay(text.len() / 16)?;
                let other = self.print(other)?;
                Ok(**text == *other)
            }
            (left, right) => self.equals(left, right, 0),
        }
    }

    /// Compares like Java's `equals`.
    pub fn equals(&mut self, left: &Value, right: &Value, depth: u32) -> Outcome<bool> {
        self.pay(ITEM_STEPS)?;
        if depth > DEPTH_MAX {
            return Err(RenderFault::TooDeep);
        }
        match (left, right) {
            (Value::Null, Value::Null) => Ok(true),
            (Value::Boolean(left), Value::Boolean(right)) => Ok(left == right),
            (Value::Text(left), Value::Text(right)) => {
                self.pay(left.len() / 16)?;
                Ok(left == right)
            }
            (Value::List(left), Value::List(right)) => self.lists_equal(*left, *right, depth),
            (Value::Map(left), Value::Map(right)) => self.maps_equal(*left, *right, depth),
            (Value::Entry(left), Value::Entry(right)) => Ok(left == right),
            (left, right) => Ok(numbers::compare(left, right).is_some_and(|order| order.is_eq())),
        }
    }

    fn lists_equal(&mut self, left: ListId, right: ListId, depth: u32) -> Outcome<bool> {
        let length = self.list(left).items.len();
        if left == right || length != self.list(right).items.len() {
            return Ok(left == right);
        }
        for index in 0..length {
            self.pay(2 * ITEM_STEPS)?;
            let item = self.list(left).items[index].clone();
            let other = self.list(right).items[index].clone();
            if !self.equals(&item, &other, depth + 1)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn maps_equal(&mut self, left: MapId, right: MapId, depth: u32) -> Outcome<bool> {
        if left == right || self.map(left).len() != self.map(right).len() {
            return Ok(left == right);
        }
        for place in 0..self.map(left).len() {
            let (key, value) = self.member_at(left, place)?;
            let Some(other) = self.member(right, &key)? else { return Ok(false) };
            if !self.equals(&value, &other, depth + 1)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
