//! The DNS names that identify nodes in certificates: `node-{node ID}.{cluster name}`.

use posthorn_telemetry::RefusalCause;
use posthorn_types::ids::{ClusterName, NodeId, NotAClusterName};
use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

/// Returns the TLS server name of one node.
pub(crate) fn server_name(
    cluster: &ClusterName,
    node: NodeId,
) -> Result<ServerName<'static>, NotAClusterName> {
    ServerName::try_from(cluster.node_name(node)).map_err(|_| NotAClusterName)
}

/// Returns the TLS server name of the cluster. A dialer that uses it accepts any node of the
/// cluster.
pub(crate) fn cluster_name(cluster: &ClusterName) -> Result<ServerName<'static>, NotAClusterName> {
    ServerName::try_from(cluster.to_string()).map_err(|_| NotAClusterName)
}

/// Returns the node of the cluster that a certificate belongs to. The certificate must name exactly
/// one node. Its other names are ignored.
pub(crate) fn holder(
    cluster: &ClusterName,
    certificate: &CertificateDer<'_>,
) -> Result<NodeId, RefusalCause> {
    let parsed =
        EndEntityCert::try_from(certificate).map_err(|_| RefusalCause::UntrustedCertificate)?;
    let names: Vec<String> = parsed.valid_dns_names().map(str::to_ascii_lowercase).collect();
    let mut nodes = names.iter().filter_map(|name| cluster.node_named(name));
    match (nodes.next(), nodes.next()) {
        (Some(node), None) => Ok(node),
        // The certificate names a node, but of another cluster.
        (None, _) if names.iter().any(|name| ClusterName::split(name).is_some()) => {
            Err(RefusalCause::AnotherClusterName)
        }
        // The certificate names no node, or several.
        (None | Some(_), _) => Err(RefusalCause::NoNodeName),
    }
}
