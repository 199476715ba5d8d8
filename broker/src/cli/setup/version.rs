//! `posthorn version`: the release, and the protocol versions that it supports.

use posthorn_fabric::{PROTOCOL_VERSIONS, ProtocolVersions};
use serde_json::json;

use crate::cli::{Exit, print};

pub(crate) fn version(is_json: bool) -> Result<(), Exit> {
    let version = env!("CARGO_PKG_VERSION");
    let ProtocolVersions { min, max } = PROTOCOL_VERSIONS;
    if is_json {
        print::json(&json!({
            "version": version, "protocol_version_min": min, "protocol_version_max": max,
        }))
    } else {
        print::line(&format!("posthorn {version}, protocol versions {min} to {max}"))
    }
}
