//! Names and describes metrics, and creates their handles.
//!
//! Handles are created once at startup: counting with a handle takes a few nanoseconds, but looking
//! one up by name takes about sixty.

use metrics::{Counter, Gauge, Histogram, Unit};

use crate::registry::series_owner;
use crate::registry::striped_counter::StripedCounter;

// The names of two gauges that the exporter sets at each scrape.
pub(crate) const MEMORY_USED: &str = "posthorn_memory_used_bytes";
pub(crate) const MEMORY_LIMIT: &str = "posthorn_memory_limit_bytes";

/// A closed set of label values. Never contains IDs or input from clients.
pub trait Label: Copy + PartialEq + 'static {
    /// All values, in the order of their declaration.
    const ALL: &'static [Self];
    /// Returns the text of this value in the series.
    fn name(self) -> &'static str;
}

/// Declares a label: an enum, and the text of each value.
macro_rules! label {
    ($(#[$doc:meta])* $name:ident { $($(#[$of:meta])* $variant:ident => $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$of])* $variant,)* }

        impl $crate::registry::metric_registry::Label for $name {
            const ALL: &'static [$name] = &[$($name::$variant,)*];

            fn name(self) -> &'static str {
                match self { $($name::$variant => $text,)* }
            }
        }
    };
}
pub(crate) use label;

/// One handle for each value of a label.
#[derive(Clone)]
pub struct ByLabel<L, H> {
    handles: Vec<H>,
    label: std::marker::PhantomData<L>,
}

/// The description of one metric and its labels, for the documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Series {
    /// The section of the documentation.
    pub section: &'static str,
    pub name: &'static str,
    /// The type's name in Prometheus.
    pub kind: &'static str,
    /// Each label with its values.
    pub labels: Vec<(&'static str, Values)>,
    pub help: &'static str,
}

/// The possible values of a label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Values {
    /// A fixed set of values.
    Closed(Vec<&'static str>),
    /// Names from the configuration, with a description of them.
    Configured(&'static str),
}

/// A guard that increments a gauge, and decrements it when dropped.
pub struct GaugeGuard(Gauge);

/// Creates handles and collects their descriptions.
#[derive(Default)]
pub struct Registry {
    /// The descriptions of all metrics so far.
    pub series: Vec<Series>,
    /// The documentation section of the metrics that are created next.
    section: &'static str,
}

impl GaugeGuard {
    pub fn new(gauge: &Gauge) -> GaugeGuard {
        gauge.increment(1);
        GaugeGuard(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

impl Values {
    /// Returns the values of the label `L`.
    pub(crate) fn from_label<L: Label>() -> Values {
        Values::Closed(L::ALL.iter().map(|value| value.name()).collect())
    }
}

impl<L: Label, H> ByLabel<L, H> {
    /// Creates the handles. `make` creates the one for the text of a value.
    pub(crate) fn new(make: impl Fn(&'static str) -> H) -> ByLabel<L, H> {
        let handles = L::ALL.iter().map(|value| make(value.name())).collect();
        ByLabel { handles, label: std::marker::PhantomData }
    }

    /// Returns the handle for one value of the label.
    pub fn at(&self, label: L) -> &H {
        let index = L::ALL.iter().position(|value| *value == label);
        &self.handles[index.unwrap_or_default()]
    }
}

impl Registry {
    /// Sets the documentation section of the series that are created next.
    pub(crate) fn begin(&mut self, section: &'static str) -> &mut Registry {
        self.section = section;
        self
    }

    /// Describes and creates a counter without labels.
    pub fn counter(&mut self, name: &'static str, help: &'static str) -> Counter {
        self.describe_counters(name, Vec::new(), help);
        metrics::counter!(name)
    }

    /// Describes and creates a counter that many threads can increment cheaply.
    pub fn striped_counter(&mut self, name: &'static str, help: &'static str) -> StripedCounter {
        StripedCounter::new(self.counter(name, help))
    }

    /// Describes and creates a gauge without labels.
    pub fn gauge(&mut self, name: &'static str, help: &'static str) -> Gauge {
        self.describe_gauges(name, Vec::new(), help);
        metrics::gauge!(name)
    }

    /// Describes and creates a histogram of durations.
    pub fn seconds(&mut self, name: &'static str, help: &'static str) -> Histogram {
        self.describe_seconds(name, Vec::new(), help);
        metrics::histogram!(name)
    }

    /// Describes and creates a histogram of sizes, such as entries, messages or bytes.
    pub fn sizes(&mut self, name: &'static str, help: &'static str) -> Histogram {
        self.describe(name, "histogram", Vec::new(), help);
        metrics::describe_histogram!(name, help);
        metrics::histogram!(name)
    }

    /// Describes and creates one counter for each value of `label`.
    pub fn counters<L: Label>(
        &mut self,
        name: &'static str,
        label: &'static str,
        help: &'static str,
    ) -> ByLabel<L, Counter> {
        self.describe_counters(name, vec![(label, Values::from_label::<L>())], help);
        ByLabel::new(|value| metrics::counter!(name, label => value))
    }

    /// Describes and creates one gauge for each value of `label`.
    pub fn gauges<L: Label>(
        &mut self,
        name: &'static str,
        label: &'static str,
        help: &'static str,
    ) -> ByLabel<L, Gauge> {
        self.describe_gauges(name, vec![(label, Values::from_label::<L>())], help);
        ByLabel::new(|value| metrics::gauge!(name, label => value))
    }

    /// Describes and creates one histogram of durations for each value of `label`.
    pub fn seconds_by<L: Label>(
        &mut self,
        name: &'static str,
        label: &'static str,
        help: &'static str,
    ) -> ByLabel<L, Histogram> {
        self.describe_seconds(name, vec![(label, Values::from_label::<L>())], help);
        ByLabel::new(|value| metrics::histogram!(name, label => value))
    }

    /// Describes counters without creating them. Call it directly if some of their labels come from
    /// the configuration.
    pub(crate) fn describe_counters(
        &mut self,
        name: &'static str,
        labels: Vec<(&'static str, Values)>,
        help: &'static str,
    ) {
        self.describe(name, "counter", labels, help);
        metrics::describe_counter!(name, help);
    }

    /// Like [`Registry::describe_counters`], but for gauges.
    pub(crate) fn describe_gauges(
        &mut self,
        name: &'static str,
        labels: Vec<(&'static str, Values)>,
        help: &'static str,
    ) {
        self.describe(name, "gauge", labels, help);
        metrics::describe_gauge!(name, help);
    }

    /// Like [`Registry::describe_counters`], but for histograms of durations.
    pub(crate) fn describe_seconds(
        &mut self,
        name: &'static str,
        labels: Vec<(&'static str, Values)>,
        help: &'static str,
    ) {
        self.describe(name, "histogram", labels, help);
        metrics::describe_histogram!(name, Unit::Seconds, help);
    }

    /// Records a metric for the documentation, and its help text for the exporter.
    fn describe(
        &mut self,
        name: &'static str,
        kind: &'static str,
        labels: Vec<(&'static str, Values)>,
        help: &'static str,
    ) {
        series_owner::on_described(name, help);
        self.series.push(Series { section: self.section, name, kind, labels, help });
    }
}
