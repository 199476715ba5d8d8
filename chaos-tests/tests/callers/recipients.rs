//! Plain clients that record the posts that they get.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::{authorized, eventually, post, within};
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::Channel;
use tungstenite::Message;
use tungstenite::protocol::WebSocketConfig;

use crate::site::SECOND_TOKEN;

const AT_ONCE: usize = 64;
const LAST_MESSAGE: &str = "end";

pub struct Recipients {
    pub ids: Vec<String>,
    readers: Vec<JoinHandle<Inbox>>,
    first_post: CancellationToken,
}

pub struct Inbox {
    pub node: usize,
    pub posts: Vec<Received>,
    /// Whether the connection lasted until the last message.
    pub is_open: bool,
}

pub struct Received {
    pub round: usize,
    pub bytes: usize,
}

impl Recipients {
    /// Connects one client for each item of `nodes`.
    pub async fn connect(cluster: &Cluster, nodes: impl Iterator<Item = usize>) -> Recipients {
        let first_post = CancellationToken::new();
        let clients = stream::iter(nodes).map(async |node| {
            let mut client = connect(cluster, node).await;
            (client.id().await, tokio::spawn(read(client, node, first_post.clone())))
        });
        let (ids, readers) = clients.buffered(AT_ONCE).unzip().await;
        Recipients { ids, readers, first_post }
    }

    pub async fn await_first_post(&self) {
        let posted = tokio::time::timeout(Duration::from_secs(120), self.first_post.cancelled());
        posted.await.expect("a client gets a post");
    }

    /// Posts a last message to each client, and returns all that came before it.
    pub async fn finish(self, node: &ConnectionServiceClient<Channel>) -> Vec<Inbox> {
        let inboxes = stream::iter(self.ids.iter().zip(self.readers)).map(async |(id, reader)| {
            let request = authorized(SECOND_TOKEN, post(id, LAST_MESSAGE));
            if let Err(status) = node.clone().post_to_connection(request).await {
                assert_eq!(status.code(), Code::NotFound, "{status}");
            }
            within("the last message", reader).await.unwrap()
        });
        inboxes.buffered(AT_ONCE).collect().await
    }
}

/// A busy node may reject a handshake, so this tries again.
pub async fn connect(cluster: &Cluster, node: usize) -> Client {
    // With the default buffer, 10,000 clients would take more than a gigabyte.
    let config = Some(WebSocketConfig::default().read_buffer_size(4096));
    let attempt = || async {
        tokio_tungstenite::connect_async_with_config(cluster.url(node), config, true).await.ok()
    };
    Client::from(eventually("a handshake", attempt).await.0)
}

async fn read(client: Client, node: usize, first_post: CancellationToken) -> Inbox {
    let mut frames = client.into_frames();
    let mut posts = Vec::new();
    while let Some(Ok(frame)) = frames.next().await {
        if !matches!(frame, Message::Text(_) | Message::Binary(_)) {
            continue;
        }
        let text = frame.to_text().unwrap();
        if text == LAST_MESSAGE {
            return Inbox { node, posts, is_open: true };
        }
        let (round, padding) = text.split_at(text.find('.').unwrap_or(text.len()));
        assert!(padding == ".".repeat(padding.len()), "a payload has changed");
        posts.push(Received { round: round.parse().unwrap(), bytes: text.len() });
        first_post.cancel();
    }
    Inbox { node, posts, is_open: false }
}
