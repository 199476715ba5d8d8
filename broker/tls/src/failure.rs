//! Finds out why a client's TLS handshake has failed, and describes that for operators.

use std::{fmt, io};

use rustls::{AlertDescription, InvalidMessage};

/// A TLS handshake that has failed at a listener.
#[derive(Debug)]
pub struct HandshakeFailure {
    pub error: io::Error,
    pub(super) requested: RequestedName,
}

/// Why a TLS handshake has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsCause {
    /// The client has sent an alert about the node's certificate.
    CertificateRejected,
    /// The client has requested a name, and has left after it got the certificate. Some
    /// clients, such as Node.js, reject a certificate in this way.
    Abandoned,
    InvalidClientCertificate,
    NoClientCertificate,
    /// The two sides share no version, cipher or protocol, or a message is invalid.
    Incompatible,
    NotTls,
    /// Like `Abandoned`, but the client has requested no name. That is typical of scanners, and
    /// of backends that call an IP address.
    Probe,
    /// The socket has ended before the client's first message, as that of a health check does.
    NoHello,
}

/// The server name (SNI) in the client's first message.
#[derive(Debug)]
pub(super) enum RequestedName {
    /// The socket has ended before that message was complete.
    NoHello,
    None,
    /// A name that one of the listener's certificates has.
    Known(String),
    Unknown(String),
}

impl HandshakeFailure {
    pub fn cause(&self) -> TlsCause {
        use rustls::Error;
        match self.error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(Error::AlertReceived(alert)) if is_about_certificate(*alert) => {
                TlsCause::CertificateRejected
            }
            Some(Error::InvalidCertificate(_)) => TlsCause::InvalidClientCertificate,
            Some(Error::NoCertificatesPresented) => TlsCause::NoClientCertificate,
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => TlsCause::NotTls,
            Some(_) => TlsCause::Incompatible,
            None => match self.requested {
                RequestedName::NoHello => TlsCause::NoHello,
                RequestedName::None => TlsCause::Probe,
                RequestedName::Known(_) | RequestedName::Unknown(_) => TlsCause::Abandoned,
            },
        }
    }
}

impl fmt::Display for HandshakeFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // rustls accepts only valid DNS names, so they need no escaping.
        match &self.requested {
            RequestedName::Known(name) => write!(f, "for {name}: ")?,
            RequestedName::Unknown(name) => write!(f, "no certificate has the name {name}: ")?,
            RequestedName::NoHello | RequestedName::None => (),
        }

        let error = &self.error;
        match self.cause() {
            TlsCause::CertificateRejected => {
                write!(f, "the client rejects the certificate: {error}")
            }
            TlsCause::Abandoned | TlsCause::Probe => {
                f.write_str("the client left after it got the certificate")
            }
            TlsCause::InvalidClientCertificate => {
                write!(f, "the node rejects the client's certificate: {error}")
            }
            TlsCause::NoClientCertificate => f.write_str("the client has sent no certificate"),
            TlsCause::NotTls => f.write_str("the client does not use TLS"),
            TlsCause::Incompatible | TlsCause::NoHello => error.fmt(f),
        }
    }
}

/// Whether a client sends this alert when it cannot verify a server's certificate.
fn is_about_certificate(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            // The client trusts an authority with the issuer's name, but with another key.
            | AlertDescription::DecryptError
    )
}
