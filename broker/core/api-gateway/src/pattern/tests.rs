//! Compares patterns with the crate `regex`, and checks their cost.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use regex::Regex;

use super::*;

const ATOMS: &[&str] = &[
    "a",
    "b",
    "ab",
    "é",
    "😀",
    "",
    ".",
    "(?s:.)",
    "[^a]",
    "[a-cé]",
    r"\s",
    r"\d",
    r"(?-u:\w)",
    "(?i:É)",
    "(?i:k)",
    r"(?i:[\d\n]k)",
    "^",
    "$",
    "(?m:^)",
    "(?m:$)",
    r"\b",
    r"\B",
    "[a&&b]",
];
const REPETITIONS: &[&str] = &["*", "+", "?", "*?", "+?", "??", "{2}", "{0,2}", "{1,3}?", "{2,}"];

fn patterns() -> impl Strategy<Value = String> {
    select(ATOMS).prop_map(str::to_owned).prop_recursive(4, 16, 3, |part| {
        let parts = || prop::collection::vec(part.clone(), 2..4);
        prop_oneof![
            parts().prop_map(|parts| parts.concat()),
            parts().prop_map(|parts| format!("(?:{})", parts.join("|"))),
            part.clone().prop_map(|part| format!("({part})")),
            (part.clone(), select(REPETITIONS)).prop_map(|(part, how)| format!("(?:{part}){how}")),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn matches_equal_those_of_the_regex_crate(
        pattern in patterns(),
        texts in prop::collection::vec("[aabbcéÉK😀1 \n]{0,12}|[ab]{30,80}", 6),
    ) {
        let anywhere = Regex::new(&pattern).unwrap();
        let whole = Regex::new(&format!(r"\A(?:{pattern})\z")).unwrap();
        for text in &texts {
            let groups = anywhere.captures_len();
            let expected: Vec<_> = anywhere.captures_iter(text).map(|found| {
                let texts = found.iter().map(|group| group.map(|group| group.as_str()));
                (found.get(0).unwrap().range(), texts.collect::<Vec<_>>())
            }).collect();
            let compiled = compile(&pattern, Extent::Anywhere);
            let mut search = compiled.search(text, Groups::Capture);
            let mut found = Vec::new();
            while let Some(range) = search.next(&mut { Budget::UNLIMITED }).unwrap() {
                found.push((range, (0..groups).map(|group| search.group(group)).collect::<Vec<_>>()));
            }
            prop_assert_eq!(found, expected, "{:?}", text);
            let is_whole = compile(&pattern, Extent::WholeText).is_match(text);
            prop_assert_eq!(is_whole, whole.is_match(text), "{:?}", text);
        }
    }
}

#[test]
fn finding_all_matches_takes_linear_time() {
    for (pattern, unit, matches_per_unit) in [
        ("<[^>]*>|[<>]", "<", 1),
        (r".*\n|<", "<", 1),
        ("(aa)*b|a", "a", 1),
        (r"\s+$", " \t", 0),
        ("(a*)*b", "a", 0),
    ] {
        let pattern = compile(pattern, Extent::Anywhere);
        let text = unit.repeat(10_000) + "x";
        let mut budget = Budget::new(200 * text.len() as u64, 100 * text.len());
        let mut search = pattern.search(&text, Groups::Skip);
        let count = std::iter::from_fn(|| search.next(&mut budget).unwrap()).count();
        assert_eq!(count, 10_000 * matches_per_unit, "{unit}");
    }
}

#[test]
fn unicode_classes_can_be_repeated() {
    let pattern = compile(r"\w{3,255}", Extent::WholeText);
    let results = ["ann_7", "Zoë", "ab", "a b c"].map(|name| pattern.is_match(name));
    assert_eq!(results, [true, true, false, false]);
    assert!(!compile(r"(?-u)\w{3,16}", Extent::WholeText).is_match("Zoë"));
}

#[test]
fn classes_that_are_slow_to_build_are_charged_first() {
    let compile = |class: &str, count| {
        let text = format!("(?i){}", class.repeat(count));
        Pattern::compile(&text, Extent::Anywhere, &mut Budget::for_mapping(0)).err()
    };
    assert_eq!(compile(r"[\s\S]", 100), None);
    assert_eq!(compile(r"[a\S]", 1), None);
    assert_eq!(compile(r"[a\S]", 100), Some(PatternError::OverBudget(OverBudget)));
}

fn compile(text: &str, extent: Extent) -> Pattern {
    Pattern::compile(text, extent, &mut { Budget::UNLIMITED }).unwrap()
}
