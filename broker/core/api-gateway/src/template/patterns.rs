//! The methods of strings that take a regular expression: `matches`, `replaceAll`, `replaceFirst`
//! and `split`.

use crate::pattern::{Extent, Groups, Search};
use crate::template::heap::{Heap, Outcome, Value};
use crate::template::tree::Text;

/// No pattern is long enough for more named groups.
const GROUPS_MAX: usize = 255;

impl Heap {
    pub fn matches(&mut self, text: &str, pattern: &Text) -> Outcome<Value> {
        let pattern = self.pattern(pattern, Extent::WholeText)?;
        Ok(Value::Boolean(pattern.is_match_within(text, &mut self.budget)?))
    }

    pub fn replace(&mut self, text: &str, with: &Text, by: &str, count: usize) -> Outcome<Value> {
        let pattern = self.pattern(with, Extent::Anywhere)?;
        let groups = if by.contains('$') { Groups::Capture } else { Groups::Skip };
        let mut search = pattern.search(text, groups);
        let mut replaced = String::new();
        let mut copied = 0;
        for _ in 0..count {
            let Some(found) = search.next(&mut self.budget)? else { break };
            self.append(&mut replaced, &text[copied..found.start])?;
            self.expand(&mut replaced, &search, by)?;
            copied = found.end;
        }
        search.end(&mut self.budget);
        self.append(&mut replaced, &text[copied..])?;
        self.finish(replaced).map(Value::Text)
    }

    /// In Java's replacements, `$1` and `${name}` are groups, and a backslash escapes the next
    /// character.
    fn expand(&mut self, out: &mut String, search: &Search<'_>, by: &str) -> Outcome<()> {
        self.pay(by.len() * 4)?;
        let mut rest = by;
        while let Some(at) = rest.find(['$', '\\']) {
            self.append(out, &rest[..at])?;
            let is_group = rest[at..].starts_with('$');
            rest = &rest[at + 1..];
            let (group, length) = if !is_group {
                let length = rest.chars().next().map_or(0, char::len_utf8);
                (Some(&rest[..length]), length)
            } else if let Some(named) = rest.strip_prefix('{') {
                let length = named.find('}').unwrap_or(named.len());
                self.budget.pay_lookup(&named[..length], GROUPS_MAX)?;
                (search.group_named(&named[..length]), (length + 2).min(rest.len()))
            } else {
                let length = usize::from(rest.starts_with(|c: char| c.is_ascii_digit()));
                let number = rest[..length].parse().unwrap_or(usize::MAX);
                (search.group(number), length)
            };
            self.append(out, group.unwrap_or_default())?;
            rest = &rest[length..];
        }
        self.append(out, rest)
    }

    /// Splits like Java: the limit 0 drops empty strings at the end, and an empty match has no
    /// empty string before it.
    pub fn split(&mut self, text: &str, with: &Text, limit: i128) -> Outcome<Value> {
        let pattern = self.pattern(with, Extent::Anywhere)?;
        let parts_max = usize::try_from(limit).ok().filter(|max| *max > 0).unwrap_or(usize::MAX);
        let mut search = pattern.search(text, Groups::Skip);
        let mut parts = Vec::new();
        let mut from = 0;
        while parts.len() + 1 < parts_max
            && let Some(found) = search.next(&mut self.budget)?
        {
            if found.end == 0 || (found.is_empty() && found.start == text.len()) {
                continue;
            }
            self.budget.push(&mut parts, &text[from..found.start])?;
            from = found.end;
        }
        search.end(&mut self.budget);
        self.budget.push(&mut parts, &text[from..])?;
        while limit == 0 && parts.len() > 1 && parts.last().is_some_and(|part| part.is_empty()) {
            parts.pop();
        }
        let mut items = self.items(parts.len())?;
        for part in &parts {
            items.push(self.text(part)?);
        }
        self.budget.release(parts.capacity() * size_of::<&str>());
        self.new_list(items)
    }
}
