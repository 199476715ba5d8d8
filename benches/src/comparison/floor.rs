//! Bare servers of hyper and tonic that read a call and do nothing. They show what a call costs without a broker.
//!
//! They run in a process of their own, so that their processor time can be measured.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use axum::Router;
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use posthorn_chaos::cluster::unique_loopback_ip;
use posthorn_proto::v1::{PostToConnectionRequest, PostToConnectionResponse};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tonic::transport::{Identity, Server, ServerTlsConfig};

use super::credentials::Credentials;
use super::echo_server::{self, Buffers};
use super::process::Process;
use super::{grpc, posthorn};

const HTTP_PORT: u16 = 9330;
const GRPC_PORT: u16 = 9331;

/// The servers' process, as the load generator sees it.
pub struct Floor {
    pub http: SocketAddr,
    pub grpc: SocketAddr,
    pub process: Process,
}

/// The options of the servers' process.
#[derive(Args)]
pub struct FloorOptions {
    #[arg(long, hide = true, default_value = "127.0.0.1")]
    floor_ip: IpAddr,
    /// The files of the certificate and of its key.
    #[arg(long, hide = true, num_args = 2)]
    floor_tls: Vec<PathBuf>,
    /// Runs the WebSocket server of `socket-memory` instead, with these buffers.
    #[arg(long, hide = true, value_enum)]
    floor_echo: Option<Buffers>,
}

impl Floor {
    pub async fn start(credentials: Option<&Credentials>) -> io::Result<Floor> {
        let ip = unique_loopback_ip();
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["floor", "--floor-ip", &ip.to_string()]);
        if let Some(Credentials { certificate_file, key_file, .. }) = credentials {
            command.arg("--floor-tls").args([certificate_file, key_file]);
        }
        let (http, grpc) = (SocketAddr::new(ip, HTTP_PORT), SocketAddr::new(ip, GRPC_PORT));
        Ok(Floor { http, grpc, process: Process::start(&mut command, http).await? })
    }
}

/// Runs the servers until the process is killed.
pub async fn serve(options: &FloorOptions) -> io::Result<()> {
    if let Some(buffers) = options.floor_echo {
        return echo_server::serve(options.floor_ip, buffers).await;
    }
    let (mut server, mut acceptor) = (Server::builder(), None);
    if let [certificate, key] = &options.floor_tls[..] {
        let identity = Identity::from_pem(std::fs::read(certificate)?, std::fs::read(key)?);
        let tls = ServerTlsConfig::new().identity(identity);
        server = server.tls_config(tls).map_err(io::Error::other)?;
        acceptor = Some(tls_acceptor(certificate, key)?);
    }
    let post = grpc::constant::<PostToConnectionRequest, _>(PostToConnectionResponse {});
    let methods = Router::new().route(posthorn::POST.path, post);
    // The load generator waits only for the second listener.
    let grpc = TcpListener::bind((options.floor_ip, GRPC_PORT)).await?;
    let http = TcpListener::bind((options.floor_ip, HTTP_PORT)).await?;
    tokio::try_join!(grpc::serve(server, grpc, methods), serve_http(http, acceptor)).map(drop)
}

fn tls_acceptor(certificate: &Path, key: &Path) -> io::Result<TlsAcceptor> {
    let certificate = CertificateDer::from_pem_file(certificate).map_err(io::Error::other)?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(io::Error::other)?;
    let config = ServerConfig::builder_with_provider(posthorn_tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key);
    Ok(Arc::new(config.map_err(io::Error::other)?).into())
}

async fn serve_http(listener: TcpListener, acceptor: Option<TlsAcceptor>) -> io::Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        match acceptor.clone() {
            Some(tls) => tokio::spawn(async move { answer(tls.accept(socket).await?).await }),
            None => tokio::spawn(answer(socket)),
        };
    }
}

async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    let service = service_fn(|request: Request<Incoming>| async {
        request.into_body().collect().await.map(|_| Response::new(Empty::<Bytes>::new()))
    });
    let served = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    served.await.map_err(io::Error::other)
}
