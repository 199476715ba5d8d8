//! `posthorn certs`: creates certificates for the nodes of a cluster, and the authority that signs
//! them.

use posthorn_fabric::{Authority, DevAuthorityError};
use posthorn_types::ids::NodeId;
use rustls::pki_types::ServerName;
use serde_json::json;

use crate::cli::{CertsArguments, Exit, print};

pub(crate) fn certs(arguments: &CertsArguments) -> Result<(), Exit> {
    write(arguments).map_err(|error| print::fail(Exit::Failed, &error.to_string(), None))?;
    print_summary(arguments)
}

/// Opens or creates the authority, and writes the certificates and the revocation list.
fn write(arguments: &CertsArguments) -> Result<(), DevAuthorityError> {
    let CertsArguments { cluster, dir, nodes, revoke, tls_names, days, json: _ } = arguments;
    if dir.join("ca.pem").exists() && !dir.join("ca.key").exists() {
        print::warning(
            "ca.key is missing, so this is a new authority: nodes with the previous ca.pem reject its certificates",
        );
    }

    let mut authority = Authority::kept_in(dir, cluster)?;
    let folder = dir.join("nodes");
    // Revoke first, so that the new certificates are not revoked.
    for node in revoke {
        authority.revoke(NodeId(*node))?;
    }
    for node in (0..*nodes).map(NodeId) {
        authority.write(&folder, node, *days)?;
    }
    if !tls_names.is_empty() {
        authority.write_listener(&folder, tls_names, *days)?;
    }
    authority.write_revocations(&folder)
}

fn print_summary(arguments: &CertsArguments) -> Result<(), Exit> {
    let CertsArguments { cluster, dir, nodes, revoke, tls_names, days, json } = arguments;
    let folder = dir.join("nodes");
    let key = dir.join("ca.key");
    if *json {
        return print::json(&json!({
            "cluster": cluster.to_string(), "nodes_dir": folder, "nodes": nodes, "days": days,
            "revoked": revoke, "authority_key_file": key,
        }));
    }

    for node in revoke {
        let list = folder.join("crl.pem");
        print::line(&format!("{}: revokes the certificates of node {node}", list.display()))?;
    }
    print::line(&format!(
        "{}: ca.pem, crl.pem, and node-{{id}}.pem and .key of {nodes} nodes, for {days} days",
        folder.display()
    ))?;
    if !tls_names.is_empty() {
        let names = tls_names.join(", ");
        print::line(&format!("{}: tls.crt and tls.key for {names}", folder.display()))?;
    }
    print::line(&format!(
        "{}: the authority's private key; keep it secret, nodes do not need it",
        key.display()
    ))
}

/// Parses `--tls-name`.
pub(crate) fn tls_name(text: &str) -> Result<String, &'static str> {
    match ServerName::try_from(text.strip_prefix("*.").unwrap_or(text)) {
        Ok(_) => Ok(text.to_ascii_lowercase()),
        Err(_) => Err("expected a name or an IP address, without a port"),
    }
}
