//! Finds the property, the item or the method of a value that a Velocity template names, as in
//! `$a.b`, `$a[0]` or `$a.b()`. The methods imitate those of Java's classes. This file dispatches
//! by the value's type, and lists the names of all methods.
//!
//! As in Velocity, a property or a method that does not exist yields null. That is an error
//! only if a condition depends on the method.
//!
//! The [`Heap`] stores all values of one rendering.

pub(crate) mod format;
pub(crate) mod lists;
pub(crate) mod maps;
pub(crate) mod number_methods;
pub(crate) mod patterns;
pub(crate) mod strings;

use crate::RenderFault;
use crate::values::heap::{Heap, ListKind, RenderResult, Value};

/// The names of all methods, in ASCII order.
#[rustfmt::skip]
const METHODS: &[&str] = &[
    "add", "addAll", "base64Decode", "base64Encode", "booleanValue", "charAt", "clear", "clone",
    "codePointAt", "compare", "compareTo", "compareToIgnoreCase", "concat", "contains",
    "containsAll", "containsKey", "containsValue", "contentEquals", "count", "doubleValue",
    "endsWith", "entrySet", "equals", "equalsIgnoreCase", "escapeJavaScript", "first", "floatValue",
    "format", "formatted", "get", "getBody", "getBytes", "getClass", "getCount", "getFirst",
    "getHasNext", "getIndex", "getKey", "getLast", "getName", "getOrDefault", "getParent",
    "getSimpleName", "getTopmost", "getValue", "hasNext", "hashCode", "index", "indexOf",
    "intValue", "intern", "isBlank", "isEmpty", "isFinite", "isFirst", "isInfinite", "isLast",
    "isNaN", "iterator", "join", "json", "key", "keySet", "last", "lastIndexOf", "length",
    "logicalAnd", "logicalOr", "logicalXor", "longValue", "matches", "max", "min", "next", "params",
    "parent", "parseBoolean", "parseDouble", "parseFloat", "parseInt", "parseJson", "parseLong",
    "path", "put", "putAll", "putIfAbsent", "regionMatches", "remove", "removeAll", "repeat",
    "replace", "replaceAll", "replaceFirst", "retainAll", "set", "setValue", "signum", "size",
    "split", "startsWith", "strip", "stripLeading", "stripTrailing", "subList", "subSequence",
    "substring", "sum", "toArray", "toBinaryString", "toCharArray", "toHexString", "toLowerCase",
    "toOctalString", "toString", "toUpperCase", "trim", "urlDecode", "urlEncode", "value",
    "valueOf", "values",
];

/// The methods of `$util`.
pub(super) const UTILITIES: &[&str] =
    &["base64Decode", "base64Encode", "escapeJavaScript", "parseJson", "urlDecode", "urlEncode"];

/// Whether any kind of value has a method of this name.
pub(super) fn exists(name: &str) -> bool {
    METHODS.binary_search(&name).is_ok()
}

/// Whether the method returns a boolean that describes its object.
pub(super) fn is_test(name: &str) -> bool {
    ["contains", "equals", "is"].iter().any(|prefix| name.starts_with(prefix))
        || matches!(name, "startsWith" | "endsWith" | "matches" | "regionMatches")
        || matches!(name, "contentEquals" | "hasNext" | "booleanValue")
}

/// Whether the object has the method, and can yield null for it. Such a method looks up a value,
/// returns the value that it replaces, or returns nothing.
pub(super) fn may_return_null(object: &Value, name: &str) -> bool {
    match object {
        Value::List(_) => matches!(name, "get" | "next" | "set" | "add" | "remove" | "clear"),
        Value::Map(_) => {
            matches!(name, "get" | "getOrDefault" | "replace" | "remove" | "clear")
                || matches!(name, "put" | "putAll" | "putIfAbsent")
        }
        Value::Entry(_) => matches!(name, "value" | "getValue" | "setValue"),
        Value::Input => name == "path",
        Value::Utilities => name == "parseJson",
        Value::Loop(_) => matches!(name, "parent" | "getParent"),
        _ => false,
    }
}

/// The method that stands behind a property, such as `isEmpty` for `$list.empty`.
pub(super) fn getter_for_property(property: &str) -> Option<&'static str> {
    match property {
        "empty" | "Empty" => Some("isEmpty"),
        "blank" | "Blank" => Some("isBlank"),
        "bytes" | "Bytes" => Some("getBytes"),
        "class" | "Class" => Some("getClass"),
        _ => None,
    }
}

impl Heap {
    /// The result of `$value.name`.
    pub fn property(&mut self, value: &Value, name: &str) -> RenderResult<Value> {
        let method = match (value, name) {
            (Value::Map(id), _) => return Ok(self.member(*id, name)?.unwrap_or(Value::Null)),
            (Value::Entry(_), "key" | "Key" | "getKey") => Some("getKey"),
            (Value::Entry(_), "value" | "Value" | "getValue") => Some("getValue"),
            (Value::Class(_), "name") => Some("getName"),
            (Value::Class(_), "simpleName") => Some("getSimpleName"),
            _ => getter_for_property(name),
        };
        match method {
            Some(method) => self.call(value, method, &[]),
            None => Ok(Value::Null),
        }
    }

    /// The result of `$value[index]`.
    pub fn item(&mut self, value: &Value, index: &Value) -> RenderResult<Value> {
        match (value, index) {
            (Value::Map(id), key) => self.get(*id, key),
            (Value::List(id), Value::Integer(index)) => {
                let items = &self.list(*id).items;
                Ok(items[index_from_either_end(*index, items.len())?].clone())
            }
            _ => Ok(Value::Null),
        }
    }

    /// Performs `#set($holder[key] = value)`. Fails if the holder is missing, or is of a type
    /// without such items.
    pub fn set_item(&mut self, holder: &Value, key: &Value, value: Value) -> RenderResult<()> {
        match (holder, key) {
            (Value::Map(id), key) => {
                self.put(*id, key, &value)?;
            }
            (Value::List(id), Value::Integer(index)) => {
                let added_items = 0;
                let items = self.items_mut(*id, added_items)?;
                let position = index_from_either_end(*index, items.len())?;
                items[position] = value;
            }
            (Value::Entry(id), Value::Text(name)) if &**name == "value" => {
                self.call_entry(*id, "setValue", &[value])?;
            }
            // Velocity ignores such an assignment. But a template that overwrites a client's value
            // would then pass that value on.
            _ => return Err(RenderFault::NotAssignable),
        }
        Ok(())
    }

    /// The result of `$value.name(arguments)`. The evaluator handles `$input` and `$foreach`.
    pub fn call(&mut self, value: &Value, name: &str, arguments: &[Value]) -> RenderResult<Value> {
        let nesting_depth = 0;
        let result = match (value, name, arguments) {
            (Value::Null | Value::Input | Value::Loop(_) | Value::Block(_), ..) => Value::Null,
            (Value::Utilities, ..) => self.call_utilities(name, arguments)?,

            // All other values have these four methods.
            (_, "toString", []) => Value::Text(self.print(value)?),
            (_, "equals", [other]) => Value::Boolean(self.equals(value, other, nesting_depth)?),
            (_, "hashCode", []) => Value::Integer(self.hash_code(value, nesting_depth)?.into()),
            (_, "getClass", []) => self.class_name(value).map_or(Value::Null, Value::Class),

            (Value::Text(text), ..) => self.call_text(text, name, arguments)?,
            (Value::List(id), ..) => self.call_list(*id, name, arguments)?,
            (Value::Map(id), ..) => self.call_map(*id, name, arguments)?,
            (Value::Entry(id), ..) => self.call_entry(*id, name, arguments)?,
            (Value::Boolean(value), ..) => call_boolean(*value, name, arguments),
            (Value::Integer(_) | Value::Decimal(_) | Value::LongDecimal(..), ..) => {
                self.call_number(value, name, arguments)?
            }
            (Value::Class(class), "getName", []) => self.text(class)?,
            (Value::Class(class), "getSimpleName", []) => {
                self.text(class.rsplit(['.', '$']).next().unwrap_or(class))?
            }
            (Value::Class(_), ..) => Value::Null,
        };
        debug_assert!(
            matches!(result, Value::Null) || exists(name),
            "`{name}` is missing from the list of methods"
        );
        Ok(result)
    }

    /// Returns the name of the class that the value would have in Java.
    fn class_name(&self, value: &Value) -> Option<&'static str> {
        Some(match value {
            Value::Boolean(_) => "java.lang.Boolean",
            Value::Integer(number) if i32::try_from(*number).is_ok() => "java.lang.Integer",
            Value::Integer(number) if i64::try_from(*number).is_ok() => "java.lang.Long",
            Value::Integer(_) => "java.math.BigInteger",
            Value::Decimal(_) => "java.lang.Double",
            Value::LongDecimal(..) => "java.math.BigDecimal",
            Value::Text(_) => "java.lang.String",
            Value::List(id) => match self.list(*id).kind {
                ListKind::Plain => "java.util.ArrayList",
                ListKind::Json => "net.minidev.json.JSONArray",
                ListKind::Keys(_) => "java.util.LinkedHashMap$LinkedKeySet",
                ListKind::Iterator(_) => "java.util.ArrayList$Itr",
            },
            Value::Map(_) => "java.util.LinkedHashMap",
            Value::Entry(_) => "java.util.LinkedHashMap$Entry",
            Value::Class(_) => "java.lang.Class",
            Value::Null | Value::Input | Value::Utilities | Value::Loop(_) | Value::Block(_) => {
                return None;
            }
        })
    }
}

/// The methods of Java's `Boolean`.
fn call_boolean(value: bool, name: &str, arguments: &[Value]) -> Value {
    match (name, arguments) {
        ("booleanValue", []) => Value::Boolean(value),
        ("compareTo", [Value::Boolean(other)]) => Value::Integer(value.cmp(other) as i128),
        ("parseBoolean" | "valueOf", [Value::Text(text)]) => {
            Value::Boolean(text.eq_ignore_ascii_case("true"))
        }
        ("valueOf", [other @ Value::Boolean(_)]) => other.clone(),
        (_, [Value::Boolean(left), Value::Boolean(right)]) => match name {
            "compare" => Value::Integer(left.cmp(right) as i128),
            "logicalAnd" => Value::Boolean(left & right),
            "logicalOr" => Value::Boolean(left | right),
            "logicalXor" => Value::Boolean(left ^ right),
            _ => Value::Null,
        },
        _ => Value::Null,
    }
}

/// Checks an index in brackets, where -1 is the last item, and converts it to an index from the
/// start.
fn index_from_either_end(index: i128, length: usize) -> RenderResult<usize> {
    let from_start = if index < 0 { index + length as i128 } else { index };
    lists::checked_index(from_start, length).map_err(|_| RenderFault::OutOfRange { index, length })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_methods_is_sorted() {
        assert!(METHODS.is_sorted());
    }
}
