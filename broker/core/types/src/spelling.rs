//! Recognizes a misspelled name of a field, header or parameter, so that it can be rejected while
//! unrelated names are ignored.
//!
//! Two names are compared by their *edit distance*. An edit inserts, removes or replaces one
//! letter, or swaps two adjacent ones. Only letters and digits count, and the case of ASCII letters
//! is ignored. So `no_echo` equals `noEcho`, and `noEco` is one edit away. In the functions,
//! `given` is the name that a caller has sent, and `expected` is a valid name.

/// The number of letters and digits from which a name counts as long, and may have two typing
/// errors.
const LONG_NAME_LETTERS: usize = 8;

/// Whether the names differ by at most one edit, apart from case and separators.
pub fn is_near(given: &str, expected: &str) -> bool {
    is_within(given, expected, 1)
}

/// Like [`is_near`], but allows two edits if `expected` is long. That is too tolerant where
/// unrelated names share a long prefix, because they may then be only two edits apart.
pub fn resembles(given: &str, expected: &str) -> bool {
    let edits_max = if letters(expected).count() < LONG_NAME_LETTERS { 1 } else { 2 };
    is_within(given, expected, edits_max)
}

/// Whether the name looks like a parameter with which a caller wants to restrict the recipients of
/// a message, such as `filter[plan]` or `excludeUserId`. Ignoring such a parameter would send the
/// message to too many connections.
pub fn is_restriction(given: &str) -> bool {
    let begins_with =
        |word: &str| given.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
    // `exclud` covers `exclude`, `excluded` and `excluding`.
    is_near(given, "filter") || ["filter", "except", "exclud"].into_iter().any(begins_with)
}

/// Whether the names differ by at most `edits_max` edits, apart from case and separators.
fn is_within(given: &str, expected: &str, edits_max: usize) -> bool {
    // strsim allocates, and `given` may be very long. So first rule out most names: each missing
    // or surplus letter takes an edit, and so does each letter that `expected` lacks.
    let mut foreign = letters(given).filter(|&one| letters(expected).all(|other| one != other));
    if letters(given).count().abs_diff(letters(expected).count()) > edits_max
        || foreign.nth(edits_max).is_some()
    {
        return false;
    }

    let given_letters = String::from_iter(letters(given));
    let expected_letters = String::from_iter(letters(expected));
    strsim::osa_distance(&given_letters, &expected_letters) <= edits_max
}

/// Iterates over the letters and digits of a name, with ASCII letters in lower case.
fn letters(name: &str) -> impl Iterator<Item = char> {
    name.chars().filter(|c| c.is_alphanumeric()).map(|c| c.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_shortcuts_agree_with_the_edit_distance(
            one in "[a-d1qä]{0,6}",
            other in "[a-d1qä]{0,6}",
            edits_max in 1..=2usize,
        ) {
            let expected = strsim::osa_distance(&one, &other) <= edits_max;
            prop_assert_eq!(is_within(&one, &other, edits_max), expected);
        }
    }

    #[test]
    fn a_name_resembles_despite_case_punctuation_and_typing_errors() {
        for (name, known) in [
            ("remove", "removes"),
            ("fitler", "filter"),
            ("ttlS", "ttl_s"),
            ("excluded[]", "excluded"),
            ("transcent", "transient"),
        ] {
            assert!(resembles(name, known), "{name}");
        }
        for (name, known) in [("api-version", "version"), ("after", "filter"), ("", "key")] {
            assert!(!resembles(name, known), "{name}");
        }
    }
}
