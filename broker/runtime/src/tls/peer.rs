//! The identity of a client that presents a certificate.

use rustls::CommonState;
use webpki::EndEntityCert;

/// The DNS names in the client's certificate, in lower case. The handshake has verified the certificate.
/// Empty if the client presented none.
pub fn client_names(connection: &CommonState) -> Vec<String> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    let parsed = certificate.and_then(|der| EndEntityCert::try_from(der).ok());
    let names = parsed.iter().flat_map(|certificate| certificate.valid_dns_names());
    names.map(str::to_ascii_lowercase).collect()
}
