//! How commands call a node's API: address, TLS, credentials, and the exit code for each error.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use posthorn_base::text_file;
use posthorn_tls::{BackendTls, PEM_BYTES_MAX, read_chain};
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use tokio::time::{Instant, sleep};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status, TimeoutExpired};
use tonic_types::StatusExt as _;

use crate::cli::api_client::wrong_port::OtherListener;
use crate::cli::api_client::{advice, tls};
use crate::cli::{Exit, print};

const TOKEN_VARIABLE: &str = "POSTHORN_TOKEN";
const HELP_HEADING: &str = "API options";
const USE_API_PORT: &str = "set --api to the node's `api.listen`, which has port 8081 by default";
/// Advice for an error that seems to come from a server or a proxy other than a node.
const CHECK_API: &str =
    "check that --api is a node's `api.listen`, and that a proxy before it supports gRPC";
/// Advice for a connection that was accepted, and has ended before the response.
const CHECK_CONNECTION: &str = "check that the node is running, and that any port-forward or proxy before it \
    still reaches its `api.listen`";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_PAUSE: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub(crate) struct ApiArguments {
    /// Host and port of any node's API listener.
    #[arg(long, env = "POSTHORN_API", default_value = "127.0.0.1:8081", value_name = "ADDR")]
    #[arg(help_heading = HELP_HEADING, hide_env_values = true)]
    api: String,
    /// Use TLS, and trust certificates that a CA in this file signed.
    #[arg(long, env = "POSTHORN_CA_FILE", value_name = "FILE")]
    // clap's parser for paths would reject an empty variable without naming it.
    #[arg(value_parser = OsStringValueParser::new().map(PathBuf::from))]
    #[arg(help_heading = HELP_HEADING, hide_env_values = true)]
    ca_file: Option<PathBuf>,
    /// The name that the node's certificate must have, for an address such as that of a
    /// port-forward. The default is the host of --api.
    #[arg(long, env = "POSTHORN_SERVER_NAME", value_name = "NAME", requires = "ca_file")]
    #[arg(help_heading = HELP_HEADING, hide_env_values = true)]
    server_name: Option<String>,
    /// The client certificate.
    #[arg(long, value_name = "FILE", requires = "key_file", requires = "ca_file")]
    #[arg(help_heading = HELP_HEADING)]
    cert_file: Option<PathBuf>,
    /// The private key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert_file", help_heading = HELP_HEADING)]
    key_file: Option<PathBuf>,
    /// A file with the bearer token. The default is the environment variable POSTHORN_TOKEN, if it
    /// is set.
    #[arg(long, value_name = "FILE", help_heading = HELP_HEADING)]
    token_file: Option<PathBuf>,
}

/// A channel to a node, and the credentials for calls.
pub(crate) struct ApiAccess {
    pub(crate) channel: Channel,
    authorization: Option<AsciiMetadataValue>,
}

impl ApiArguments {
    /// Connects to the node. On failure, prints the reason.
    pub(crate) async fn connect(&self) -> Result<ApiAccess, Exit> {
        self.connect_within(Duration::ZERO).await
    }

    /// Like [`Self::connect`], but waits up to `patience` while nothing listens at the address.
    pub(crate) async fn connect_within(&self, patience: Duration) -> Result<ApiAccess, Exit> {
        let usage_error = |error: String| print::fail(Exit::Usage, &error, None);
        let authorization = authorization(self.token_file.as_deref()).map_err(usage_error)?;
        let endpoint = self.endpoint().map_err(usage_error)?;
        let deadline = Instant::now() + patience;
        let mut has_warned = false;
        loop {
            let error = match endpoint.connect().await {
                Ok(channel) => return Ok(ApiAccess { channel, authorization }),
                Err(error) => error,
            };
            if !is_refused(&error) || Instant::now() + CONNECT_PAUSE >= deadline {
                return Err(self.report_connect_error(&error));
            }
            if !has_warned {
                has_warned = true;
                print::warning(&format!("nothing listens at {} yet; trying again", self.api));
            }
            sleep(CONNECT_PAUSE).await;
        }
    }

    pub(crate) fn token_file(&self) -> Option<&Path> {
        self.token_file.as_deref()
    }

    /// Makes the next call open a new connection, which a load balancer may give to another node.
    pub(crate) fn reconnect(&self, access: &mut ApiAccess) {
        if let Ok(endpoint) = self.endpoint() {
            access.channel = endpoint.connect_lazy();
        }
    }

    /// Prints why no connection could be opened, and returns the exit code.
    fn report_connect_error(&self, error: &tonic::transport::Error) -> Exit {
        if tls::is_missing(error) {
            return self.report_server_without_tls();
        }
        // With TLS, a wrong port can already fail while connecting.
        if self.ca_file.is_some()
            && let Some(exit) = self.report_wrong_port()
        {
            return exit;
        }

        let cause = error.source().map(ToString::to_string);
        let cause = cause.unwrap_or(error.to_string());
        let problem = format!("cannot reach {}: {cause}", self.api);
        let remedy = if tls::is_for_other_name(error) {
            "set --server-name or POSTHORN_SERVER_NAME to a name in the certificate"
        } else {
            advice::for_unreachable_api(self.ca_file.is_some())
        };
        print::fail(Exit::Unavailable, &problem, Some(remedy))
    }

    /// Builds the endpoint from the address and the TLS files, without connecting.
    fn endpoint(&self) -> Result<Endpoint, String> {
        let ApiArguments { api, ca_file, cert_file, key_file, .. } = self;
        if api.contains("://") {
            return Err(format!(
                "--api or POSTHORN_API: expected a host and a port, such as 127.0.0.1:8081, but got `{api}`"
            ));
        }

        let scheme = if ca_file.is_some() { "https" } else { "http" };
        let describe = |error: tonic::transport::Error| format!("{api}: {error}");
        let endpoint = Endpoint::from_shared(format!("{scheme}://{api}")).map_err(describe)?;
        let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT);
        let Some(ca_file) = ca_file else { return Ok(endpoint) };

        let read = |file: &Path| {
            text_file::read_lossy(file, PEM_BYTES_MAX)
                .map_err(|error| format!("{}: {error}", file.display()))
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_chain(ca_file).map_err(|error| error.to_string())?);
        let mut config = ClientTlsConfig::new().domain_name(self.certified_name()?.to_str());
        if let (Some(cert_file), Some(key_file)) = (cert_file, key_file) {
            config = config.identity(Identity::from_pem(read(cert_file)?, read(key_file)?));
        }
        endpoint.tls_config_with_verifier(config, BackendTls::trusting(roots)).map_err(describe)
    }

    /// Returns the name that the node's certificate must have.
    fn certified_name(&self) -> Result<ServerName<'static>, String> {
        let Some(name) = &self.server_name else {
            return tls::server_name(tls::host_of(&self.api));
        };
        tls::server_name(name).map_err(|_| {
            format!(
                "--server-name or POSTHORN_SERVER_NAME: expected a host without a port, but got `{name}`"
            )
        })
    }

    /// Prints the error of a call, and returns the exit code.
    pub(crate) fn report_error(&self, status: &Status) -> Exit {
        let reason = status.get_details_error_info().map(|info| info.reason);
        // A node adds a *reason*, such as `UNKNOWN_STAGE`, to its errors. So an error without one
        // does not come from a node's API.
        if reason.is_none()
            && let Some(exit) =
                self.report_wrong_port().or_else(|| self.report_server_requires_tls())
        {
            return exit;
        }

        // These codes without a reason suggest that the server does not speak the node's gRPC.
        let is_foreign =
            reason.is_none() && matches!(status.code(), Code::Internal | Code::Unimplemented);
        let reason = reason.unwrap_or_else(|| status.code().to_string());
        if let Some(cause) = cause_of_lost_connection(status) {
            let problem =
                format!("the connection to {} ended without a response: {cause}", self.api);
            print::failure(&problem, Some(CHECK_CONNECTION));
        } else {
            let problem = format!("{reason}: {}", print::plain(status.message()));
            let remedy = match advice::for_reason(&reason) {
                None if is_foreign => Some(CHECK_API),
                advice => advice,
            };
            print::failure(&problem, remedy);
        }

        match status.code() {
            Code::NotFound if reason == "UNKNOWN_STAGE" => Exit::Usage,
            Code::NotFound => Exit::Gone,
            Code::InvalidArgument => Exit::Usage,
            Code::Unavailable => Exit::Unavailable,
            // The connection was lost, so the call may have succeeded.
            Code::DeadlineExceeded | Code::Unknown | Code::Cancelled => Exit::Unknown,
            _ => Exit::Failed,
        }
    }

    /// If the address is another listener of a node, prints that and returns the exit code.
    fn report_wrong_port(&self) -> Option<Exit> {
        let listener = match &self.ca_file {
            Some(ca_file) => {
                OtherListener::probe_tls(&self.api, ca_file, self.certified_name().ok()?)
            }
            None => OtherListener::probe(&self.api),
        }?;
        print::failure(&format!("{} is {}", self.api, listener.name()), Some(USE_API_PORT));
        Some(Exit::Unavailable)
    }

    /// If the server uses TLS but this command does not, prints that and returns the exit code.
    fn report_server_requires_tls(&self) -> Option<Exit> {
        if self.ca_file.is_some() || !tls::is_spoken_at(&self.api) {
            return None;
        }
        let remedy = "use --ca-file FILE or POSTHORN_CA_FILE, with the CA that signed the node's \
            certificate, and check that --api is its `api.listen`";
        print::failure(&format!("{} requires TLS", self.api), Some(remedy));
        Some(Exit::Unavailable)
    }

    /// Prints that the server does not use TLS although this command does, and returns the exit
    /// code.
    fn report_server_without_tls(&self) -> Exit {
        let problem = format!("{} does not use TLS", self.api);
        match OtherListener::probe(&self.api) {
            Some(listener) => {
                print::failure(
                    &format!("{problem}, and is {}", listener.name()),
                    Some(USE_API_PORT),
                );
            }
            None => {
                let remedy = "if this is the node's `api.listen`, omit --ca-file and POSTHORN_CA_FILE, or configure `api.tls` on the node";
                print::failure(&problem, Some(remedy));
            }
        }
        Exit::Unavailable
    }
}

impl ApiAccess {
    /// Wraps a message in a request with the caller's credentials.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }
}

/// Whether the connection has failed because nothing listens at the address.
fn is_refused(error: &tonic::transport::Error) -> bool {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    let mut io_errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    io_errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns the root cause if a call has failed because its connection ended before the response.
/// The message of such a status says only "transport error", or that the call was cancelled.
fn cause_of_lost_connection(status: &Status) -> Option<&(dyn Error + 'static)> {
    let error = status.source()?;
    if !error.is::<tonic::transport::Error>()
        || !matches!(status.code(), Code::Unknown | Code::Cancelled)
    {
        return None;
    }
    let root_cause = std::iter::successors(Some(error), |&cause| cause.source()).last()?;
    if root_cause.is::<TimeoutExpired>() { None } else { Some(root_cause) }
}

/// Reads the token from the file or the environment, and returns its `authorization` header.
/// Returns `None` if there is no token.
fn authorization(token_file: Option<&Path>) -> Result<Option<AsciiMetadataValue>, String> {
    let (source, token) = match token_file {
        Some(file) => {
            let token = text_file::read(file, PEM_BYTES_MAX);
            let token = token.map_err(|error| format!("{}: {error}", file.display()))?;
            // This is not an error, because a node that allows anonymous calls needs no token.
            if token.trim().is_empty() {
                print::warning(&format!("{} is empty: write the token to it", file.display()));
            }
            (file.display().to_string(), token)
        }
        None => match std::env::var(TOKEN_VARIABLE) {
            Ok(token) => (TOKEN_VARIABLE.to_owned(), token),
            Err(_) => return Ok(None),
        },
    };

    let mut value: AsciiMetadataValue = format!("Bearer {}", token.trim())
        .parse()
        .map_err(|_| format!("{source}: the token must be one line of ASCII"))?;
    value.set_sensitive(true);
    Ok(Some(value))
}
