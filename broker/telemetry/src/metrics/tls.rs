//! The metric of failed TLS handshakes.

use metrics::Counter;
use posthorn_tls::TlsCause;

use crate::registry::metric_registry::{ByLabel, Label, Registry, Values, label};

const FAILURES: &str = "posthorn_tls_failures_total";

/// The counters of failed TLS handshakes, for each listener and cause.
pub struct TlsMetrics {
    edge: ByLabel<TlsCause, Counter>,
    api: ByLabel<TlsCause, Counter>,
}

label! {
    /// A listener that can use TLS, by the section of its certificates.
    TlsListener {
        Edge => "edge.tls",
        Api => "api.tls",
    }
}

impl Label for TlsCause {
    const ALL: &[TlsCause] = &[
        TlsCause::CertificateRejected,
        TlsCause::Abandoned,
        TlsCause::InvalidClientCertificate,
        TlsCause::NoClientCertificate,
        TlsCause::Incompatible,
        TlsCause::NotTls,
        TlsCause::Probe,
        TlsCause::NoHello,
    ];

    fn name(self) -> &'static str {
        match self {
            TlsCause::CertificateRejected => "certificate_rejected",
            TlsCause::Abandoned => "abandoned",
            TlsCause::InvalidClientCertificate => "invalid_client_certificate",
            TlsCause::NoClientCertificate => "no_client_certificate",
            TlsCause::Incompatible => "incompatible",
            TlsCause::NotTls => "not_tls",
            TlsCause::Probe => "probe",
            TlsCause::NoHello => "no_hello",
        }
    }
}

impl TlsMetrics {
    pub(crate) fn new(registry: &mut Registry) -> TlsMetrics {
        registry.describe_counters(
            FAILURES,
            vec![
                ("section", Values::from_label::<TlsListener>()),
                ("cause", Values::from_label::<TlsCause>()),
            ],
            "Failed TLS handshakes of clients and backends. `certificate_rejected`, `abandoned` and \
             `invalid_client_certificate` point to a wrong certificate, and so does `probe` at \
             `api.tls`. Scanners and health checks have the other causes, too.",
        );
        let counters = |listener: TlsListener| {
            ByLabel::new(
                |cause| metrics::counter!(FAILURES, "section" => listener.name(), "cause" => cause),
            )
        };
        TlsMetrics { edge: counters(TlsListener::Edge), api: counters(TlsListener::Api) }
    }

    pub fn on_failure(&self, listener: TlsListener, cause: TlsCause) {
        let counters = match listener {
            TlsListener::Edge => &self.edge,
            TlsListener::Api => &self.api,
        };
        counters.at(cause).increment(1);
    }
}
