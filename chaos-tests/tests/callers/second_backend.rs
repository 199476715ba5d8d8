//! Another backend, whose few posts must succeed whatever the caller does.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use posthorn_chaos::client::Client;
use posthorn_chaos::{authorized, post, within};
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use tonic::transport::Channel;

use crate::recipients::connect;
use crate::site::{SECOND_TOKEN, Site};

const INTERVAL: Duration = Duration::from_millis(200);

pub struct SecondBackend<'a> {
    site: &'a Site,
    called: usize,
    channel: ConnectionServiceClient<Channel>,
    client: Client,
    id: String,
    pub slowest: Duration,
    pub errors: Vec<String>,
}

impl SecondBackend<'_> {
    /// The backend calls one node, and has a client at `owner`.
    pub async fn start(site: &Site, called: usize, owner: usize) -> SecondBackend<'_> {
        let mut client = connect(&site.cluster, owner).await;
        let id = client.id().await;
        let channel = site.grpc(called);
        SecondBackend { site, called, channel, client, id, slowest: Duration::ZERO, errors: vec![] }
    }

    /// Posts during some work, and once more while the caller's connections are idle.
    pub async fn post_during(&mut self, work: impl Future<Output = ()>) {
        let work = work.shared();
        let posts = async {
            while work.peek().is_none() {
                self.post().await;
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::join!(work.clone(), posts);
        self.post().await;
    }

    /// Posts by its old connection, and by a new one.
    async fn post(&mut self) {
        let text = "x".repeat(1000);
        for (age, mut channel) in
            [("old", self.channel.clone()), ("new", self.site.grpc(self.called))]
        {
            let began = Instant::now();
            let call = channel.post_to_connection(authorized(SECOND_TOKEN, post(&self.id, &text)));
            match within("a response for the second backend", call).await {
                Ok(_) => assert_eq!(self.client.text().await, text),
                Err(status) => self.errors.push(format!(
                    "the second backend's {age} connection got {:?}: {}",
                    status.code(),
                    status.message()
                )),
            }
            self.slowest = self.slowest.max(began.elapsed());
        }
    }
}
