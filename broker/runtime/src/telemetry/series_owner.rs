//! Frees the series of a deployed stage or route when that is gone.
//!
//! A recorder cannot forget a series, and deployments can create any number of them. So each such
//! stage and route has a recorder of its own, and their texts are merged.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusRecorder};
use parking_lot::Mutex;

/// By API, stage and route. `None` stands for the recorder of the process.
type Owners = BTreeMap<[Box<str>; 3], Option<Weak<PrometheusRecorder>>>;

static OWNERS: Mutex<Owners> = Mutex::new(BTreeMap::new());
/// The description of each metric.
static HELP: Mutex<BTreeMap<&str, &str>> = Mutex::new(BTreeMap::new());

/// Keeps the series of one stage or route.
#[derive(Clone)]
pub struct SeriesOwner(Option<Arc<PrometheusRecorder>>);

impl SeriesOwner {
    /// Existing series keep their owner, also if their API moves between a file and a deployment.
    pub fn of(names: [&str; 3], is_deployed: bool) -> SeriesOwner {
        let mut owners = OWNERS.lock();
        let known = owners.entry(names.map(Box::from)).or_insert(Some(Weak::new()));
        let new = || builder().ok().map(|own| Arc::new(own.build_recorder()));
        let recorder = match known.as_ref().map(Weak::upgrade) {
            Some(None) if is_deployed => new(),
            existing => existing.flatten(),
        };
        *known = recorder.as_ref().map(Arc::downgrade);
        SeriesOwner(recorder)
    }

    /// Owns the series that `create` registers.
    pub fn register<T>(&self, create: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(recorder) => metrics::with_local_recorder(&**recorder, create),
            None => create(),
        }
    }
}

pub(super) fn builder() -> Result<PrometheusBuilder, BuildError> {
    let seconds = [
        0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        5.0, 10.0, 30.0,
    ];
    let sizes = [1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262144.0];
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &seconds)?
        .set_buckets(&sizes)
}

pub(super) fn on_described(name: &'static str, help: &'static str) {
    HELP.lock().insert(name, help);
}

pub(super) fn run_upkeep() {
    recorders().iter().for_each(|recorder| recorder.handle().run_upkeep());
}

/// Adds all owned series to the text of the process's recorder. Each metric's lines stay together.
pub(super) fn with_owned(text: String) -> String {
    let texts: Vec<_> = recorders().iter().map(|recorder| recorder.handle().render()).collect();
    if texts.is_empty() {
        return text;
    }
    let help = HELP.lock().clone();
    // By name and type.
    let mut metrics = BTreeMap::<&str, String>::new();
    for block in [&text].into_iter().chain(&texts).flat_map(|text| text.split("\n\n")) {
        let Some((head, rest)) = block.split_once("# TYPE ") else { continue };
        let Some((metric, series)) = rest.split_once('\n') else { continue };
        let name = metric.split(' ').next().unwrap_or_default();
        let lines = metrics.entry(metric).or_insert_with(|| match help.get(name) {
            Some(help) if head.is_empty() => format!("# HELP {name} {help}\n# TYPE {metric}\n"),
            Some(_) | None => format!("{head}# TYPE {metric}\n"),
        });
        lines.extend([series, "\n"]);
    }
    metrics.values().flat_map(|lines| [lines, "\n"]).collect()
}

fn recorders() -> Vec<Arc<PrometheusRecorder>> {
    let mut owners = OWNERS.lock();
    owners.retain(|_, known| known.as_ref().is_none_or(|own| own.strong_count() > 0));
    owners.values().flatten().filter_map(Weak::upgrade).collect()
}
