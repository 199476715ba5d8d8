//! The changelog names the same corrected results as the list that the suite `differential` excuses.

use posthorn_chaos::releases::LAST;
use serde::Deserialize;

use crate::pages::Page;
use crate::root;

const LIST: &str = "chaos-tests/tests/differential/corrected.json";

#[derive(Deserialize)]
struct Entry {
    sentence: String,
    steps: Vec<String>,
}

#[test]
fn the_changelog_has_the_list_of_corrected_results() {
    let list = std::fs::read_to_string(root().join(LIST)).unwrap();
    let entries: Vec<Entry> = serde_json::from_str(&list).unwrap();
    for Entry { sentence, steps } in &entries {
        assert!(!steps.is_empty(), "{LIST}: this entry names no step: {sentence}");
    }
    let mut sentences: Vec<&str> = entries.iter().map(|entry| &*entry.sentence).collect();
    // One correction may need several entries.
    sentences.dedup();
    assert_eq!(
        corrected_results(&Page::read("CHANGELOG.md").prose, LAST.version),
        sentences,
        "\"Corrected results\" since the last release in CHANGELOG.md must equal {LIST}"
    );
}

#[test]
fn only_the_corrected_results_since_the_last_release_count() {
    let released = "## 1.0.0 - 2026-01-01\n### Corrected results\n* Old.";
    let news = "### Corrected results\n\n* One\n  result.\n* Two.\n### Added\n* New.";
    let read = |text: String| {
        corrected_results(&text.lines().map(str::to_owned).collect::<Vec<_>>(), "1.0.0")
    };
    // A release has its heading before it has its tag.
    for heading in ["## Unreleased", "## 1.1.0 - 2026-02-01"] {
        assert_eq!(read(format!("{heading}\n{news}\n{released}")), ["One result.", "Two."]);
    }
    assert!(read(format!("## Unreleased\n{released}")).is_empty());
}

/// Each item as one line.
fn corrected_results(changelog: &[String], last_release: &str) -> Vec<String> {
    let heading = format!("## {last_release} ");
    let news = changelog.split(|line| line.starts_with(&heading)).next().unwrap_or_default();
    let lines = section(news, "### ", "Corrected results");
    let mut items: Vec<String> = Vec::new();
    for line in lines {
        if let Some(item) = line.strip_prefix("* ") {
            items.push(item.to_owned());
        } else if let (Some(rest), Some(item)) = (line.strip_prefix("  "), items.last_mut()) {
            item.push(' ');
            item.push_str(rest.trim());
        }
    }
    items
}

/// Empty if there is no such heading.
fn section<'a>(lines: &'a [String], level: &str, title: &str) -> &'a [String] {
    let heading = lines.iter().position(|line| line.strip_prefix(level) == Some(title));
    let rest = heading.map_or(&[][..], |heading| &lines[heading + 1..]);
    rest.split(|line| line.starts_with(level)).next().unwrap_or_default()
}
