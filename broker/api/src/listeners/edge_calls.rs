//! Serves the `@connections` API at the *edge*, the listener for clients, where API Gateway has it.
//!
//! The edge reads each request's headers, and passes API calls here with their socket. hyper serves
//! only one request, and then the edge gets the socket back. That is needed because a proxy that
//! keeps connections open may next send a WebSocket handshake over the same one.
//!
//! Invariant: the edge gets the socket back only if the request was read to its end. Otherwise it
//! could mistake the rest of the body for a request. A caller counts as authenticated only once the
//! body has been read (see `ManagementApi::respond`), so only such a caller's socket is reused.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use posthorn_authorization::callers::Callers;
use posthorn_config::node::{ApiCallers, ApiSettings, EdgeSettings};
use posthorn_engine::entry_points::Engine;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::task::TaskTracker;
use tonic::codegen::Service as _;
use tracing::{debug, warn};

use crate::checks::callers::hosts::{self, HostCheck};
use crate::checks::callers::remote::Remote;
use crate::checks::callers::slot::PreAuthPermit;
use crate::listeners::peer::without_needless_length;
use crate::listeners::wire::Socket;
use crate::services::hubs::{self, HubApi};
use crate::services::management::{self, ManagementApi};

/// Minimum buffer size that hyper accepts.
const BUFFER_BYTES_MIN: usize = 8192;

/// Handles API calls for the edge.
pub struct EdgeCalls {
    router: Router,
    /// hyper's settings for serving a request.
    http_settings: Builder,
    engine: Arc<Engine>,
    /// Counts calls in progress.
    tasks: TaskTracker,
}

/// The stream that hyper sees. It reports the end of input once one request has its response.
struct SingleRequestStream<'a> {
    /// Bytes that the edge has already read from the socket. hyper gets these first.
    already_read: &'a [u8],
    stream: &'a mut dyn Socket,
    /// Whether the response is ready, and the connection may stay open after it.
    has_responded: &'a AtomicBool,
    /// Whether the end of input was reported. hyper has then tried to read another request, which
    /// shows that neither side wants to close the connection.
    has_reported_end: bool,
}

impl EdgeCalls {
    /// Returns `None` if the edge does not accept API calls. `tasks` are those that the node waits
    /// for at shutdown.
    pub fn new(
        edge: &EdgeSettings,
        api: &ApiSettings,
        engine: Arc<Engine>,
        callers: Arc<Callers>,
        tasks: TaskTracker,
    ) -> Option<EdgeCalls> {
        let allowed_callers = edge.connections_api;
        let listen = edge.listen.ip();
        let management = ManagementApi::new(api, engine.clone(), callers.clone(), allowed_callers);
        let router =
            Router::new().fallback(any(management::handle).with_state(Arc::new(management)));
        let router = router.merge(hubs::router(HubApi::new(api, engine.clone(), callers.clone())));
        let router = match allowed_callers {
            ApiCallers::Nobody => return None,
            ApiCallers::Principals => router,
            ApiCallers::Anyone => {
                if !listen.is_loopback() {
                    warn!(
                        "the @connections API is open to everyone who can reach edge.listen: edge.connections_api is set to anyone"
                    );
                }
                let hosts = HostCheck { callers, engine: engine.clone(), listener_ip: listen };
                router.layer(from_fn_with_state(hosts, hosts::check))
            }
        };

        let mut connection = Builder::new();
        let buffer_bytes_max = BUFFER_BYTES_MIN.max(edge.header_bytes_max as usize);
        // `SingleRequestStream` reports an end of input, but the client still waits for the
        // response.
        connection.half_close(true).max_buf_size(buffer_bytes_max);
        Some(EdgeCalls { router, http_settings: connection, engine, tasks })
    }

    /// Serves one request, whose first bytes are in `read`. Returns whether the stream can be used
    /// for another request.
    ///
    /// `resources` are what the edge holds for an unauthenticated caller, such as its handshake
    /// permit. They are dropped as soon as the caller has authenticated, and at the latest when the
    /// request ends.
    pub async fn answer(
        &self,
        stream: &mut dyn Socket,
        read: &[u8],
        remote: Remote,
        resources: impl Send + 'static,
    ) -> bool {
        let _in_progress = self.tasks.token();
        // hyper's service may be called more than once, but only the first request gets the
        // resources.
        let resources = Mutex::new(Some(resources));
        let has_responded = AtomicBool::new(false);
        let service = service_fn(|mut request: hyper::Request<Incoming>| {
            // hyper may find a second, pipelined request in its buffer. The stream must not report
            // its end yet, because that request's body may still have to be read.
            has_responded.store(false, Ordering::Relaxed);
            let permit = Arc::new(PreAuthPermit::new(resources.lock().take()));
            request.extensions_mut().insert(remote);
            request.extensions_mut().insert(permit.clone());
            let has_responded = &has_responded;
            Box::pin(async move {
                let mut response = self.respond(request).await;
                // Only authentication shows that the body was read. And while the node drains,
                // callers must connect to another node.
                let is_authenticated = permit.is_released();
                let may_stay_open = is_authenticated && !self.engine.draining().has_begun();
                if may_stay_open {
                    has_responded.store(true, Ordering::Relaxed);
                } else {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(header::CONNECTION, close);
                }
                Ok::<_, Infallible>(response)
            })
        });

        let io = TokioIo::new(SingleRequestStream {
            already_read: read,
            stream,
            has_responded: &has_responded,
            has_reported_end: false,
        });
        match self.http_settings.serve_connection(io, service).without_shutdown().await {
            // The stream is reusable if hyper wanted another request, and holds none of its bytes.
            Ok(parts) => parts.io.inner().has_reported_end && parts.read_buf.is_empty(),
            Err(error) => {
                debug!(%error, "an API call at the edge failed");
                false
            }
        }
    }

    async fn respond(&self, request: hyper::Request<Incoming>) -> Response {
        // A socket that was kept alive can bring a call that the node would not wait for.
        if self.engine.draining().leaving().now_or_never().is_some() {
            return (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")]).into_response();
        }
        let request: Request = request.map(axum::body::Body::new);
        let Ok(response) = self.router.clone().call(request).await;
        without_needless_length(response)
    }
}

impl AsyncRead for SingleRequestStream<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.already_read.is_empty() {
            return Pin::new(&mut self.already_read).poll_read(context, buffer);
        }
        if self.has_responded.load(Ordering::Relaxed) {
            // Reading no bytes reports the end of input.
            self.has_reported_end = true;
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut *self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for SingleRequestStream<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(context)
    }
}
