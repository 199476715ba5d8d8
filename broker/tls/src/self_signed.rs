//! Accepts a server whose certificate is itself a trusted authority.
//!
//! `openssl req -x509` marks a self-signed certificate as a CA, and webpki rejects every such
//! certificate for a server. Accepting a trusted one is safe: the handshake proves that the server
//! has the authority's key, with which it could issue any certificate.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, OtherError, RootCertStore};

#[derive(Debug, thiserror::Error)]
#[error(
    "the server's certificate is self-signed or a CA, and is not trusted: add it to the trusted \
     certificates, or issue one with basicConstraints=CA:FALSE"
)]
/// The error for a server certificate that is an authority, but not a trusted one.
struct UntrustedAuthority;

/// Accepts a certificate whose verification has failed with `error`, if the error says that it is
/// an authority, and that authority is in `roots` and has no name constraints.
///
/// webpki checks the validity period first, so an expired certificate has another error. The caller
/// must still check the server's name.
pub(super) fn accept_trusted_authority(
    certificate: &CertificateDer<'_>,
    roots: &RootCertStore,
    error: rustls::Error,
) -> Result<(), rustls::Error> {
    let rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = &error
    else {
        return Err(error);
    };
    if !matches!(cause.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) {
        return Err(error);
    }

    // An authority with name constraints could not issue a certificate for every name.
    if let Ok(anchor) = webpki::anchor_from_trusted_cert(certificate)
        && anchor.name_constraints.is_none()
        && roots.roots.contains(&anchor)
    {
        return Ok(());
    }
    Err(rustls::Error::Other(OtherError(Arc::new(UntrustedAuthority))))
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, GeneralSubtree, IsCa, KeyPair, NameConstraints,
        date_time_ymd,
    };
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::pki_types::{ServerName, UnixTime};

    use super::*;
    use crate::BackendTls;

    const NAME: &str = "backend.example";

    #[test]
    fn a_trusted_self_signed_certificate_is_accepted_only_for_its_names() {
        let certificate = self_signed(|_| ());
        assert_eq!(verify(&certificate, &certificate, NAME), Ok(()));
        let error = verify(&certificate, &certificate, "other.example").unwrap_err();
        assert!(error.contains("not valid for name"), "{error}");
    }

    #[test]
    fn the_same_subject_with_another_key_is_rejected_with_advice() {
        let error = verify(&self_signed(|_| ()), &self_signed(|_| ()), NAME).unwrap_err();
        assert!(error.contains("basicConstraints=CA:FALSE"), "{error}");
    }

    #[test]
    fn an_expired_self_signed_certificate_is_rejected() {
        let certificate = self_signed(|params| params.not_after = date_time_ymd(2001, 1, 1));
        let error = verify(&certificate, &certificate, NAME).unwrap_err();
        assert!(error.contains("expired"), "{error}");
    }

    #[test]
    fn an_authority_cannot_escape_its_name_constraints() {
        let certificate = self_signed(|params| {
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("other.example".to_owned())],
                excluded_subtrees: Vec::new(),
            });
        });
        assert!(verify(&certificate, &certificate, NAME).is_err());
    }

    /// Returns a self-signed CA certificate for [`NAME`], after `change` has modified its contents.
    fn self_signed(change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut params = CertificateParams::new([NAME.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    /// Verifies the certificate `shown` for `name`, with `trusted` as the only authority.
    fn verify(
        shown: &CertificateDer<'_>,
        trusted: &CertificateDer<'_>,
        name: &str,
    ) -> Result<(), String> {
        let mut roots = RootCertStore::empty();
        roots.add(trusted.clone()).unwrap();
        let name = ServerName::try_from(name).unwrap();
        let verifier = BackendTls::trusting(roots);
        let verified = verifier.verify_server_cert(shown, &[], &name, &[], UnixTime::now());
        verified.map(drop).map_err(|error| error.to_string())
    }
}
