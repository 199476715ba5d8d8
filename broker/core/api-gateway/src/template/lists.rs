//! The methods of lists, as in Java's `List`.

use crate::template::RenderFault;
use crate::template::heap::{Heap, ListId, Outcome, Value};

impl Heap {
    /// Null if there is no such method with such arguments.
    pub fn call_list(&mut self, id: ListId, name: &str, arguments: &[Value]) -> Outcome<Value> {
        let length = self.list(id).items.len();
        match (name, arguments) {
            ("size" | "length", []) => Ok(Value::Integer(length as i128)),
            ("isEmpty", []) => Ok(Value::Boolean(length == 0)),
            ("get", [Value::Integer(index)]) => {
                let place = place(*index, length)?;
                Ok(self.list(id).items[place].clone())
            }
            ("set", [Value::Integer(index), value]) => {
                let place = place(*index, length)?;
                Ok(std::mem::replace(&mut self.items_mut(id, 0)?[place], value.clone()))
            }
            ("add", [value]) => {
                self.items_mut(id, 1)?.push(value.clone());
                Ok(Value::Boolean(true))
            }
            ("add", [Value::Integer(index), value]) => {
                let place = place(*index, length + 1)?;
                self.pay_to_move(length - place)?;
                self.items_mut(id, 1)?.insert(place, value.clone());
                Ok(Value::Null)
            }
            ("addAll", [Value::List(other)]) => {
                let mut items = self.copy_items(*other)?;
                let is_changed = !items.is_empty();
                self.items_mut(id, items.len())?.append(&mut items);
                self.discard(items);
                Ok(Value::Boolean(is_changed))
            }
            ("remove", [Value::Integer(index)]) => self.remove_item(id, place(*index, length)?),
            ("remove", [value]) => {
                let place = self.position(id, value)?;
                if let Some(place) = place {
                    self.remove_item(id, place)?;
                }
                Ok(Value::Boolean(place.is_some()))
            }
            ("clear", []) => {
                self.items_mut(id, 0)?.clear();
                Ok(Value::Null)
            }
            ("contains", [value]) => Ok(Value::Boolean(self.position(id, value)?.is_some())),
            ("containsAll", [Value::List(other)]) => self.contains_all(id, *other),
            ("indexOf", [value]) => {
                Ok(Value::Integer(self.position(id, value)?.map_or(-1, |place| place as i128)))
            }
            ("lastIndexOf", [value]) => self.last_position(id, value),
            ("subList", [Value::Integer(from), Value::Integer(to)]) => {
                let (from, to) = (place(*from, length + 1)?, place(*to, length + 1)?);
                let out_of_range = RenderFault::OutOfRange { index: from as i128, length };
                let mut items = self.items(to.checked_sub(from).ok_or(out_of_range)?)?;
                items.extend_from_slice(&self.list(id).items[from..to]);
                self.new_list(items)
            }
            ("toArray" | "iterator", []) => Ok(Value::List(id)),
            ("equals", [other]) => Ok(Value::Boolean(self.equals(&Value::List(id), other, 0)?)),
            ("toString", []) => self.print(&Value::List(id)).map(Value::Text),
            _ => Ok(Value::Null),
        }
    }

    pub fn copy_items(&mut self, id: ListId) -> Outcome<Vec<Value>> {
        let mut items = self.items(self.list(id).items.len())?;
        items.extend_from_slice(&self.list(id).items);
        Ok(items)
    }

    fn remove_item(&mut self, id: ListId, place: usize) -> Outcome<Value> {
        self.pay_to_move(self.list(id).items.len() - place)?;
        Ok(self.items_mut(id, 0)?.remove(place))
    }

    fn pay_to_move(&mut self, items: usize) -> Outcome<()> {
        self.pay(2 * items)
    }

    fn position(&mut self, id: ListId, value: &Value) -> Outcome<Option<usize>> {
        self.find(id, value, 0..self.list(id).items.len())
    }

    fn last_position(&mut self, id: ListId, value: &Value) -> Outcome<Value> {
        let place = self.find(id, value, (0..self.list(id).items.len()).rev())?;
        Ok(Value::Integer(place.map_or(-1, |place| place as i128)))
    }

    /// Loops often search lists of strings or integers, so these need no copy.
    fn find(
        &mut self,
        id: ListId,
        value: &Value,
        places: impl Iterator<Item = usize>,
    ) -> Outcome<Option<usize>> {
        for place in places {
            let (is_equal, steps) = match (&self.list(id).items[place], value) {
                (Value::Text(item), Value::Text(text)) => (item == text, 7 + text.len() / 16),
                (Value::Integer(item), Value::Integer(number)) => (item == number, 4),
                (item, _) => (self.equals(&item.clone(), value, 0)?, 15),
            };
            self.pay(steps)?;
            if is_equal {
                return Ok(Some(place));
            }
        }
        Ok(None)
    }

    fn contains_all(&mut self, id: ListId, other: ListId) -> Outcome<Value> {
        for place in 0..self.list(other).items.len() {
            self.pay(20)?;
            let item = self.list(other).items[place].clone();
            if self.position(id, &item)?.is_none() {
                return Ok(Value::Boolean(false));
            }
        }
        Ok(Value::Boolean(true))
    }
}

pub(super) fn place(index: i128, length: usize) -> Outcome<usize> {
    let place = usize::try_from(index).ok().filter(|place| *place < length);
    place.ok_or(RenderFault::OutOfRange { index, length })
}
