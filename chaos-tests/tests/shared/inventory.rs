//! The errors and metrics of this release. The suite `docs` describes them, and `cluster` checks that none is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use posthorn_telemetry::{Exporter, Metrics, Registry};

/// The prefix of metrics about the process, which a library exports.
const PROCESS: &str = "process_";

/// The names of all errors that callers can get.
pub fn error_reasons() -> Vec<String> {
    let mut all = Vec::new();
    for (file, is_reason) in [
        ("broker/api/src/checks/grpc_status.rs", is_reason as fn(&str) -> bool),
        ("broker/api/src/services/management/response.rs", |text| text.ends_with("Exception")),
        ("broker/core/auth/src/sigv4/error.rs", |text| text.ends_with("Exception")),
    ] {
        let path = format!("{}/../{file}", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let reasons: Vec<_> =
            text.split('"').skip(1).step_by(2).filter(|text| is_reason(text)).collect();
        assert!(reasons.len() > 3, "{file}: {reasons:?}");
        all.extend(reasons.into_iter().map(str::to_owned));
    }
    all
}

fn is_reason(text: &str) -> bool {
    text.len() > 3 && text.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
}

/// All metrics of this release. The recorder is global, so it is created once.
pub fn registry() -> &'static Registry {
    static REGISTRY: OnceLock<Registry> = OnceLock::new();
    REGISTRY.get_or_init(|| {
        exporter();
        let mut registry = Registry::default();
        Metrics::new(&mut registry);
        registry
    })
}

/// The type and labels of each metric.
pub fn known_metrics() -> BTreeMap<String, (String, BTreeSet<String>)> {
    let own = registry().series.iter().map(|series| {
        let labels = series.labels.iter().map(|(name, _)| (*name).to_owned());
        (series.name.to_owned(), (series.kind.to_owned(), labels.collect()))
    });
    let process =
        of_the_process().into_iter().map(|(name, kind, _)| (name, (kind, BTreeSet::new())));
    own.chain(process).collect()
}

/// Name, type and help of the library's metrics.
pub fn of_the_process() -> Vec<(String, String, String)> {
    let text = exporter().render();
    let helps = text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '));
    let mut helps: BTreeMap<_, _> = helps.collect();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let own = types.filter(|(name, _)| name.starts_with(PROCESS));
    let mut found: Vec<_> = own
        .map(|(name, kind)| {
            let help = helps.remove(name).unwrap_or_default();
            (name.to_owned(), kind.to_owned(), help.to_owned())
        })
        .collect();
    found.sort();
    found
}

fn exporter() -> &'static Exporter {
    static EXPORTER: OnceLock<Exporter> = OnceLock::new();
    EXPORTER.get_or_init(|| Exporter::install().unwrap())
}
