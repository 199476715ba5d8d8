//! The methods of maps and of their entries, as in Java's `Map` and `Map.Entry`.
//!
//! Keys are strings: a number as a key is the same as its text. `keySet`, `values` and `entrySet`
//! return lists, which do not change with the map.

use crate::template::heap::{EntryId, Heap, MapId, Outcome, Value};
use crate::template::tree::Text;

impl Heap {
    /// Null if there is no such method with such arguments.
    pub fn call_map(&mut self, id: MapId, name: &str, arguments: &[Value]) -> Outcome<Value> {
        match (name, arguments) {
            ("size", []) => Ok(Value::Integer(self.map(id).len() as i128)),
            ("isEmpty", []) => Ok(Value::Boolean(self.map(id).len() == 0)),
            ("get", [key]) => self.get(id, key),
            ("getOrDefault", [key, default]) => {
                let key = self.print(key)?;
                Ok(self.member(id, &key)?.unwrap_or_else(|| default.clone()))
            }
            ("containsKey", [key]) => {
                let key = self.print(key)?;
                Ok(Value::Boolean(self.member(id, &key)?.is_some()))
            }
            ("containsValue", [value]) => self.contains_value(id, value),
            ("put", [key, value]) => self.put(id, key, value),
            ("putIfAbsent", [key, value]) => match self.get(id, key)? {
                Value::Null => self.put(id, key, value),
                present => Ok(present),
            },
            ("putAll", [Value::Map(other)]) => {
                for place in 0..self.map(*other).len() {
                    let (key, value) = self.member_at(*other, place)?;
                    self.insert(id, key, value)?;
                }
                Ok(Value::Null)
            }
            ("remove", [key]) => {
                let key = self.print(key)?;
                let (map, budget) = self.map_mut(id)?;
                Ok(map.remove(&key, budget)?.unwrap_or(Value::Null))
            }
            ("clear", []) => {
                self.map_mut(id)?.0.clear();
                Ok(Value::Null)
            }
            ("keySet" | "values" | "entrySet", []) => self.view(id, name),
            ("equals", [other]) => Ok(Value::Boolean(self.equals(&Value::Map(id), other, 0)?)),
            ("toString", []) => self.print(&Value::Map(id)).map(Value::Text),
            _ => Ok(Value::Null),
        }
    }

    pub fn call_entry(&mut self, id: EntryId, name: &str) -> Outcome<Value> {
        let (key, value) = self.entry(id);
        match name {
            "key" | "getKey" => Ok(Value::Text(Text::clone(key))),
            "value" | "getValue" => Ok(value.clone()),
            "toString" => self.print(&Value::Entry(id)).map(Value::Text),
            _ => Ok(Value::Null),
        }
    }

    pub fn get(&mut self, id: MapId, key: &Value) -> Outcome<Value> {
        let key = self.print(key)?;
        Ok(self.member(id, &key)?.unwrap_or(Value::Null))
    }

    /// Returns the previous value of the key.
    pub fn put(&mut self, id: MapId, key: &Value, value: &Value) -> Outcome<Value> {
        let key = self.print(key)?;
        self.insert(id, key, value.clone())
    }

    pub fn insert(&mut self, id: MapId, key: Text, value: Value) -> Outcome<Value> {
        self.pay(30)?;
        let (map, budget) = self.map_mut(id)?;
        Ok(map.insert(key, value, budget)?.unwrap_or(Value::Null))
    }

    fn contains_value(&mut self, id: MapId, value: &Value) -> Outcome<Value> {
        for place in 0..self.map(id).len() {
            let (_, other) = self.member_at(id, place)?;
            if self.equals(&other, value, 0)? {
                return Ok(Value::Boolean(true));
            }
        }
        Ok(Value::Boolean(false))
    }

    pub fn values(&mut self, id: MapId) -> Outcome<Vec<Value>> {
        let mut items = self.items(self.map(id).len())?;
        items.extend(self.map(id).entries().iter().map(|(_, value)| value.clone()));
        Ok(items)
    }

    fn view(&mut self, id: MapId, name: &str) -> Outcome<Value> {
        let mut items = self.items(self.map(id).len())?;
        for place in 0..self.map(id).len() {
            let (key, value) = self.member_at(id, place)?;
            items.push(match name {
                "keySet" => Value::Text(key),
                "values" => value,
                _ => self.new_entry(key, value)?,
            });
        }
        self.new_list(items)
    }
}
