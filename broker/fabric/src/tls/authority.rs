//! A certificate authority whose key is kept in a file, so that it can issue certificates for
//! further nodes and renew certificates before they expire.

use std::path::{Path, PathBuf};
use std::{fs, io};

use posthorn_base::{clock, text_file};
use posthorn_tls::{PEM_BYTES_MAX, read_chain};
use posthorn_types::ids::{ClusterName, NodeId};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    KeyIdMethod, KeyPair, SerialNumber,
};
use time::{Duration, OffsetDateTime};
use webpki::anchor_from_trusted_cert;

use super::dev_ca::{
    DevAuthority, DevAuthorityError, NodeCertificate, unwritable, write_file, write_key,
};
use super::issued::IssuedRecord;
use crate::tls::TlsFiles;

/// How long before now a validity period starts, to allow for nodes whose clocks are behind ours.
const CLOCK_SKEW: Duration = Duration::hours(1);
/// How long the authority's certificate and its revocation lists are valid.
const AUTHORITY_LIFETIME: Duration = Duration::days(3650);
/// The names by which a listener is reached on its own machine, and through a forwarded port.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Issues and revokes the certificates of one cluster's nodes.
pub struct Authority {
    /// Has the authority's key, and signs. It is the same type that development uses with a key in
    /// memory.
    signer: DevAuthority,
    /// The certificates that were issued so far, so that they can be revoked.
    issued: IssuedRecord,
}

impl Authority {
    /// Opens the authority stored in the directory as `ca.pem` and `ca.key`, or creates it there.
    pub fn kept_in(
        directory: &Path,
        cluster: &ClusterName,
    ) -> Result<Authority, DevAuthorityError> {
        let file = directory.join("ca.pem");
        let key_file = directory.join("ca.key");
        let signer = match text_file::read_lossy(&key_file, PEM_BYTES_MAX) {
            Ok(key) => open_signer(file, key_file, &key, cluster)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                create_signer(&file, &key_file, cluster)?
            }
            Err(error) => return Err(DevAuthorityError::Unreadable { file: key_file, error }),
        };
        let issued = IssuedRecord::open(directory.join("issued.json"))?;
        Ok(Authority { signer, issued })
    }

    /// Issues a certificate for a node and writes it, its key and the authority's certificate to
    /// the directory. The certificate is valid for the given number of days.
    pub fn write(
        &mut self,
        directory: &Path,
        node: NodeId,
        days: u16,
    ) -> Result<TlsFiles, DevAuthorityError> {
        let mut params = self.signer.node_params(node)?;
        (params.not_before, params.not_after) = validity_period(Duration::days(days.into()));
        params.serial_number = Some(self.issued.add(node, now(), params.not_after)?);
        self.signer.write_identity(directory, node, &self.signer.sign(params)?)
    }

    /// Issues a certificate for the listeners of clients and backends, and writes it to the
    /// directory as `tls.crt` and `tls.key`. It is for these host names and IP addresses, and for
    /// the local machine.
    pub fn write_listener(
        &self,
        directory: &Path,
        names: &[String],
        days: u16,
    ) -> Result<(), DevAuthorityError> {
        let mut names = names.to_vec();
        for local in LOCAL_NAMES.map(str::to_owned) {
            if !names.contains(&local) {
                names.push(local);
            }
        }
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::CommonName, "Posthorn listener");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        (params.not_before, params.not_after) = validity_period(Duration::days(days.into()));
        let NodeCertificate { certificate, key } = self.signer.sign(params)?;

        write_file(&directory.join("tls.crt"), &certificate)?;
        write_key(&directory.join("tls.key"), &key)
    }

    /// Revokes every certificate issued for a node so far. Nodes learn of it from the list that
    /// [`Authority::write_revocations`] writes.
    pub fn revoke(&mut self, node: NodeId) -> Result<(), DevAuthorityError> {
        if !self.issued.revoke(node, now())? {
            return Err(DevAuthorityError::NothingToRevoke(node));
        }
        Ok(())
    }

    /// Writes the list of revoked certificates (CRL) to the directory, as `crl.pem`.
    pub fn write_revocations(&self, directory: &Path) -> Result<(), DevAuthorityError> {
        let (this_update, next_update) = validity_period(AUTHORITY_LIFETIME);
        let list = CertificateRevocationListParams {
            this_update,
            next_update,
            // Must increase with each list.
            crl_number: SerialNumber::from(now().unix_timestamp().unsigned_abs()),
            issuing_distribution_point: None,
            revoked_certs: self.issued.revoked(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let pem = list.signed_by(self.signer.issuer())?.pem()?;
        write_file(&directory.join("crl.pem"), &pem)
    }
}

/// Creates a new authority, and writes its certificate to `file` and its key to `key_file`.
fn create_signer(
    file: &Path,
    key_file: &Path,
    cluster: &ClusterName,
) -> Result<DevAuthority, DevAuthorityError> {
    let mut params = DevAuthority::params(cluster);
    (params.not_before, params.not_after) = validity_period(AUTHORITY_LIFETIME);
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?.pem();

    let directory = file.parent().unwrap_or(Path::new(""));
    fs::create_dir_all(directory).map_err(|error| unwritable(directory, error))?;
    write_file(file, &certificate)?;
    // Write the key last: with it, the authority is complete.
    write_key(key_file, &key.serialize_pem())?;
    Ok(DevAuthority::from_parts(cluster, certificate, params, key))
}

/// Restores an authority from its certificate in `file` and its `key`, which was read from
/// `key_file`.
fn open_signer(
    file: PathBuf,
    key_file: PathBuf,
    key: &str,
    cluster: &ClusterName,
) -> Result<DevAuthority, DevAuthorityError> {
    let key = KeyPair::from_pem(key)
        .map_err(|error| DevAuthorityError::NotAKey { file: key_file.clone(), error })?;
    let params = DevAuthority::params(cluster);

    // The stored certificate must have the same name and public key (its *trust anchor*) as the one
    // that we would create. Otherwise nodes would reject what we sign.
    let expected = params.self_signed(&key)?;
    let stored = read_chain(&file)?;
    let anchors = (anchor_from_trusted_cert(expected.der()), anchor_from_trusted_cert(&stored[0]));
    let is_ours = matches!(anchors, (Ok(expected), Ok(stored)) if expected == stored);

    let certificate = text_file::read_lossy(&file, PEM_BYTES_MAX);
    match certificate {
        Ok(certificate) if is_ours => {
            Ok(DevAuthority::from_parts(cluster, certificate, params, key))
        }
        Ok(_) => {
            let cluster = cluster.clone();
            Err(DevAuthorityError::NotOfKey { file, key_file, cluster })
        }
        Err(error) => Err(DevAuthorityError::Unreadable { file, error }),
    }
}

/// Returns the start and the end of a validity period that lasts for `lifetime` from now.
fn validity_period(lifetime: Duration) -> (OffsetDateTime, OffsetDateTime) {
    (now().saturating_sub(CLOCK_SKEW), now().saturating_add(lifetime))
}

fn now() -> OffsetDateTime {
    let since_epoch = i64::try_from(clock::epoch_ms()).unwrap_or(i64::MAX);
    OffsetDateTime::UNIX_EPOCH.saturating_add(Duration::milliseconds(since_epoch))
}

#[cfg(test)]
mod tests {
    use super::super::revocations::Revocations;
    use super::*;
    use crate::tls::TlsIdentity;

    const CLUSTER: &str = "posthorn";

    fn cluster() -> ClusterName {
        ClusterName::try_from(CLUSTER).unwrap()
    }

    #[test]
    fn a_reopened_authority_issues_valid_certificates() {
        let folder = tempfile::tempdir().unwrap();
        let nodes = folder.path().join("nodes");
        let mut authority = Authority::kept_in(folder.path(), &cluster()).unwrap();
        let before = authority.write(&nodes, NodeId(0), 30).unwrap();
        let mut authority = Authority::kept_in(folder.path(), &cluster()).unwrap();
        let later = authority.write(&nodes, NodeId(1), 30).unwrap();
        for (files, node) in [(before, NodeId(0)), (later, NodeId(1))] {
            TlsIdentity::load(&files, &cluster(), node).unwrap();
        }
        assert!(!nodes.join("ca.key").exists());
    }

    #[test]
    fn a_revoked_certificate_is_listed_but_not_its_replacement() {
        let folder = tempfile::tempdir().unwrap();
        let mut authority = Authority::kept_in(folder.path(), &cluster()).unwrap();
        let files = authority.write(folder.path(), NodeId(1), 30).unwrap();
        let old = read_chain(&files.cert_file).unwrap();
        let is_revoked = |authority: &Authority, chain: &[_]| {
            authority.write_revocations(folder.path()).unwrap();
            let list = Revocations::read(&folder.path().join("crl.pem")).unwrap();
            list.is_revoked(chain)
        };
        assert!(!is_revoked(&authority, &old));

        authority.revoke(NodeId(1)).unwrap();
        let files = authority.write(folder.path(), NodeId(1), 30).unwrap();
        assert!(is_revoked(&authority, &old));
        assert!(!is_revoked(&authority, &read_chain(&files.cert_file).unwrap()));
        let unknown = authority.revoke(NodeId(2));
        assert!(matches!(unknown, Err(DevAuthorityError::NothingToRevoke(NodeId(2)))));
    }

    #[test]
    fn a_key_that_does_not_match_the_certificate_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        for folder in [&folder, &other] {
            Authority::kept_in(folder.path(), &cluster()).unwrap();
        }
        let fault = |cluster: &str| {
            let cluster = ClusterName::try_from(cluster).unwrap();
            Authority::kept_in(folder.path(), &cluster).err().unwrap()
        };
        assert!(matches!(fault("another"), DevAuthorityError::NotOfKey { .. }));
        fs::copy(other.path().join("ca.pem"), folder.path().join("ca.pem")).unwrap();
        assert!(matches!(fault(CLUSTER), DevAuthorityError::NotOfKey { .. }));
        fs::write(folder.path().join("ca.key"), "no key").unwrap();
        assert!(matches!(fault(CLUSTER), DevAuthorityError::NotAKey { .. }));
    }
}
