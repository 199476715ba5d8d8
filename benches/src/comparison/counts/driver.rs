//! Makes the calls of one operation, and checks their outcomes.

use std::io;

use futures_util::{StreamExt as _, stream};
use posthorn_chaos::authorized;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_proto::v1::{
    PostToConnectionRequest, PostToConnectionsRequest, PostToConnectionsResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::comparison::caller::Caller;
use crate::comparison::posthorn;

pub enum Driver {
    Post { channel: Channel, token: String, post: Box<PostToConnectionRequest> },
    Stream(Box<PostStream>),
    Caller(Box<Caller>),
}

/// A stream that sends a batch of posts at once, and then waits for all of their outcomes.
pub struct PostStream {
    posts: Vec<PostToConnectionRequest>,
    batches: mpsc::Sender<Vec<PostToConnectionsRequest>>,
    responses: Streaming<PostToConnectionsResponse>,
}

pub fn plain_token() -> &'static str {
    posthorn::POST.authorization.trim_start_matches("Bearer ")
}

impl Driver {
    pub async fn stream(
        channel: Channel,
        posts: Vec<PostToConnectionRequest>,
    ) -> io::Result<Driver> {
        let (batches, receiver) = mpsc::channel::<Vec<PostToConnectionsRequest>>(1);
        let requests = ReceiverStream::new(receiver).flat_map(stream::iter);
        let mut client = ConnectionServiceClient::new(channel);
        let opened = client.post_to_connections(authorized(plain_token(), requests)).await;
        let responses = opened.map_err(io::Error::other)?.into_inner();
        Ok(Driver::Stream(Box::new(PostStream { posts, batches, responses })))
    }

    pub async fn call(&mut self, turn: usize) -> io::Result<()> {
        match self {
            Driver::Post { channel, token, post } => {
                let mut client = ConnectionServiceClient::new(channel.clone());
                let request = authorized(token, (**post).clone());
                client.post_to_connection(request).await.map(drop).map_err(io::Error::other)
            }
            Driver::Stream(stream) => stream.send_batch(turn).await,
            Driver::Caller(caller) => caller.call(turn).await,
        }
    }
}

impl From<Caller> for Driver {
    fn from(caller: Caller) -> Driver {
        Driver::Caller(Box::new(caller))
    }
}

impl PostStream {
    async fn send_batch(&mut self, turn: usize) -> io::Result<()> {
        let first = (turn * self.posts.len()) as u64;
        let batch = (first..)
            .zip(self.posts.clone())
            .map(|(sequence, post)| PostToConnectionsRequest { sequence, post: Some(post) });
        self.batches.send(batch.collect()).await.map_err(io::Error::other)?;
        for _ in &self.posts {
            let response = self.responses.message().await.map_err(io::Error::other)?;
            let response = response.ok_or_else(|| io::Error::other("the stream has ended"))?;
            if response.code != 0 {
                return Err(io::Error::other(format!("a post failed: {}", response.reason)));
            }
        }
        Ok(())
    }
}
