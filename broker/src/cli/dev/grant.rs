//! The grant of `posthorn dev`: everyone on this machine may deploy APIs that call only this machine.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use hyper::Uri;
use serde_json::json;

use crate::cli::DevArguments;

/// Relative to the cluster's folder.
pub(super) const SECRETS: &str = "secrets";
/// As many as a cluster can store.
const APIS_MAX: u32 = 100;

/// The section `deployed_apis`. It is empty if other machines can reach the nodes.
pub(super) fn section(ip: IpAddr, lambda_endpoint: Option<&Uri>) -> String {
    if !is_private(ip) {
        return String::new();
    }
    let mut hosts = ["localhost", "[::1]", "127.0.0.1"].map(str::to_owned).to_vec();
    if ip.is_ipv4() {
        hosts.push(ip.to_string());
        hosts.dedup();
    }
    let backends =
        hosts.iter().flat_map(|host| [format!("http://{host}:*"), format!("https://{host}:*")]);
    // Other functions would run at AWS, with the developer's credentials.
    let functions: &[&str] = if lambda_endpoint.is_some_and(is_local) { &["*"] } else { &[] };
    let grant = json!({
        "allow_anonymous": true,
        "apis_max": APIS_MAX,
        "backends": backends.collect::<Vec<_>>(),
        "functions": functions,
        "secrets_folder": SECRETS,
    });
    format!("deployed_apis: {}\n", json!({ "*": grant }))
}

/// A paragraph of the banner. `api` is the address of an API listener.
pub(super) fn describe(arguments: &DevArguments, api: SocketAddr, folder: &Path) -> String {
    if !is_private(arguments.ip) {
        return "Deployments are off, because the nodes listen beyond loopback. Use --api-file."
            .to_owned();
    }
    let functions = match (&arguments.handler, &arguments.lambda_endpoint) {
        (Some(file), _) => format!(", and the functions of {} by name", file.display()),
        (None, Some(endpoint)) if is_local(endpoint) => {
            ", and the functions at --lambda-endpoint".to_owned()
        }
        (None, _) => ". For Lambda functions, start with --handler FILE".to_owned(),
    };
    format!(
        "To add an API, choose APIs > Create API in the console, or run\n  \
         posthorn deploy --api {api} FILE --stage STAGE\n  \
         It may call backends on this machine{functions}.\n  \
         Put its secret files into {}.",
        folder.join(SECRETS).display()
    )
}

/// Environment variables replace the addresses in the nodes' files.
fn is_private(ip: IpAddr) -> bool {
    let variables = ["POSTHORN_API__LISTEN", "POSTHORN_ADMIN__LISTEN"].iter();
    let mut addresses = variables.filter_map(|name| std::env::var(name).ok()?.parse().ok());
    ip.is_loopback() && addresses.all(|address: SocketAddr| address.ip().is_loopback())
}

fn is_local(endpoint: &Uri) -> bool {
    let host = endpoint.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
