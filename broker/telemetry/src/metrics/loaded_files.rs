//! Metrics of what a node has loaded from its files: the digests (hashes) of its API definitions,
//! and whether it rejects its certificate files.
//!
//! A digest is a label, so each new digest makes a new series, and the old series must disappear.
//! But a recorder of metrics cannot forget a series. So this module renders the series of digests
//! itself.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use parking_lot::Mutex;

use crate::registry::metric_registry::{Registry, Values};

const DEFINITIONS: &str = "posthorn_definitions_info";
const DEFINITIONS_HELP: &str =
    "Always 1. The label is the digest of the definitions that this node serves.";
const API_DEFINITIONS: &str = "posthorn_api_definitions_info";
const API_DEFINITIONS_HELP: &str =
    "Always 1. The labels are an API that this node serves, and the digest of its definition.";
const CERTIFICATE_INVALID: &str = "posthorn_certificate_invalid";

/// The series of the current digests, in Prometheus's text format.
static RENDERED: Mutex<String> = Mutex::new(String::new());

/// Describes the series of this module.
pub(crate) fn describe(registry: &mut Registry) {
    let digest = ("digest", Values::Configured("the current digest"));
    let api = ("api", Values::Configured("IDs of APIs"));
    registry.describe_gauges(DEFINITIONS, vec![digest.clone()], DEFINITIONS_HELP);
    registry.describe_gauges(API_DEFINITIONS, vec![api, digest], API_DEFINITIONS_HELP);
    registry.describe_gauges(
        CERTIFICATE_INVALID,
        vec![("section", Values::Closed(vec!["fabric", "edge.tls", "api.tls", "integrations"]))],
        "1 while this node rejects the files of a certificate, and uses the previous one.",
    );
}

/// Replaces the series of all digests: `digest` for all definitions together, and one for each API.
/// Neither the digests nor the IDs of APIs have characters that need escaping.
pub fn show_digests(digest: &str, by_api: &BTreeMap<String, String>) {
    let head = |name: &str, help: &str| format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
    let mut text = head(DEFINITIONS, DEFINITIONS_HELP);
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{DEFINITIONS}{{digest=\"{digest}\"}} 1");
    if !by_api.is_empty() {
        text += &head(API_DEFINITIONS, API_DEFINITIONS_HELP);
    }
    for (api, digest) in by_api {
        let _ = writeln!(text, "{API_DEFINITIONS}{{api=\"{api}\",digest=\"{digest}\"}} 1");
    }
    *RENDERED.lock() = text;
}

/// Shows whether the node rejects the certificate files of a section of the configuration.
pub fn show_certificate_state(section: &'static str, is_invalid: bool) {
    metrics::gauge!(CERTIFICATE_INVALID, "section" => section).set(u8::from(is_invalid));
}

/// Returns the series of the current digests, in Prometheus's text format.
pub(crate) fn rendered() -> String {
    RENDERED.lock().clone()
}
