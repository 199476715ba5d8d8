//! Reads certificates and keys from PEM files.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use posthorn_base::text_file;
use posthorn_types::timestamps::IsoTime;
use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use webpki::{EndEntityCert, KeyUsage};

/// The maximum size of a PEM file. A key or a chain usually has a few KiB.
pub const PEM_BYTES_MAX: u64 = 1024 * 1024;

/// The mode bits of users who are neither the file's owner nor in its group.
const OTHERS_MODE: u32 = 0o007;

/// The end of the year 9999: the latest time that a certificate can name (RFC 5280, 4.1.2.5).
const NEVER: Duration = Duration::from_secs(253_402_300_799);

/// An invalid or unreadable file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{}: {error}", file.display())]
    Unreadable { file: PathBuf, error: io::Error },
    #[error("{}: larger than {PEM_BYTES_MAX} bytes", file.display())]
    TooLarge { file: PathBuf },
    #[error("{}: invalid PEM: {}", file.display(), without_content(error))]
    NotPem { file: PathBuf, error: pem::Error },
    #[error("{}: contains no PEM certificate", file.display())]
    NoCertificate { file: PathBuf },
    #[error("{}: contains no PEM certificate revocation list", file.display())]
    NoRevocationList { file: PathBuf },
    #[error("{}: {error}", file.display())]
    Unusable { file: PathBuf, error: rustls::Error },
    #[error("{}: the certificate expired at {}: replace it", file.display(), IsoTime(at_s * 1000))]
    Expired { file: PathBuf, at_s: u64 },
    #[error(
        "{}: the certificate is not valid before {}: wait, or correct this machine's clock",
        file.display(),
        IsoTime(from_s * 1000)
    )]
    NotValidYet { file: PathBuf, from_s: u64 },
}

/// Reads a certificate and its intermediate certificates. Returns at least one.
pub fn read_chain(file: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let chain = read_all(file)?;
    if chain.is_empty() {
        return Err(FileError::NoCertificate { file: file.to_owned() });
    }
    Ok(chain)
}

/// Reads the certificate revocation lists in a file. Returns at least one.
pub fn read_revocation_lists(
    file: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, FileError> {
    let lists = read_all(file)?;
    if lists.is_empty() {
        return Err(FileError::NoRevocationList { file: file.to_owned() });
    }
    Ok(lists)
}

/// Reads all items of one kind from a PEM file.
fn read_all<T: PemObject>(file: &Path) -> Result<Vec<T>, FileError> {
    let items: Result<_, _> = T::pem_slice_iter(&read(file)?).collect();
    items.map_err(|error| FileError::NotPem { file: file.to_owned(), error })
}

/// Reads a private key, and warns if other users have access to its file.
pub fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let text = read(file)?;
    warn_if_exposed(file);
    PrivateKeyDer::from_pem_slice(&text)
        .map_err(|error| FileError::NotPem { file: file.to_owned(), error })
}

/// Returns when the first of these certificates expires, in seconds since 1970, or `None` if none
/// ever expires.
pub fn first_expiry(certificates: &[CertificateDer<'_>]) -> Option<u64> {
    // At the latest possible time, every certificate that ever expires fails with its expiry date.
    let never = UnixTime::since_unix_epoch(NEVER);
    let expiry = |certificate| match error_at(never, certificate)? {
        webpki::Error::CertExpired { not_after, .. } => Some(not_after.as_secs()),
        _ => None,
    };
    certificates.iter().filter_map(expiry).min()
}

/// Checks that a certificate and its issuer are valid now. The rest of the chain is not checked,
/// because clients may not need it.
pub fn check_period(file: &Path, chain: &[CertificateDer<'_>]) -> Result<(), FileError> {
    for certificate in chain.iter().take(2) {
        let file = file.to_owned();
        match error_at(UnixTime::now(), certificate) {
            Some(webpki::Error::CertExpired { not_after, .. }) => {
                return Err(FileError::Expired { file, at_s: not_after.as_secs() });
            }
            Some(webpki::Error::CertNotValidYet { not_before, .. }) => {
                return Err(FileError::NotValidYet { file, from_s: not_before.as_secs() });
            }
            Some(_) | None => (),
        }
    }
    Ok(())
}

/// Fails if `old` is valid now and `new` is not. `file` is where `new` was read from.
pub(super) fn check_replacement(
    file: &Path,
    old: &CertifiedKey,
    new: &CertifiedKey,
) -> Result<(), FileError> {
    match check_period(file, &old.cert) {
        Ok(()) => check_period(file, &new.cert),
        Err(_) => Ok(()),
    }
}

/// Returns the error of verifying a certificate at `time`, without any trusted authority. The
/// verifier checks the validity period first, so its error reveals when that begins or ends.
fn error_at(time: UnixTime, certificate: &CertificateDer<'_>) -> Option<webpki::Error> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    // No algorithms, authorities, intermediates, revocation lists or callback: it always fails.
    parsed.verify_for_usage(&[], &[], &[], time, KeyUsage::server_auth(), None, None).err()
}

/// Reads the certificates of trusted authorities.
pub fn read_roots(file: &Path) -> Result<RootCertStore, FileError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_chain(file)? {
        roots
            .add(certificate)
            .map_err(|error| FileError::Unusable { file: file.to_owned(), error })?;
    }
    Ok(roots)
}

/// Formats a PEM error without quoting the file. The parser's own message quotes the first line of
/// a section. If the file has lost its line breaks, that line is the whole private key.
fn without_content(error: &pem::Error) -> String {
    if matches!(
        error,
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. }
    ) {
        return "a section needs its own lines `-----BEGIN …-----` and `-----END …-----`"
            .to_owned();
    }
    error.to_string()
}

/// Reads a file of at most [`PEM_BYTES_MAX`] bytes.
fn read(file: &Path) -> Result<Vec<u8>, FileError> {
    let text = text_file::read_lossy(file, PEM_BYTES_MAX).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => FileError::TooLarge { file: file.to_owned() },
        _ => FileError::Unreadable { file: file.to_owned(), error },
    })?;
    Ok(text.into_bytes())
}

/// Warns if users outside the owner's group have access to a key. It is not an error, because some
/// ways of mounting secrets cannot set a mode.
fn warn_if_exposed(key_file: &Path) {
    let mode = std::fs::metadata(key_file).map(|data| data.permissions().mode()).unwrap_or(0);
    if mode & OTHERS_MODE != 0 {
        tracing::warn!(file = %key_file.display(), "every user can read this private key: restrict its file mode");
    }
}
