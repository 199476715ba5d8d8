//! Selects the server's certificate by the name that a client requests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use posthorn_config::node::tls::{CertificateFiles, TlsSettings};
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use webpki::EndEntityCert;

use super::addresses::ip_addresses;
use super::files::{FileError, check_replacement, first_expiry, read_chain, read_key};

/// A listener's certificates, by the DNS names that they are valid for. A client that requests
/// another name, or none, gets the first certificate. The client must verify the name itself.
#[derive(Debug)]
pub(super) struct Certificates {
    default: Arc<CertifiedKey>,
    /// All certificates, in the order of the settings.
    in_order: Vec<Arc<CertifiedKey>>,
    /// The certificate for each name. Names are in lower case, and include the `*.` of wildcards.
    by_name: BTreeMap<String, Arc<CertifiedKey>>,
    /// When the first certificate expires, in seconds since 1970.
    pub(super) expires_at_s: Option<u64>,
}

impl Certificates {
    /// Reads each pair of a certificate and its key. If two certificates have the same name, the
    /// earlier one is used.
    pub(super) fn read(
        settings: &TlsSettings,
        provider: &CryptoProvider,
    ) -> Result<Certificates, FileError> {
        let mut all = Vec::new();
        let mut by_name = BTreeMap::new();
        let mut expires_at_s: Option<u64> = None;
        for CertificateFiles { cert_file, key_file } in &settings.certificates() {
            let chain = read_chain(cert_file)?;
            let key = read_key(key_file)?;
            let expiries = [expires_at_s, first_expiry(&chain)];
            expires_at_s = expiries.into_iter().flatten().min();

            let unusable = |file: &Path, error| FileError::Unusable { file: file.into(), error };
            let certified = CertifiedKey::from_der(chain, key, provider)
                .map_err(|error| unusable(key_file, error))?;
            let certified = Arc::new(certified);

            let end_entity =
                certified.end_entity_cert().map_err(|error| unusable(cert_file, error))?;
            // Cannot fail: rustls has parsed it already.
            if let Ok(parsed) = EndEntityCert::try_from(end_entity) {
                for name in parsed.valid_dns_names() {
                    let entry = by_name.entry(name.to_ascii_lowercase());
                    entry.or_insert_with(|| certified.clone());
                }
            }
            all.push(certified);
        }

        // The settings always have a default certificate.
        Ok(Certificates { default: all[0].clone(), in_order: all, by_name, expires_at_s })
    }

    /// Checks that `new` may replace these certificates: a certificate that is valid now must not
    /// be replaced by one that has expired or is not valid yet.
    ///
    /// Both sets were read from `pairs`. Each pair is checked by itself, so that an expired
    /// certificate does not block the renewal of another.
    pub(super) fn check_replacement(
        &self,
        new: &Certificates,
        pairs: &[CertificateFiles],
    ) -> Result<(), FileError> {
        for (pair, (old, new)) in pairs.iter().zip(self.in_order.iter().zip(&new.in_order)) {
            check_replacement(&pair.cert_file, old, new)?;
        }
        Ok(())
    }

    /// Returns the names and IP addresses that these certificates are valid for, but those in `new`
    /// are not.
    pub(super) fn names_missing_in(&self, new: &Certificates) -> Vec<String> {
        let names = self.by_name.keys().filter(|name| new.for_name(name).is_none()).cloned();
        let kept = new.addresses();
        let addresses = self.addresses().into_iter().filter(|address| !kept.contains(address));
        names.chain(addresses.map(|address| address.to_string())).collect()
    }

    /// Returns the IP addresses that clients can call. Such clients request no name, so only the
    /// first certificate counts.
    fn addresses(&self) -> Vec<IpAddr> {
        let end_entity = self.default.cert.first();
        end_entity.and_then(|certificate| ip_addresses(certificate)).unwrap_or_default()
    }

    /// Returns the certificate for exactly this name, or else for its wildcard.
    pub(super) fn for_name(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        let name = name.to_ascii_lowercase();
        if let Some(certified) = self.by_name.get(&name) {
            return Some(certified);
        }
        let (_, parent) = name.split_once('.')?;
        self.by_name.get(&format!("*.{parent}"))
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certified = hello.server_name().and_then(|name| self.for_name(name));
        Some(certified.unwrap_or(&self.default).clone())
    }
}
