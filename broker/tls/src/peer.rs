//! The identity of a client that presents a certificate.

use rustls::CommonState;
use webpki::EndEntityCert;

/// Returns the DNS names in the client's certificate, in lower case. The handshake has verified the
/// certificate. The list is empty if the client presented none.
pub fn client_names(connection: &CommonState) -> Vec<String> {
    let Some([certificate, ..]) = connection.peer_certificates() else { return Vec::new() };
    let Ok(parsed) = EndEntityCert::try_from(certificate) else { return Vec::new() };
    parsed.valid_dns_names().map(str::to_ascii_lowercase).collect()
}
