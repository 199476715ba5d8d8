//! TLS for commands. Also detects errors that occur because only one side uses TLS.

use std::error::Error;
use std::io;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use posthorn_tls::{BackendTls, public_roots, read_roots};
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, ClientConnection};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a client configuration that trusts the authorities in a file, or by default those that
/// browsers trust.
pub(crate) fn client_config(ca_file: Option<&Path>) -> Result<ClientConfig, String> {
    let roots = match ca_file {
        Some(file) => read_roots(file).map_err(|error| error.to_string())?,
        None => public_roots(),
    };
    Ok(BackendTls::trusting(roots).post_quantum_client_config())
}

/// Returns a client configuration that trusts the authorities of browsers, and those in
/// `POSTHORN_CA_FILE`. That variable may be meant only for the API, while the clients' listener has
/// a public certificate.
pub(crate) fn default_edge_config() -> Result<ClientConfig, String> {
    let mut roots = public_roots();
    if let Some(file) = std::env::var_os("POSTHORN_CA_FILE") {
        if file.is_empty() {
            return Err("the value of 'POSTHORN_CA_FILE' must not be empty".to_owned());
        }
        let own = read_roots(Path::new(&file));
        roots.extend(own.map_err(|error| format!("POSTHORN_CA_FILE: {error}"))?.roots);
    }
    Ok(BackendTls::trusting(roots).post_quantum_client_config())
}

/// Returns the name that the server's certificate must contain. Removes the brackets that URLs put
/// around IPv6 addresses.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, String> {
    let name = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    ServerName::try_from(name).map_err(|error| format!("{host}: {error}"))
}

/// Returns an address without its port.
pub(crate) fn host_of(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => host,
        Some(_) | None => address,
    }
}

/// Whether a server uses TLS. Attempts a handshake, and blocks for a moment until the server
/// responds.
pub(crate) fn is_spoken_at(address: &str) -> bool {
    match try_handshake(address) {
        Ok(()) => true,
        Err(error) => tls_error(&*error).is_some_and(|error| !is_plain_text_error(error)),
    }
}

/// Whether a handshake failed because the server does not use TLS.
pub(crate) fn is_missing(error: &(dyn Error + 'static)) -> bool {
    tls_error(error).is_some_and(is_plain_text_error)
}

/// Whether a handshake failed because the server's certificate lacks the expected name.
pub(crate) fn is_for_other_name(error: &(dyn Error + 'static)) -> bool {
    matches!(
        tls_error(error),
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }))
    )
}

fn try_handshake(address: &str) -> Result<(), Box<dyn Error>> {
    let config = Arc::new(client_config(None)?);
    let mut connection = ClientConnection::new(config, server_name(host_of(address))?)?;
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    connection.complete_io(&mut stream)?;
    Ok(())
}

/// Whether an error means that the server has responded with something other than TLS.
fn is_plain_text_error(error: &rustls::Error) -> bool {
    matches!(error, rustls::Error::InvalidMessage(_))
}

/// Finds the TLS error among the causes of an error.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(error) = error.downcast_ref() {
        return Some(error);
    }
    // `source` of an I/O error skips the error that it wraps.
    let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    match wrapped {
        Some(wrapped) => tls_error(wrapped),
        None => tls_error(error.source()?),
    }
}
