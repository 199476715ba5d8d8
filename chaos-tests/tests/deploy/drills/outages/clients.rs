//! Clients that keep using a stage, through a load balancer that skips nodes that are not ready.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use tokio::time::{interval, sleep};
use tokio_tungstenite::connect_async;
use tungstenite::Message;
use tungstenite::client::IntoClientRequest as _;

use super::installation::is_ready;

const RECONNECT_DELAY: Duration = Duration::from_secs(2);

pub struct Visitor {
    pub edges: Vec<SocketAddr>,
    pub admins: Vec<SocketAddr>,
    pub path: String,
    pub token: String,
    /// Makes the `User-Agent` differ, because all clients have the same IP address.
    pub number: usize,
}

/// The messages that a client sends over one connection.
struct Visit {
    text: &'static str,
    count: usize,
    pause: Duration,
}

impl Visitor {
    /// Sends a message every three seconds, and reconnects after half a minute.
    pub async fn chat(self) {
        let text = r#"{"action":"sendmessage"}"#;
        self.repeat(Visit { text, count: 10, pause: Duration::from_secs(3) }).await;
    }

    /// Sends 125 messages a second that match no route, and reconnects only if it is closed.
    pub async fn flood(self) {
        let pause = Duration::from_millis(8);
        self.repeat(Visit { text: "nonsense", count: usize::MAX, pause }).await;
    }

    async fn repeat(&self, visit: Visit) {
        for (edge, admin) in self.edges.iter().zip(&self.admins).cycle().skip(self.number) {
            if is_ready(*admin).await {
                self.visit(*edge, &visit).await;
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn visit(&self, edge: SocketAddr, visit: &Visit) {
        let mut request = format!("ws://{edge}{}", self.path).into_client_request().unwrap();
        let headers = request.headers_mut();
        headers.insert("authorization", format!("Bearer {}", self.token).parse().unwrap());
        headers.insert("user-agent", format!("visitor/{}", self.number).parse().unwrap());
        let Ok((socket, _)) = connect_async(request).await else { return };
        let (mut sink, stream) = socket.split();
        let sending = async {
            let mut ticks = interval(visit.pause);
            for _ in 0..visit.count {
                sink.send(Message::text(visit.text)).await?;
                ticks.tick().await;
            }
            sink.close().await
        };
        tokio::select! {
            _ = sending => (),
            _ = stream.count() => (),
        }
    }
}
