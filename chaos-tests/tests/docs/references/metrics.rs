//! Generates `docs/metrics.md`, and compares it with the metrics of a node.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use posthorn_chaos::eventually;
use posthorn_chaos::generated_pages::{GENERATED_NOTICE, cell, check_page};
use posthorn_telemetry::{ARITHMETIC, Series, Values};

use super::inventory::{known_metrics, of_the_process, registry};

#[test]
fn the_metrics_page_is_current() {
    check_page("metrics.md", &page());
}

#[tokio::test(flavor = "multi_thread")]
async fn all_metrics_of_a_node_are_on_the_page_and_add_up() {
    let (cluster, _clients) = posthorn_chaos::all_metrics::start().await;

    let known = known_metrics();
    for node in [0, 1, 2] {
        let (_, metrics) = cluster.get(node, "/metrics").await.unwrap();
        for (family, kind, labels) in families(&metrics) {
            let Some((known_kind, known_labels)) = known.get(&family) else {
                panic!("{family} is not in docs/metrics.md")
            };
            assert_eq!((&kind, &labels), (known_kind, known_labels), "{family}");
        }
    }
    for equation in ARITHMETIC {
        let of_all = equation.meaning.contains("all nodes");
        eventually(equation.text, || async {
            let mut all = String::new();
            for node in 0..cluster.len() {
                all += &cluster.get(node, "/metrics").await?.1;
            }
            let (_, own) = cluster.get(0, "/metrics").await?;
            let (own, all) = (own.as_str(), all.as_str());
            let [left, right] = match (of_all, equation.meaning.contains("the right side")) {
                (false, _) => [own, own],
                (true, true) => [own, all],
                (true, false) => [all, own],
            };
            holds(equation.text, left, right).then_some(())
        })
        .await;
    }
}

fn page() -> String {
    let mut page = format!(
        "{GENERATED_NOTICE}# Metrics\n\n\
         The metrics of a node: `GET /metrics` at its admin listener returns them in Prometheus's text format. \
         Start with the [dashboards](../deploy/grafana) and [alerts](../deploy/prometheus), which use the most \
         important ones.\n\n\
         * Names end in their unit (`_seconds`, `_bytes`). Metrics without a unit are counts.\n\
         * Counters start at 0 when the process starts.\n\
         * A histogram `x` has the series `x_bucket` (with the label `le`), `x_sum` and `x_count`.\n\
         * The values of labels are listed here, or are names from the configuration. So clients and backends \
         cannot create new series.\n"
    );
    let mut section = "";
    for series in &registry().series {
        if series.section != section {
            section = series.section;
            let head = "| Series | Type | Unit | Labels | Meaning |\n|---|---|---|---|---|";
            let _ = write!(page, "\n## {section}\n\n{head}\n");
        }
        let labels: Vec<_> = series.labels.iter().map(label).collect();
        let Series { name, kind, help, .. } = series;
        let (labels, help) = (labels.join("<br>"), cell(help));
        let _ = writeln!(page, "| `{name}` | {kind} | {} | {labels} | {help} |", unit_of(name));
    }
    page += "\n## The process\n\n| Series | Type | Unit | Meaning |\n|---|---|---|---|\n";
    for (name, kind, help) in of_the_process() {
        let _ = writeln!(page, "| `{name}` | {kind} | {} | {} |", unit_of(&name), cell(&help));
    }
    page += "\n## How they add up\n\n\
        These equations hold while a node is idle. Under load they are not exact, because a node reads one series \
        after the other. A name stands for the sum of all its series.\n\n| Equation | Explanation |\n|---|---|\n";
    for equation in ARITHMETIC {
        let _ = writeln!(page, "| `{}` | {} |", equation.text, cell(equation.meaning));
    }
    page
}

/// The unit of a metric. Names end in their unit, as Prometheus recommends. Without one, the metric is a count.
fn unit_of(name: &str) -> &'static str {
    let name = name.trim_end_matches("_total");
    let units = [("_seconds", "seconds"), ("_bytes", "bytes"), ("_index", "index of an entry")];
    units.iter().find(|(end, _)| name.ends_with(end)).map_or("count", |(_, unit)| unit)
}

fn label((name, values): &(&str, Values)) -> String {
    match values {
        Values::Closed(values) => {
            let values: Vec<_> = values.iter().map(|value| format!("`{value}`")).collect();
            format!("`{name}`: {}", values.join(", "))
        }
        Values::Configured(what) => format!("`{name}`: {what}"),
    }
}

/// Name, type and labels of each metric that a node exports.
fn families(text: &str) -> Vec<(String, String, BTreeSet<String>)> {
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let family = |(name, kind): (&str, &str)| {
        let series = text.lines().filter(|line| {
            let rest = line.strip_prefix(name);
            let rest = rest.map(|rest| match kind {
                "histogram" => rest.trim_start_matches("_bucket").trim_start_matches("_sum"),
                _ => rest,
            });
            rest.is_some_and(|rest| rest.starts_with(['{', ' ']))
        });
        let labels = series.flat_map(|line| {
            // Label values are quoted, and contain no quotes here.
            let names = line.split('"').step_by(2);
            let names = names.filter_map(|part| part.strip_suffix('=')?.rsplit(['{', ',']).next());
            names.filter(|name| *name != "le").map(str::to_owned).collect::<Vec<_>>()
        });
        (name.to_owned(), kind.to_owned(), labels.collect())
    };
    types.map(family).collect()
}

/// Checks an equation between the metrics of two scrapes.
fn holds(equation: &str, left: &str, right: &str) -> bool {
    let (a, relation, b) = match equation.split_once(" >= ") {
        Some((a, b)) => (a, ">=", b),
        None => {
            let (a, b) = equation.split_once(" = ").unwrap();
            (a, "=", b)
        }
    };
    let (a, b) = (value_of(a, left), value_of(b, right));
    match relation {
        ">=" => a >= b,
        _ => a == b,
    }
}

fn value_of(side: &str, metrics: &str) -> f64 {
    let mut sign = 1.0;
    let mut value = 0.0;
    for word in side.split(' ') {
        match word {
            "+" => sign = 1.0,
            "-" => sign = -1.0,
            name => value += sign * name.parse().unwrap_or_else(|_| sum_of(name, metrics)),
        }
    }
    value
}

/// The sum of all series with this name and, if given, this label.
fn sum_of(term: &str, metrics: &str) -> f64 {
    let (name, label) = term.split_once('{').unwrap_or((term, ""));
    let label = label.trim_end_matches('}');
    let values = metrics.lines().filter_map(|line| {
        let rest = line.strip_prefix(name).filter(|rest| rest.starts_with(['{', ' ']))?;
        rest.contains(label).then(|| rest.rsplit(' ').next())??.parse::<f64>().ok()
    });
    values.sum()
}
