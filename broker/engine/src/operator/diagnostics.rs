//! Collects the files that one node adds to a support bundle. None of them has a secret.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use posthorn_base::clock::epoch_ms;
use posthorn_config::Config;
use posthorn_fabric::CallError;
use posthorn_proto::cluster::v1::Method;
use posthorn_proto::v1::GetDiagnosticsResponse;
use posthorn_telemetry::Exporter;
use posthorn_types::ids::NodeId;
use tokio::task::spawn_blocking;

use crate::operator::packed::{pack, unpack};
use crate::operator::{Operator, OperatorError};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const TOO_LARGE: &str =
    "This file is too large for an answer between nodes. Ask this node directly.\n";

impl Operator {
    /// Returns the diagnostic files of a node, which may be this one.
    pub async fn diagnostics(&self, node: NodeId) -> Result<GetDiagnosticsResponse, OperatorError> {
        if node == self.consensus.node() {
            return Ok(self.local_diagnostics().await);
        }

        let peer = self.peer(node)?;
        let method = Method::Diagnostics as u8;
        let result = self.fabric.call(&peer, method, Bytes::new(), RESPONSE_TIMEOUT).await;
        let response = result.map_err(|error| match error {
            CallError::Refused(rejection) => OperatorError::from_rejection(node, &rejection),
            CallError::Unreachable(_) | CallError::Unknown(_) | CallError::TooLarge(_) => {
                OperatorError::Unreachable(node, error.to_string())
            }
        })?;
        let unpacked = spawn_blocking(move || unpack(&response)).await.ok().flatten();
        unpacked
            .ok_or_else(|| OperatorError::Unreachable(node, "its reply is malformed".to_owned()))
    }

    /// Returns this node's compressed files for another node.
    pub(super) async fn respond_with_diagnostics(&self) -> Bytes {
        let diagnostics = self.local_diagnostics().await;
        spawn_blocking(|| pack_what_fits(diagnostics)).await.unwrap_or_default()
    }

    async fn local_diagnostics(&self) -> GetDiagnosticsResponse {
        self.measure();
        let config = self.loaded_files.config();
        let exporter = self.exporter.clone();
        // The task fails only if the runtime is stopping.
        let files =
            spawn_blocking(move || render_files(&config, &exporter)).await.unwrap_or_default();
        GetDiagnosticsResponse { files, now_ms: epoch_ms().cast_signed() }
    }
}

/// Returns the content of each file by its name.
fn render_files(config: &Config, exporter: &Exporter) -> BTreeMap<String, String> {
    let warnings = config.warnings.iter().map(|warning| warning.summary() + "\n");
    let files = [
        ("definitions.json", format!("{:#}\n", config.definitions.without_secrets())),
        ("settings.json", format!("{:#}\n", config.settings())),
        ("warnings.txt", warnings.collect()),
        ("metrics.txt", exporter.render()),
    ];
    files.into_iter().map(|(name, text)| (name.to_owned(), text)).collect()
}

/// Compresses the files for a response between nodes. Replaces the largest files by a note until
/// the rest fits.
fn pack_what_fits(mut diagnostics: GetDiagnosticsResponse) -> Bytes {
    for _ in 0..diagnostics.files.len() {
        if let Some(packed) = pack(&diagnostics) {
            return packed;
        }
        if let Some(largest) = diagnostics.files.values_mut().max_by_key(|text| text.len()) {
            TOO_LARGE.clone_into(largest);
        }
    }
    pack(&diagnostics).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use posthorn_types::hash::Sha256;

    use super::*;

    #[test]
    fn a_file_that_does_not_fit_is_replaced_by_a_note() {
        let noise = (0..40_000_u32).map(|number| Sha256::digest(&number.to_le_bytes()).to_string());
        let files =
            [("large".to_owned(), noise.collect()), ("small".to_owned(), "text".to_owned())];
        let packed = pack_what_fits(GetDiagnosticsResponse { files: files.into(), now_ms: 7 });
        let unpacked: GetDiagnosticsResponse = unpack(&packed).unwrap();
        assert_eq!(unpacked.files.values().collect::<Vec<_>>(), [TOO_LARGE, "text"]);
    }
}
