//! Reloads the TLS certificates of the listeners, of calls to backends, and of the *fabric* (the
//! connections between nodes). Also reports when they expire.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use posthorn_base::clock::epoch_ms;
use posthorn_engine::entry_points::tls_failures;
use posthorn_fabric::{self as fabric, Fabric};
use posthorn_telemetry::show_certificate_state;
use posthorn_tls::{BackendTls, FileError, ServerTls, TlsError};
use posthorn_types::timestamps::IsoTime;
use tracing::warn;

use super::{Reload, ReloadOutcome, ReloadRejection, ReloadReports, label_of};

/// How long before its expiry a certificate causes a warning, as in the alert
/// `PosthornCertificateExpires`.
const EXPIRY_WARNING_S: u64 = 14 * 24 * 3600;

/// The certificates of a listener.
pub(crate) struct ListenerTls {
    /// The section of the configuration, such as `edge.tls`.
    section: &'static str,
    tls: Arc<ServerTls>,
    /// The names that the last reload has left without a certificate, until they are reported.
    lost_names: Mutex<Vec<String>>,
}

impl ListenerTls {
    pub(crate) fn new(section: &'static str, tls: Arc<ServerTls>) -> ListenerTls {
        ListenerTls { section, tls, lost_names: Mutex::default() }
    }
}

impl Reload for ListenerTls {
    fn name(&self) -> &'static str {
        self.section
    }

    fn files(&self) -> Vec<PathBuf> {
        self.tls.files()
    }

    fn reload(&self) -> ReloadOutcome {
        *self.lost_names.lock() = self.tls.reload().map_err(|error| match error {
            TlsError::File(error) => rejection_for_file(&error),
            other => rejection(&other),
        })?;
        Ok(())
    }

    fn report(&self, outcome: Option<&ReloadOutcome>, reports: &ReloadReports) {
        let lost_names = std::mem::take(&mut *self.lost_names.lock());
        if !lost_names.is_empty() {
            tls_failures::on_names_lost(&reports.engine, self.section, &lost_names);
        }
        report(self.section, outcome, self.tls.expires_at_s(), reports);
    }
}

impl Reload for BackendTls {
    fn name(&self) -> &'static str {
        "integrations"
    }

    fn files(&self) -> Vec<PathBuf> {
        BackendTls::files(self)
    }

    fn reload(&self) -> ReloadOutcome {
        BackendTls::reload(self).map_err(|error| rejection_for_file(&error))
    }

    fn report(&self, outcome: Option<&ReloadOutcome>, reports: &ReloadReports) {
        report("integrations", outcome, self.expires_at_s(), reports);
    }
}

impl Reload for Fabric {
    fn name(&self) -> &'static str {
        "fabric"
    }

    fn files(&self) -> Vec<PathBuf> {
        self.certificate_files()
    }

    fn reload(&self) -> ReloadOutcome {
        Fabric::reload(self).map_err(|error| match error {
            fabric::TlsError::File(error) => rejection_for_file(&error),
            other => rejection(&other),
        })
    }

    fn report(&self, outcome: Option<&ReloadOutcome>, reports: &ReloadReports) {
        report("fabric", outcome, self.certificates_expire_at_s(), reports);
    }
}

/// Returns a warning if a certificate with this expiry time expires soon, or has expired.
pub(crate) fn expiry_warning(expires_at_s: Option<u64>) -> Option<String> {
    let now_s = epoch_ms() / 1000;
    let at_s = expires_at_s.filter(|at_s| *at_s < now_s + EXPIRY_WARNING_S)?;
    let verb = if at_s < now_s { "expired" } else { "expires" };
    Some(format!("a certificate {verb} at {}: renew it", IsoTime(at_s * 1000)))
}

/// Shows the state of a section's certificates in the node's status, the metrics and the log.
fn report(
    section: &'static str,
    outcome: Option<&ReloadOutcome>,
    expires_at_s: Option<u64>,
    reports: &ReloadReports,
) {
    let error =
        outcome.and_then(|outcome| outcome.as_ref().err()).map(|rejection| &*rejection.summary);
    reports.loaded_files.on_certificates(section, expires_at_s, error);
    show_certificate_state(section, error.is_some());
    reports.engine.metrics().reloads.on_certificates(section, outcome.map(label_of), expires_at_s);
    if let Some(warning) = expiry_warning(expires_at_s) {
        warn!(name = section, "{warning}");
    }
}

fn rejection_for_file(error: &FileError) -> ReloadRejection {
    match error {
        // The issuer's clock may be ahead. So schedule another reload for when the certificate is
        // valid. Otherwise the node would keep the old certificate for ever.
        FileError::NotValidYet { from_s, .. } => {
            ReloadRejection { valid_from_s: Some(*from_s), ..rejection(error) }
        }
        other => rejection(other),
    }
}

fn rejection(error: &dyn Error) -> ReloadRejection {
    ReloadRejection { error: error.to_string(), summary: error.to_string(), valid_from_s: None }
}
