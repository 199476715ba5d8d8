//! `posthorn health`: the health of a node, as an exit code.

use std::time::Duration;

use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::{StatusCode, Uri};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::json;

use crate::cli::{Exit, HealthArguments, print};

/// The timeout of the check. A healthy node responds within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn health(arguments: &HealthArguments) -> Result<(), Exit> {
    let HealthArguments { admin, ready, json } = arguments;
    let (path, state) = if *ready { ("/readyz", "ready") } else { ("/livez", "alive") };
    let Ok(uri) = format!("http://{admin}{path}").parse() else {
        print::failure(&format!("--admin: expected a host and a port, but got `{admin}`"), None);
        return Err(Exit::Usage);
    };

    let outcome = get_status(uri).await;
    if *json {
        let status = outcome.as_ref().ok().map(StatusCode::as_u16);
        let is_good = outcome.as_ref().is_ok_and(StatusCode::is_success);
        print::json(&json!({ "admin": admin, state: is_good, "status": status }))?;
    }

    match outcome {
        Ok(status) if status.is_success() && *json => Ok(()),
        Ok(status) if status.is_success() => print::line(state),
        Ok(status) => {
            let next = match status {
                StatusCode::SERVICE_UNAVAILABLE if *ready => {
                    Some("do not restart it: `posthorn cluster status` shows the cause")
                }
                StatusCode::SERVICE_UNAVAILABLE => None,
                _ => Some("check that --admin is the node's `admin.listen`"),
            };
            Err(print::fail(Exit::Failed, &format!("{admin} answered {path} with {status}"), next))
        }
        Err(error) => {
            let next = "check that the node is running, and that --admin is its `admin.listen`";
            print::failure(&format!("cannot reach {admin}: {error}"), Some(next));
            Err(Exit::Unavailable)
        }
    }
}

/// Requests a URI, and returns the response's status.
pub(crate) async fn get_status(uri: Uri) -> Result<StatusCode, String> {
    let client: Client<_, Empty<Bytes>> = Client::builder(TokioExecutor::new()).build_http();
    match tokio::time::timeout(RESPONSE_TIMEOUT, client.get(uri)).await {
        Ok(Ok(response)) => Ok(response.status()),
        Ok(Err(error)) => {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            Err(cause.unwrap_or(error.to_string()))
        }
        Err(_) => Err(format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs())),
    }
}
