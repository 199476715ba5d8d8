//! Rules for the names of hubs, groups and events.

/// Limit for the names of groups, in characters.
pub const GROUP_CHARS_MAX: usize = 1024;
/// Limit for the names of hubs and events.
const CHARS_MAX: usize = 128;

/// Case matters in the names of groups.
pub fn is_group(name: &str) -> bool {
    !name.trim().is_empty() && name.chars().count() <= GROUP_CHARS_MAX
}

/// Case does not matter in the names of hubs. Every ID of an API is one.
pub fn is_hub(name: &str) -> bool {
    is_name(name, b"_-`,.[]")
}

/// Case does not matter in the names of events.
pub fn is_event(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic()) && is_name(name, b"_.-")
}

/// Whether a name has only letters, digits and these other characters.
fn is_name(name: &str, others: &[u8]) -> bool {
    (1..=CHARS_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        let (longest, too_long) = ("a".repeat(128), "a".repeat(129));
        for (name, hub, event) in [
            ("chat", true, true),
            ("Chat_1.x", true, true),
            ("a-b", true, true),
            ("a`,[]", true, false),
            ("", false, false),
            ("1a", true, false),
            ("_a", true, false),
            ("a b", false, false),
            ("ä", false, false),
            ("aä", false, false),
            (&longest, true, true),
            (&too_long, false, false),
        ] {
            assert_eq!((is_hub(name), is_event(name)), (hub, event), "{name}");
        }
    }

    #[test]
    fn the_name_of_a_group_is_any_text_with_a_limit() {
        let (longest, too_long) = ("ä".repeat(1024), "a".repeat(1025));
        for (name, is_valid) in [
            ("room/1 ä", true),
            (" a", true),
            ("", false),
            (" \t\u{a0}", false),
            (&longest, true),
            (&too_long, false),
        ] {
            assert_eq!(is_group(name), is_valid, "{name}");
        }
    }
}
