//! Finds values in the text of a YAML file by their keys, such as `cluster.initial_voters[1].id`.
//! Errors get their line and column from here.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;

/// Where the values of a file are.
pub(crate) struct Locations {
    tree: Tree,
}

/// The structure of a file, as far as keys can address it.
enum Tree {
    Map(BTreeMap<String, Spanned<Tree>>),
    List(Vec<Spanned<Tree>>),
    Leaf,
}

impl Locations {
    /// Parses a text. Returns `None` if it is not valid YAML.
    pub(crate) fn parse(text: &str) -> Option<Locations> {
        Some(Locations { tree: crate::parsing::yaml::parse(text).ok()? })
    }

    /// Returns the line and column of a value. If the value is missing, returns those of its
    /// innermost existing parent, or `None` if not even the first part of the key exists.
    pub(crate) fn line_and_column(&self, key: &str) -> Option<(u64, u64)> {
        let (value, _) = self.find(key)?;
        Some((value.referenced.line(), value.referenced.column()))
    }

    /// Returns the part of `text` that spells a value. For an alias, that is the text at its
    /// anchor.
    pub(crate) fn source_text<'t>(&self, text: &'t str, key: &str) -> Option<&'t str> {
        // Ignore a parent that `find` returns in place of a missing value.
        let (value, "") = self.find(key)? else { return None };
        let span = value.defined.span();
        let start = usize::try_from(span.byte_offset()?).ok()?;
        text.get(start..start + usize::try_from(span.byte_len()?).ok()?)
    }

    /// Returns the innermost value on the way to the key, and the rest of the key.
    fn find<'k>(&self, key: &'k str) -> Option<(&Spanned<Tree>, &'k str)> {
        let (mut found, mut rest) = self.tree.step(key)?;
        while let Some((inner, inner_rest)) = found.value.step(rest) {
            found = inner;
            rest = inner_rest;
        }
        Some((found, rest))
    }
}

impl Tree {
    /// Returns the value for the first part of the key, and the rest of the key. Names may contain
    /// dots, so the longest match is used.
    fn step<'t, 'k>(&'t self, key: &'k str) -> Option<(&'t Spanned<Tree>, &'k str)> {
        match self {
            Tree::Map(map) => {
                let inner_ends = key.rmatch_indices(['.', '[']).map(|(end, _)| end);
                let mut ends = [key.len()].into_iter().chain(inner_ends);
                let (inner, rest) =
                    ends.find_map(|end| Some((map.get(&key[..end])?, &key[end..])))?;
                Some((inner, rest.strip_prefix('.').unwrap_or(rest)))
            }
            Tree::List(list) => {
                let (index, rest) = key.strip_prefix('[')?.split_once(']')?;
                let inner = list.get(index.parse::<usize>().ok()?)?;
                Some((inner, rest.strip_prefix('.').unwrap_or(rest)))
            }
            Tree::Leaf => None,
        }
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Tree, D::Error> {
        deserializer.deserialize_any(TreeVisitor)
    }
}

/// Builds a [`Tree`] from any YAML value.
struct TreeVisitor;

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("anything")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Tree, A::Error> {
        let mut map = BTreeMap::new();
        while let Some((name, value)) = access.next_entry()? {
            map.insert(name, value);
        }
        Ok(Tree::Map(map))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Tree, A::Error> {
        let mut list = Vec::new();
        while let Some(value) = access.next_element()? {
            list.push(value);
        }
        Ok(Tree::List(list))
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }

    fn visit_i128<E: Error>(self, _: i128) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }

    fn visit_u128<E: Error>(self, _: u128) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }

    fn visit_unit<E: Error>(self) -> Result<Tree, E> {
        Ok(Tree::Leaf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_by_their_keys() {
        let text = "cluster:\n  lease_ms: 3\n  voters:\n    - { id: 0 }\n    - { id: 7, at: x }\n\
            apis:\n  a.b:\n    routes: { x: 1 }\n  a: ~\n";
        let locations = Locations::parse(text).unwrap();
        for (key, expected) in [
            ("cluster", Some((2, 3))),
            ("cluster.lease_ms", Some((2, 13))),
            ("cluster.voters[1].id", Some((5, 13))),
            ("cluster.voters[9].id", Some((4, 5))),
            ("cluster.node_timeout_ms", Some((2, 3))),
            ("apis.a.b.routes.x", Some((8, 18))),
            ("apis.a", Some((9, 6))),
            ("api", None),
            ("", None),
        ] {
            assert_eq!(locations.line_and_column(key), expected, "{key}");
        }
        for (key, expected) in [
            ("cluster.lease_ms", Some("3")),
            ("cluster.voters[1].at", Some("x")),
            ("cluster.voters[9].id", None),
        ] {
            assert_eq!(locations.source_text(text, key), expected, "{key}");
        }
        assert!(Locations::parse("[").is_none());
    }
}
