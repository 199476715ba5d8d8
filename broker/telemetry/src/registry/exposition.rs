//! Merges the texts of several recorders into one response for Prometheus.
//!
//! The process has one recorder. APIs can also be *deployed* at runtime, and each of their *stages*
//! (instances, such as `chat/prod`) and routes has another recorder. Prometheus requires that a
//! metric has one header, and that all its samples follow it. So each line of a recorder is read
//! once, and is then dropped or appended to its metric.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The help text of each metric, by name.
pub(crate) type HelpTexts = BTreeMap<&'static str, &'static str>;

/// The current stages of each API that is or was deployed.
pub(crate) type StagesByApi = BTreeMap<Arc<str>, BTreeSet<Arc<str>>>;

/// The response to one scrape, while it is assembled.
pub(crate) struct Exposition {
    /// Used for metrics whose recorder has no `# HELP` line for them.
    help_texts: HelpTexts,
    stages: StagesByApi,
    /// The header and the samples of each metric, by name.
    metrics: BTreeMap<String, String>,
}

/// The output of one recorder, in Prometheus's text format.
///
/// Each metric has an optional `# HELP` line, a `# TYPE` line, its samples, and an empty line.
pub(crate) struct RecorderText {
    pub(crate) text: String,
    /// Whether the response shows 0 instead of each sample's value. Prometheus counts only
    /// differences, so it must first see a new series as 0.
    pub(crate) shows_zeros: bool,
}

impl Exposition {
    pub(crate) fn new(help_texts: HelpTexts, stages: StagesByApi) -> Exposition {
        Exposition { help_texts, stages, metrics: BTreeMap::new() }
    }

    /// Adds the samples of a recorder, except those of removed APIs and stages.
    pub(crate) fn add(&mut self, recorder: &RecorderText) {
        let mut lines = recorder.text.lines();
        while let Some(header) = Header::read(&mut lines) {
            let metric = self
                .metrics
                .entry(header.name.to_owned())
                .or_insert_with(|| header.render(&self.help_texts));

            for sample in lines.by_ref().take_while(|line| !line.is_empty()) {
                if is_removed(sample, &self.stages) {
                    continue;
                }
                if recorder.shows_zeros
                    && let Some((series, _value)) = sample.rsplit_once(' ')
                {
                    metric.extend([series, " 0\n"]);
                } else {
                    metric.extend([sample, "\n"]);
                }
            }
        }
    }

    /// Returns the response.
    pub(crate) fn into_text(self) -> String {
        self.metrics.values().flat_map(|metric| [metric, "\n"]).collect()
    }
}

/// The comment lines before the samples of a metric.
struct Header<'t> {
    name: &'t str,
    help_line: Option<&'t str>,
    type_line: &'t str,
}

impl<'t> Header<'t> {
    /// Consumes the lines up to and including the next `# TYPE` line.
    fn read(lines: &mut impl Iterator<Item = &'t str>) -> Option<Header<'t>> {
        let mut help_line = None;
        for line in lines {
            if line.starts_with("# HELP ") {
                help_line = Some(line);
            } else if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
                let (name, _type) = name_and_type.split_once(' ')?;
                return Some(Header { name, help_line, type_line: line });
            }
        }
        None
    }

    /// Returns the header's lines. Takes the help text from `help_texts` if the recorder has none.
    fn render(&self, help_texts: &HelpTexts) -> String {
        let Header { name, help_line, type_line } = *self;
        match (help_line, help_texts.get(name)) {
            (Some(help_line), _) => format!("{help_line}\n{type_line}\n"),
            (None, Some(help)) => format!("# HELP {name} {help}\n{type_line}\n"),
            (None, None) => format!("{type_line}\n"),
        }
    }
}

/// Whether a sample belongs to a deployed API or stage that no longer exists.
fn is_removed(sample: &str, stages_by_api: &StagesByApi) -> bool {
    if stages_by_api.is_empty() {
        return false;
    }
    let Some(api) = label_value(sample, "{api=\"") else { return false };
    // An API that is not in the map was never deployed: it comes from a file.
    let Some(stages) = stages_by_api.get(api) else { return false };
    match label_value(sample, ",stage=\"") {
        Some(stage) => !stages.contains(stage),
        // The sample describes the whole API, which is gone once it has no stages.
        None => stages.is_empty(),
    }
}

/// Returns the text between `prefix` and the next quotation mark.
fn label_value<'s>(sample: &'s str, prefix: &str) -> Option<&'s str> {
    let (_, rest) = sample.split_once(prefix)?;
    rest.split('"').next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::series_owner;

    /// The text of a new recorder, after `record` has used it.
    fn recorded(record: impl FnOnce()) -> RecorderText {
        let recorder = series_owner::builder().unwrap().build_recorder();
        metrics::with_local_recorder(&recorder, record);
        RecorderText { text: recorder.handle().render(), shows_zeros: false }
    }

    fn count_calls(api: &'static str, stage: &'static str, count: u64) {
        metrics::counter!("calls_total", "api" => api, "stage" => stage).increment(count);
    }

    fn merged(mut exposition: Exposition, recorders: &[RecorderText]) -> String {
        for recorder in recorders {
            exposition.add(recorder);
        }
        exposition.into_text()
    }

    #[test]
    fn a_metric_has_one_header_before_the_samples_of_all_recorders() {
        let process = recorded(|| {
            metrics::describe_counter!("calls_total", "Calls.");
            count_calls("file", "prod", 1);
            metrics::gauge!("undescribed").set(2);
        });
        let stage = recorded(|| {
            count_calls("chat", "prod", 3);
            metrics::gauge!("open", "api" => "chat").set(4);
        });
        let help_texts = HelpTexts::from([("calls_total", "Unused."), ("open", "Open sockets.")]);
        let expected = r#"# HELP calls_total Calls.
# TYPE calls_total counter
calls_total{api="file",stage="prod"} 1
calls_total{api="chat",stage="prod"} 3

# HELP open Open sockets.
# TYPE open gauge
open{api="chat"} 4

# TYPE undescribed gauge
undescribed 2

"#;
        let exposition = Exposition::new(help_texts, StagesByApi::new());
        assert_eq!(merged(exposition, &[process, stage]), expected);
    }

    #[test]
    fn a_new_route_shows_all_its_series_as_zero() {
        let mut route = recorded(|| metrics::histogram!("size", "route" => "a b").record(3));
        route.shows_zeros = true;
        let series_count = route.text.lines().filter(|line| line.starts_with("size")).count();

        let text = merged(Exposition::new(HelpTexts::new(), StagesByApi::new()), &[route]);
        assert!(text.starts_with("# TYPE size histogram\n"), "{text}");
        assert!(text.contains("size_sum{route=\"a b\"} 0\n"), "{text}");
        assert_eq!(text.lines().filter(|line| line.ends_with("} 0")).count(), series_count);
    }

    #[test]
    fn samples_of_removed_apis_and_stages_are_left_out() {
        let recorders = [
            recorded(|| count_calls("file", "prod", 1)),
            recorded(|| count_calls("chat", "prod", 2)),
            recorded(|| count_calls("chat", "removed", 3)),
            recorded(|| count_calls("removed", "prod", 4)),
            recorded(|| metrics::gauge!("open", "api" => "chat").set(5)),
            recorded(|| metrics::gauge!("open", "api" => "removed").set(6)),
        ];
        let stages = StagesByApi::from([
            ("chat".into(), BTreeSet::from(["prod".into()])),
            ("removed".into(), BTreeSet::new()),
        ]);
        let expected = r#"# TYPE calls_total counter
calls_total{api="file",stage="prod"} 1
calls_total{api="chat",stage="prod"} 2

# TYPE open gauge
open{api="chat"} 5

"#;
        assert_eq!(merged(Exposition::new(HelpTexts::new(), stages), &recorders), expected);
    }
}
