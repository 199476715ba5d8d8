//! Frees the Prometheus series of a deployed stage or route when the stage or route is removed.
//!
//! A *stage* is one instance of an API, such as `chat/prod`, and has routes. A stage is either read
//! from a file, or *deployed* to the running cluster. Deployments can create any number of series,
//! but a recorder cannot forget a series. So each deployed stage and route has a recorder of its
//! own, which is dropped with its last [`SeriesOwner`]. The exporter merges the texts of all
//! recorders. A route gets its recorder with its first request.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusRecorder};
use parking_lot::Mutex;

use crate::registry::exposition::{HelpTexts, RecorderText};

/// The recorder of each API, stage and route key. `None` stands for the recorder of the process.
type Owners = BTreeMap<[Box<str>; 3], Option<Weak<OwnedRecorder>>>;

static OWNERS: Mutex<Owners> = Mutex::new(BTreeMap::new());
/// The description of each metric.
static HELP: Mutex<HelpTexts> = Mutex::new(BTreeMap::new());

/// A handle that keeps the series of one stage or route alive. It is empty if they belong to the
/// recorder of the process, which keeps them forever.
#[derive(Clone)]
pub struct SeriesOwner(Option<Arc<OwnedRecorder>>);

/// The recorder of one deployed stage or route.
#[derive(Default)]
struct OwnedRecorder {
    /// Whether it belongs to a route. A route has no gauges, so all its series can first be shown
    /// as zero (see `render_owned`).
    is_route: bool,
    recorder: OnceLock<PrometheusRecorder>,
    /// When the first series were registered.
    shown_since: OnceLock<Instant>,
}

impl SeriesOwner {
    /// Returns the owner for `names`: an API, a stage and a route key. The route key is empty for
    /// the stage itself.
    ///
    /// Only a deployed stage or route gets a new recorder. Existing series keep their owner, even
    /// if their API moves between a file and a deployment.
    pub fn of(names: [&str; 3], is_deployed: bool) -> SeriesOwner {
        let mut owners = OWNERS.lock();
        // A new entry looks like one whose recorder was dropped.
        let entry = owners.entry(names.map(Box::from)).or_insert(Some(Weak::new()));
        let is_route = !names[2].is_empty();

        let recorder = match entry.as_ref().map(Weak::upgrade) {
            // The existing recorder is still in use.
            Some(Some(recorder)) => Some(recorder),
            Some(None) if is_deployed => {
                Some(Arc::new(OwnedRecorder { is_route, ..OwnedRecorder::default() }))
            }
            // The series belong to the recorder of the process.
            Some(None) | None => None,
        };
        *entry = recorder.as_ref().map(Arc::downgrade);
        SeriesOwner(recorder)
    }

    /// Calls `create`, and becomes the owner of the series that it registers.
    pub fn register<T>(&self, create: impl FnOnce() -> T) -> T {
        let Some(owned) = &self.0 else { return create() };
        let recorder =
            owned.recorder.get_or_init(|| builder().unwrap_or_default().build_recorder());
        let created = metrics::with_local_recorder(recorder, create);
        owned.shown_since.get_or_init(Instant::now);
        created
    }
}

impl OwnedRecorder {
    /// Renders the recorder's series. Returns `None` while it has none.
    fn render(&self, previous_scrape: Option<Instant>) -> Option<RecorderText> {
        let shown_since = *self.shown_since.get()?;
        let text = self.recorder.get()?.handle().render();
        let is_new = previous_scrape.is_some_and(|previous| previous <= shown_since);
        Some(RecorderText { text, shows_zeros: is_new && self.is_route })
    }
}

/// Returns the builder for all recorders, with the buckets of the histograms.
pub(crate) fn builder() -> Result<PrometheusBuilder, BuildError> {
    let seconds = [
        0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        5.0, 10.0, 30.0,
    ];
    let sizes = [1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262144.0];
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &seconds)?
        .set_buckets(&sizes)
}

/// Remembers the help text of a metric, for the recorders that lack it.
pub(crate) fn on_described(name: &'static str, help: &'static str) {
    HELP.lock().insert(name, help);
}

/// Aggregates the histogram samples in the recorders of all stages and routes.
pub(crate) fn run_upkeep() {
    for recorder in all_owned().iter().filter_map(|owned| owned.recorder.get()) {
        recorder.handle().run_upkeep();
    }
}

/// Returns the help text of each metric, by name.
pub(crate) fn help_texts() -> HelpTexts {
    HELP.lock().clone()
}

/// Renders the recorders of all stages and routes, one at a time. The series of routes that are
/// newer than `previous_scrape` are marked to be shown as zero. Prometheus counts only differences,
/// so it would otherwise miss their first events.
pub(crate) fn render_owned(previous_scrape: Option<Instant>) -> impl Iterator<Item = RecorderText> {
    all_owned().into_iter().filter_map(move |owned| owned.render(previous_scrape))
}

/// Returns the recorders that are still in use, and forgets the others.
fn all_owned() -> Vec<Arc<OwnedRecorder>> {
    let mut owners = OWNERS.lock();
    owners.retain(|_, entry| entry.as_ref().is_none_or(|recorder| recorder.strong_count() > 0));
    owners.values().flatten().filter_map(Weak::upgrade).collect()
}
