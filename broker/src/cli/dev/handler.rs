//! `posthorn dev --handler` and `--function`: runs the user's Lambda functions on this machine.
//!
//! The nodes call functions through Lambda's Invoke API. This module serves that API, and passes
//! each call to a pool of local processes. The endpoint is on loopback and has a random path, so
//! that web pages cannot call it.

mod arguments;
mod code;
mod environment;
mod java;
mod outcome;
mod pool;
mod process;
mod program;
mod runtime_api;
mod source;

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use posthorn_import::java_client_command;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

pub(in crate::cli) use self::arguments::HandlerArguments;
use self::code::FunctionCode;
use self::outcome::FunctionOutcome;
use self::pool::{FunctionCall, ProcessPool};
use self::program::FunctionProgram;
use self::source::SourceCache;
use super::aws_proxy::AwsProxy;
use crate::cli::print;
use crate::cli::setup::init;

/// Lambda's own limit for an event, and for a result.
const PAYLOAD_BYTES_MAX: usize = 6 << 20;
/// The pause after a failure to accept a connection.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The server that nodes call in place of AWS Lambda.
pub(super) struct InvokeServer {
    listener: TcpListener,
    /// The random first segment of the endpoint's path.
    secret: String,
    /// The functions of `--function`, by name.
    functions: BTreeMap<String, ProcessPool>,
    /// The function of `--handler`, which gets the calls of all other names.
    fallback: Option<ProcessPool>,
}

/// The cluster that the functions belong to.
pub(super) struct ClusterContext<'a> {
    /// The cluster's folder, as an absolute path. It must already have `ca.pem`.
    pub folder: &'a Path,
    /// The address of the nodes.
    pub ip: IpAddr,
    /// The account in the functions' ARNs.
    pub account_id: String,
    /// The proxy that redirects the functions' calls of AWS to an emulator. `None` without an
    /// emulator.
    pub aws_proxy: Option<&'a AwsProxy>,
    /// Environment variables for the functions. They override inherited variables and defaults, but
    /// not `--env`.
    pub variables: Vec<(String, String)>,
}

/// Why the local functions cannot be started.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandlerError {
    #[error("--env, --function-env and --layer have no function: add --function or --handler")]
    NoFunction,
    #[error("--function names `{0}` twice: remove one of them")]
    Duplicate(String),
    #[error("--function-env names `{0}`, but no --function does: correct the name, or use --env")]
    UnknownName(String),
    #[error("--layer names `{0}`, but no --function does: correct the name")]
    UnknownLayerUser(String),
    #[error("{}: FOLDER must be a folder, a .zip file or a .jar file", .0.display())]
    NotASource(PathBuf),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("{}: --handler must be a .js, .cjs, .mjs or .py file. For others, use --function", .0.display())]
    Language(PathBuf),
    #[error(
        "--function {name}: {} has no {tried}: check FOLDER and HANDLER, or build the code",
        folder.display()
    )]
    NoCode { name: String, folder: PathBuf, tried: String },
    #[error("both {} and {} match the handler: rename one of them", .0.display(), .1.display())]
    Ambiguous(PathBuf, PathBuf),
    #[error("{} is TypeScript: compile it, and name the JavaScript output instead", .0.display())]
    TypeScript(PathBuf),
    #[error(
        "{} cannot use Lambda's Runtime API, because its aws-lambda-go is older than 1.18: run \
         `go get github.com/aws/aws-lambda-go@latest`, and build it again",
        .0.display()
    )]
    OldGo(PathBuf),
    #[error(
        "Lambda includes AWS's runtime client for Java, but here you must install it: run `{}`, \
         or name its JAR files in CLASSPATH ({} is missing)",
        java_client_command(),
        .0.display()
    )]
    NoJavaClient(PathBuf),
    #[error("AWS_LAMBDA_FUNCTION_TIMEOUT is `{0}`: it must be a number of seconds from 1 to 900")]
    Timeout(String),
    #[error("cannot run functions: {0}")]
    Start(#[from] io::Error),
}

impl InvokeServer {
    /// Prepares and starts all functions, and opens the listener. Also returns the URL for the
    /// nodes' `lambda_endpoint`.
    pub(super) async fn start(
        arguments: &HandlerArguments,
        context: ClusterContext<'_>,
    ) -> Result<(InvokeServer, Uri), HandlerError> {
        if arguments.handler.is_none() && arguments.function.is_empty() {
            return Err(HandlerError::NoFunction);
        }

        let mut sources = SourceCache::new(context.folder);
        let mut file_program = None;
        if let Some(file) = &arguments.handler {
            let code = FunctionCode::from_file(file, &mut sources).await?;
            file_program =
                Some(FunctionProgram::prepare(code, arguments, &context, &mut sources).await?);
        }
        let mut programs = BTreeMap::new();
        for function in &arguments.function {
            let layers = arguments.layers_of(&function.name);
            let code = FunctionCode::from_function(function, &layers, &mut sources).await?;
            let program = FunctionProgram::prepare(code, arguments, &context, &mut sources).await?;
            if programs.insert(function.name.clone(), program).is_some() {
                return Err(HandlerError::Duplicate(function.name.clone()));
            }
        }

        let mut names = arguments.function_env.iter().map(|(name, _)| name);
        if let Some(name) = names.find(|name| !programs.contains_key(*name)) {
            return Err(HandlerError::UnknownName(name.clone()));
        }
        let mut names = arguments.layer.iter().map(|(name, _)| name);
        if let Some(name) = names.find(|name| !programs.contains_key(*name)) {
            return Err(HandlerError::UnknownLayerUser(name.clone()));
        }

        // Programs share files, so none starts before all are prepared.
        let mut file = None;
        if let Some(program) = file_program {
            file = Some(ProcessPool::start(program).await?);
        }
        let mut functions = BTreeMap::new();
        for (name, program) in programs {
            functions.insert(name, ProcessPool::start(program).await?);
        }

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let secret = init::random()?;
        let endpoint = format!("http://{}/{secret}", listener.local_addr()?);
        let endpoint = endpoint.parse().map_err(io::Error::other)?;
        Ok((InvokeServer { listener, secret, functions, fallback: file }, endpoint))
    }

    /// Serves calls. Never returns. Dropping the future kills the processes.
    pub(super) async fn serve(self) {
        // Calls run in this loop, and not in their connection. So as at Lambda, a call continues
        // after its caller has left.
        let (calls, mut queue) = mpsc::channel(1);
        let mut running = FuturesUnordered::new();
        let service = service_fn(|request| self.respond(request, &calls));
        let http = http1::Builder::new();
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((socket, _)) => connections.push(http.serve_connection(TokioIo::new(socket), service)),
                    Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                },
                Some(call) = queue.recv() => running.push(FunctionCall::run(call)),
                Some(()) = running.next() => (),
                // Ignore errors here: the node that made the call reports a broken connection.
                Some(_) = connections.next() => (),
            }
        }
    }

    /// Handles one request of the Invoke API. Sends the call to `calls`, and waits for its outcome
    /// unless the caller has asked for an asynchronous invocation.
    async fn respond<'a>(
        &'a self,
        request: Request<Incoming>,
        calls: &mpsc::Sender<FunctionCall<'a>>,
    ) -> Result<Response<String>, Box<dyn Error + Send + Sync>> {
        let (head, body) = request.into_parts();
        let path = head.uri.path().strip_prefix(&format!("/{}/2015-03-31/functions/", self.secret));
        let Some(function) = path.and_then(|path| path.strip_suffix("/invocations")) else {
            return Ok(response(StatusCode::FORBIDDEN, String::new()));
        };
        let event = match Limited::new(body, PAYLOAD_BYTES_MAX).collect().await {
            Ok(event) => String::from_utf8_lossy(&event.to_bytes()).into_owned(),
            Err(error) => return Ok(response(StatusCode::BAD_REQUEST, error.to_string())),
        };

        // The function may be given as an ARN, whose colons are percent-encoded in the path.
        let function = function.replace("%3A", ":");
        let name = arguments::bare_name(&function);
        let Some(pool) = self.functions.get(name).or(self.fallback.as_ref()) else {
            let names = self.functions.keys().cloned().collect::<Vec<_>>().join(", ");
            return Ok(response_for(
                name,
                FunctionOutcome::Unknown(format!("--function names: {names}")),
            ));
        };

        let Some(mut call) = pool.accept(name, event) else {
            return Ok(response_for(name, FunctionOutcome::Throttled));
        };
        let is_asynchronous =
            head.headers.get("x-amz-invocation-type").is_some_and(|kind| kind == "Event");
        let outcome = if is_asynchronous { None } else { Some(call.subscribe()) };
        // The loop in `serve` runs the call.
        calls.reserve().await?.send(call);
        Ok(match outcome {
            Some(outcome) => response_for(name, outcome.await?),
            None => response(StatusCode::ACCEPTED, String::new()),
        })
    }
}

/// Converts the outcome of a call of the function `name` to Lambda's response.
fn response_for(name: &str, outcome: FunctionOutcome) -> Response<String> {
    match outcome {
        FunctionOutcome::Returned(body) => {
            warn_of_error_status(name, &body);
            Response::new(body)
        }
        FunctionOutcome::Failed(body)
        | FunctionOutcome::Crashed(body)
        | FunctionOutcome::NotRun(body) => {
            let mut response = Response::new(body);
            let unhandled = hyper::header::HeaderValue::from_static("Unhandled");
            response.headers_mut().insert("x-amz-function-error", unhandled);
            response
        }
        // The remedy comes first, because nodes log only the beginning.
        FunctionOutcome::Unknown(existing) => {
            let remedy = format!("start `posthorn dev` with --function {name}=FOLDER:HANDLER");
            response(StatusCode::NOT_FOUND, format!("no such function: {remedy}. {existing}"))
        }
        FunctionOutcome::Throttled => {
            let text = "all processes of the function are busy: send fewer messages at once";
            response(StatusCode::TOO_MANY_REQUESTS, text.to_owned())
        }
    }
}

/// Prints the body of a result with a status of 500 or more. Many functions catch an exception and
/// return its text only there, and nodes do not log it.
fn warn_of_error_status(name: &str, result: &str) {
    let result: serde_json::Value = serde_json::from_str(result).unwrap_or_default();
    if let Some(status @ 500..) = result["statusCode"].as_u64() {
        let body = result["body"].to_string();
        print::warning(&format!("{name} returned statusCode {status}, with the body {body:.300}"));
    }
}

fn response(status: StatusCode, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

impl HandlerError {
    /// Returns a function that adds `path` to an I/O error.
    fn at(path: &Path) -> impl FnOnce(io::Error) -> HandlerError {
        move |error| HandlerError::File { path: path.to_owned(), error }
    }
}
