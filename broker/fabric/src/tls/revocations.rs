//! Certificate revocation lists (CRL, RFC 5280).
//!
//! * The operator stores the lists next to the trusted authorities (`ca_file`), so the lists are
//!   trusted as much as those. Neither their signatures nor their dates are checked. Otherwise an
//!   outdated list, or a replaced authority with the same name, would disconnect the nodes from
//!   each other.
//! * A certificate is not revoked if there is no list of its issuer.

use std::path::Path;

use posthorn_tls::{FileError, read_revocation_lists};
use rustls::pki_types::CertificateDer;
use webpki::{CertRevocationList, EndEntityCert, OwnedCertRevocationList};

/// The revocation lists that a node has loaded.
#[derive(Debug, Default)]
pub(crate) struct Revocations(Vec<CertRevocationList<'static>>);

impl Revocations {
    /// Reads all lists in a file.
    pub(crate) fn read(file: &Path) -> Result<Revocations, FileError> {
        let mut lists = Vec::new();
        for der in read_revocation_lists(file)? {
            let list = OwnedCertRevocationList::from_der(der.as_ref()).map_err(|error| {
                let error = rustls::Error::General(error.to_string());
                FileError::Unusable { file: file.to_owned(), error }
            })?;
            lists.push(CertRevocationList::from(list));
        }
        Ok(Revocations(lists))
    }

    /// Whether any certificate of the chain is revoked.
    pub(crate) fn is_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain.iter().any(|certificate| {
            // A certificate that cannot be parsed is never part of a valid chain.
            let Ok(certificate) = EndEntityCert::try_from(certificate) else { return false };
            let mut lists = self.0.iter().filter(|list| list.issuer() == certificate.issuer());
            // A failed lookup counts as revoked.
            lists.any(|list| !matches!(list.find_serial(certificate.serial()), Ok(None)))
        })
    }
}
