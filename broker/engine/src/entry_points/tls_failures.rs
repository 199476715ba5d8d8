//! Counts the problems of the listeners' TLS, and adds them to the node's list of failures.
//!
//! A TLS handshake comes before the request that names a stage. So these entries have no stage, and
//! name the listener's section, such as `edge.tls`, in place of an integration.

use std::net::IpAddr;

use posthorn_api_gateway::failures::{FailedRequest, FailureKind, FailureReason, excerpt};
use posthorn_base::clock::epoch_ms;
use posthorn_telemetry::{Label as _, TlsListener};
use posthorn_tls::HandshakeFailure;
use posthorn_tls::TlsCause;
use tracing::{debug, warn};

use crate::entry_points::Engine;

/// Records a failed TLS handshake of a client or a backend.
pub fn on_handshake_failed(
    engine: &Engine,
    listener: TlsListener,
    from: IpAddr,
    failure: &HandshakeFailure,
) {
    debug!(section = listener.name(), %from, error = %failure, "a TLS handshake failed");
    let cause = failure.cause();
    engine.metrics().tls.on_failure(listener, cause);

    let reason = match cause {
        TlsCause::CertificateRejected
        | TlsCause::Abandoned
        | TlsCause::InvalidClientCertificate => FailureReason::TlsCertificate,
        // A backend that calls an IP address requests no name.
        TlsCause::Probe if matches!(listener, TlsListener::Api) => FailureReason::TlsCertificate,
        TlsCause::NoClientCertificate
        | TlsCause::Incompatible
        | TlsCause::NotTls
        | TlsCause::Probe => FailureReason::TlsHandshake,
        // A load balancer's health checks would displace the errors of all other handshakes.
        TlsCause::NoHello => return,
    };
    list(engine, listener.name(), reason, &format!("{failure}: from {from}"));
}

/// Reports that a reload of a section has left these names without a certificate.
pub fn on_names_lost(engine: &Engine, section: &'static str, names: &[String]) {
    let names = names.join(", ");
    let warning = format!("since the last reload, no certificate has these names: {names}");
    warn!(name = section, "{warning}");
    list(engine, section, FailureReason::Warning, &warning);
}

fn list(engine: &Engine, section: &'static str, reason: FailureReason, error: &str) {
    let kind = FailureKind::without_stage(Some(section.into()), reason);
    let request = FailedRequest { at_ms: epoch_ms(), error: excerpt(error), ..Default::default() };
    engine.stages().failures.lock().record(kind, request);
}
