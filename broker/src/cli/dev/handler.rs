//! `posthorn dev --handler`: serves Lambda's Invoke API for the functions of one file.
//!
//! The endpoint is on loopback and has a random path, so that web pages cannot call it.

mod process;
mod program;

use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use self::process::{Outcome, Process};
pub(super) use self::program::Program;
use crate::cli::init;

/// Lambda's own limit.
const EVENT_BYTES_MAX: usize = 6 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Handler {
    listener: TcpListener,
    secret: String,
    program: Program,
    /// A replaced process ends with its last call.
    process: Mutex<Arc<Process>>,
}

impl Handler {
    /// Also returns the nodes' `lambda_endpoint`.
    pub(super) async fn start(program: Program) -> io::Result<(Handler, Uri)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let secret = init::random()?;
        let endpoint = format!("http://{}/{secret}", listener.local_addr()?);
        let endpoint = endpoint.parse().map_err(io::Error::other)?;
        let process = Mutex::new(Arc::new(Process::start(&program)?));
        Ok((Handler { listener, secret, program, process }, endpoint))
    }

    /// Never returns. Dropping the future kills the processes.
    pub(super) async fn serve(self) {
        let service = service_fn(|request| self.answer(request));
        let http = http1::Builder::new();
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((socket, _)) => connections.push(http.serve_connection(TokioIo::new(socket), service)),
                    Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                },
                // The node reports a broken connection.
                Some(_) = connections.next() => (),
            }
        }
    }

    async fn answer(&self, request: Request<Incoming>) -> hyper::http::Result<Response<String>> {
        let (head, body) = request.into_parts();
        let response = Response::builder();
        let path = head.uri.path().strip_prefix(&format!("/{}/2015-03-31/functions/", self.secret));
        let Some(function) = path.and_then(|path| path.strip_suffix("/invocations")) else {
            return response.status(StatusCode::FORBIDDEN).body(String::new());
        };
        let is_awaited = head.headers.get("x-amz-invocation-type").is_none_or(|it| it != "Event");
        match self.invoke(function, body, is_awaited).await {
            Ok(None) => response.status(StatusCode::ACCEPTED).body(String::new()),
            Ok(Some(Outcome::Returned(body))) => response.body(body),
            Ok(Some(Outcome::Failed(body))) => {
                response.header("x-amz-function-error", "Unhandled").body(body)
            }
            Ok(Some(Outcome::Unknown(text))) => response.status(StatusCode::NOT_FOUND).body(text),
            Err(error) => response.status(StatusCode::BAD_REQUEST).body(error.to_string()),
        }
    }

    async fn invoke(
        &self,
        function: &str,
        body: Incoming,
        is_awaited: bool,
    ) -> Result<Option<Outcome>, Box<dyn Error + Send + Sync>> {
        let event = Limited::new(body, EVENT_BYTES_MAX).collect().await?.to_bytes();
        let process = self.current_process()?;
        let outcome = process.call(function, String::from_utf8(event.into())?).await;
        Ok(if is_awaited { Some(process.wait_for(outcome).await) } else { None })
    }

    /// Starts a new process after a crash, or if the code has changed.
    fn current_process(&self) -> io::Result<Arc<Process>> {
        let mut process = self.process.lock();
        if !process.is_running(&self.program) {
            *process = Arc::new(Process::start(&self.program)?);
        }
        Ok(process.clone())
    }
}
