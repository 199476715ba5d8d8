//! A backend that counts `$disconnect` calls. It keeps its connections open, so that it is not the bottleneck.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use bytes::Bytes;
use posthorn_chaos::cluster::ECHO_API;
use posthorn_chaos::issuer::Issuer;
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;

use crate::users::{self, Users};

/// All nodes connect at once when one of them is evicted.
const BACKLOG: u32 = 4096;
/// The connections of all nodes must fit into the open files of this process.
const LIMITS: &str = "concurrency_max: 32, queue_max: 1024, queue_timeout_in_millis: 25000";

/// Dropping it ends the server.
pub struct Backend {
    address: SocketAddr,
    issuer: Issuer,
    calls: Arc<AtomicU64>,
    server: JoinHandle<io::Result<()>>,
}

impl Backend {
    pub async fn start() -> io::Result<Backend> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let (address, calls) = (socket.local_addr()?, Arc::<AtomicU64>::default());
        let counter = calls.clone();
        let router = Router::new().fallback(async move |_event: Bytes| {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        let server = tokio::spawn(axum::serve(socket.listen(BACKLOG)?, router).into_future());
        Ok(Backend { address, issuer: Users::new().start_issuer().await, calls, server })
    }

    /// The definitions of the usual API, and of that of [`users`], which calls this backend.
    pub fn api(&self) -> String {
        let uri = format!("integration_uri: 'http://{}'", self.address);
        let integration = format!("{{ integration_type: HTTP_EVENT, {uri}, {LIMITS} }}");
        ECHO_API.to_owned() + &users::api(&self.issuer, &integration)
    }

    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.server.abort();
    }
}
