//! Opens a gRPC stream to another cell (cluster), on a connection of its own, and checks that it
//! has reached that cell.
//!
//! Both sides begin the stream with a *hello*, which names their cell and the versions that they
//! support.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _, stream};
use hyper::Uri;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper_util::rt::TokioIo;
use posthorn_base::batch::BatchExecutor;
use posthorn_config::node::cell::CellUrl;
use posthorn_consensus::Consensus;
use posthorn_proto::cluster::v1::cell_service_client::CellServiceClient;
use posthorn_proto::cluster::v1::{CellAnswers, CellCalls, CellHello};
use posthorn_tls::BackendTls;
use posthorn_types::ids::CellId;
use posthorn_types::message::outcome::CellFault;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::codegen::Service;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status, Streaming};

use crate::cells::wire::{self, LINK_PROTOCOL, MESSAGE_BYTES_MAX, WINDOW_BYTES};

/// Maximum time from the lookup of the name to the other side's first message. That takes three
/// round trips.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval of HTTP/2 pings. They are needed for a connection that this node has abandoned, but
/// that stays open because it cannot write its last bytes. An unanswered ping ends it.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Everything that is needed to open a stream to one cell.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) cell: CellId,
    pub(super) url: CellUrl,
    pub(super) authorization: Option<HeaderValue>,
    pub(super) tls: Arc<BackendTls>,
    pub(super) introduction: Arc<Introduction>,
}

/// The source of this node's hello.
pub(super) struct Introduction {
    pub(super) consensus: Consensus,
    pub(super) cell: CellId,
    pub(super) software: String,
    pub(super) definitions_digest: String,
}

/// A stream that is open: the other cell's hello, and its further messages.
pub(super) struct OpenedStream {
    pub(super) hello: CellHello,
    pub(super) responses: Streaming<CellAnswers>,
}

/// Why a stream has ended, or was not opened.
pub(super) struct LinkFailure {
    pub(super) fault: CellFault,
    /// The description for operators.
    pub(super) error: String,
}

/// Opens the socket for tonic's channel.
struct CellConnector {
    dialer: Dialer,
    /// Selects the address that is tried first: see `Dialer::open`.
    turn: usize,
}

/// A connection to another cell, with or without TLS.
type Socket = TokioIo<Either<TcpStream, TlsStream<TcpStream>>>;

impl Introduction {
    pub(super) fn hello(&self) -> CellHello {
        CellHello {
            cell: self.cell.number(),
            version_min: wire::VERSION_MIN,
            version_max: wire::VERSION_MAX,
            cluster_id: self.consensus.cluster_id().map(Vec::from).unwrap_or_default().into(),
            node: self.consensus.node().0,
            software: self.software.clone(),
            definitions_digest: self.definitions_digest.clone(),
        }
    }
}

impl Dialer {
    /// Opens a stream, and checks the other side's hello. `calls` must yield nothing before this
    /// has succeeded.
    ///
    /// The cell's name may have several addresses. `turn`, modulo their number, selects the address
    /// that is tried first. So a caller that counts `turn` up begins each attempt with the next
    /// address.
    pub(super) async fn open(
        &self,
        turn: usize,
        calls: impl Stream<Item = CellCalls> + Send + 'static,
    ) -> Result<OpenedStream, LinkFailure> {
        let opened = tokio::time::timeout(DIAL_TIMEOUT, self.introduce(turn, calls)).await;
        let opened = opened.map_err(|_| LinkFailure::no_link("no answer within 3 s"))??;

        let CellHello { cell, version_min, version_max, .. } = opened.hello;
        if cell != self.cell.number() {
            let error = format!("the address leads to cell {cell}, not to cell {}", self.cell);
            return Err(LinkFailure { fault: CellFault::WrongAddress, error });
        }
        if !wire::has_common_version(&opened.hello) {
            let error = format!(
                "it supports the versions {version_min} to {version_max} for cells, and this node {} to {}: upgrade the older cell",
                wire::VERSION_MIN,
                wire::VERSION_MAX
            );
            return Err(LinkFailure { fault: CellFault::Incompatible, error });
        }
        Ok(opened)
    }

    /// Connects, sends this node's hello, and waits for that of the other cell.
    async fn introduce(
        &self,
        turn: usize,
        calls: impl Stream<Item = CellCalls> + Send + 'static,
    ) -> Result<OpenedStream, LinkFailure> {
        // The connector does the TLS, so the channel is given a dummy `http` address, which keeps
        // it from adding TLS itself.
        let endpoint = Endpoint::from_static("http://cell")
            .origin(self.url.uri().clone())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_while_idle(true)
            .executor(BatchExecutor);
        let channel =
            endpoint.connect_with_connector(CellConnector { dialer: self.clone(), turn }).await;
        let channel = channel.map_err(|error| LinkFailure::no_link(&root_cause(&error)))?;

        let hello = CellCalls { hello: Some(self.introduction.hello()), ..CellCalls::default() };
        let mut request = Request::new(stream::iter([hello]).chain(calls));
        let headers = request.metadata_mut().as_mut();
        headers.extend(self.authorization.clone().map(|token| (AUTHORIZATION, token)));

        let mut client =
            CellServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut responses = client.forward(request).await?.into_inner();
        let first = responses.message().await?;
        let Some(hello) = first.and_then(|first| first.hello) else {
            return Err(LinkFailure::no_link("the stream began without a hello"));
        };
        Ok(OpenedStream { hello, responses })
    }

    /// Opens a TCP connection, with TLS if the cell's URL asks for it.
    async fn connect(self, turn: usize) -> io::Result<Socket> {
        let mut addresses =
            Vec::from_iter(tokio::net::lookup_host((self.url.host(), self.url.port())).await?);
        addresses.sort_unstable();
        let first = turn % addresses.len().max(1);
        addresses.rotate_left(first);

        let socket = TcpStream::connect(&*addresses).await?;
        socket.set_nodelay(true)?;
        if !self.url.is_secure() {
            return Ok(TokioIo::new(Either::Left(socket)));
        }

        let mut tls = self.tls.post_quantum_client_config();
        tls.alpn_protocols = vec![LINK_PROTOCOL.into(), "h2".into()];
        let name = self.url.host().to_owned().try_into().map_err(io::Error::other)?;
        let socket = TlsConnector::from(Arc::new(tls)).connect(name, socket).await?;
        Ok(TokioIo::new(Either::Right(socket)))
    }
}

impl Service<Uri> for CellConnector {
    type Response = Socket;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Socket>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.dialer.clone().connect(self.turn))
    }
}

impl LinkFailure {
    pub(super) fn no_link(error: &str) -> LinkFailure {
        LinkFailure { fault: CellFault::NoLink, error: error.to_owned() }
    }
}

impl From<Status> for LinkFailure {
    fn from(status: Status) -> LinkFailure {
        let fault = match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => CellFault::Credentials,
            Code::Unimplemented | Code::FailedPrecondition => CellFault::WrongAddress,
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::InvalidArgument
            | Code::DeadlineExceeded
            | Code::NotFound
            | Code::AlreadyExists
            | Code::ResourceExhausted
            | Code::Aborted
            | Code::OutOfRange
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => CellFault::NoLink,
        };
        let error = match status.source() {
            Some(source) => format!("the connection failed: {}", root_cause(source)),
            None => format!("{fault}: {:.200} ({:?})", status.message(), status.code()),
        };
        LinkFailure { fault, error }
    }
}

/// Returns the text of the innermost source of an error.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
