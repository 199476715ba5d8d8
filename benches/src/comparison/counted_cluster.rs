//! Two nodes under callgrind, and the calls whose work is counted.
//!
//! Calls are made one at a time, because the way in which concurrent calls share their work depends
//! on timing. For the same reason, a stream has one batch in flight.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use posthorn_chaos::post;
use posthorn_chaos::raw::frame;
use serde_json::json;

use super::caller::{Caller, Delivery, Message};
use super::callgrind::{Callgrind, Counter};
use super::counts::Counts;
use super::counts::driver::{Driver, plain_token};
use super::counts::gateway::Gateway;
use super::counts::operation::{Operation, Transport};
use super::deployment::Group;
use super::posthorn;
use super::readers::Readers;
use crate::client::Client;
use crate::frames::TEXT;

const ONE_MEMBER: Group = Group::Plain(0);
const MANY_MEMBERS: Group = Group::Plain(1);
/// Before the count, so that what happens once is left out.
const WARM_UP_CALLS: usize = 10;
/// Lets the nodes finish what follows the last call, such as acknowledgements.
const AFTERMATH: Duration = Duration::from_millis(50);

pub struct CountedCluster {
    gateway: Gateway,
    pub counter: Counter,
    /// The connection IDs of the large group's members. Posts go to the first ones.
    member_ids: Vec<String>,
    readers: Readers,
}

impl CountedCluster {
    pub async fn start(binary: &Path, transport: Transport) -> io::Result<CountedCluster> {
        let callgrind = Callgrind::new(binary)?;
        let gateway = Gateway::start(callgrind.launch().await?, transport).await?;
        let mut readers = Readers::default();
        readers.add(gateway.handshake(ONE_MEMBER).perform().await?, None);
        let members = match transport {
            Transport::Tls => Operation::StreamPost.recipients(),
            Transport::Plain => Operation::Delivery.recipients(),
        };
        let mut member_ids = Vec::new();
        for _ in 0..members {
            let (mut member, frames) = gateway.handshake(MANY_MEMBERS).perform().await?;
            member_ids.push(member.id().await?);
            readers.add((member, frames), None);
        }
        let counter = callgrind.count(gateway.processes()).await?;
        Ok(CountedCluster { gateway, counter, member_ids, readers })
    }

    /// The counts of both nodes for one operation, in each round.
    pub async fn count(&mut self, operation: Operation, rounds: usize) -> io::Result<Vec<Counts>> {
        let calls = operation.calls_per_round();
        let mut driver = self.driver(operation, WARM_UP_CALLS + rounds * calls).await?;
        let mut turns = 0..;
        self.make(&mut driver, operation, turns.by_ref().take(WARM_UP_CALLS)).await?;
        let mut samples = Vec::new();
        for _ in 0..rounds {
            let counts = self.make(&mut driver, operation, turns.by_ref().take(calls)).await?;
            samples.push(counts.divided_by(operation.per_round()));
        }
        Ok(samples)
    }

    /// Returns the counts of these calls.
    async fn make(
        &mut self,
        driver: &mut Driver,
        operation: Operation,
        turns: impl Iterator<Item = usize>,
    ) -> io::Result<Counts> {
        for turn in turns {
            let expected = self.readers.received() + operation.recipients() as u64;
            driver.call(turn).await?;
            self.readers.reach(expected).await?;
        }
        tokio::time::sleep(AFTERMATH).await;
        self.counter.take().await
    }

    async fn driver(&self, operation: Operation, calls: usize) -> io::Result<Driver> {
        let text = &operation.payload();
        let id = &self.member_ids[0];
        match operation {
            Operation::GrpcPost | Operation::GrpcPost32k => self.poster(plain_token(), text).await,
            Operation::JwtPost => self.poster(&self.gateway.jwt(), text).await,
            Operation::StreamPost | Operation::StreamPost32k => {
                let ids = &self.member_ids[..operation.recipients()];
                let posts = ids.iter().map(|id| post(id, text)).collect();
                Driver::stream(self.gateway.channel().await?, posts).await
            }
            Operation::HttpPost | Operation::HttpPost32k => {
                self.http(posthorn::post(id, text)).await
            }
            Operation::Sigv4Post => {
                let posts = (0..calls).map(|turn| self.gateway.signed_post(id, text, turn));
                Ok(Caller::Http(self.gateway.http().await?, posts.collect()).into())
            }
            Operation::HttpRequest => self.requester("http", text).await,
            Operation::HttpRequest32k => self.requester("large", text).await,
            Operation::LambdaRequest8k => self.requester("lambda", text).await,
            Operation::GrpcPublish => self.publisher(ONE_MEMBER, text).await,
            Operation::JsonPublish => self.http(posthorn::json_publish(ONE_MEMBER, text)).await,
            Operation::HttpPublish => self.http(posthorn::publish(ONE_MEMBER, text)).await,
            Operation::HubPublish => self.http(posthorn::hub_publish(ONE_MEMBER, text)).await,
            Operation::GrpcRequest => self.requester("grpc", text).await,
            Operation::MockRequest => {
                let mut client = self.client().await?;
                let reply = client.id().await?;
                let frame = frame(0x80 | TEXT, br#"{"action":"whoami"}"#);
                Ok(Caller::Requests { client, frame, reply }.into())
            }
            Operation::Delivery => self.publisher(MANY_MEMBERS, text).await,
            Operation::Connect => {
                let groups = (0..calls).map(Group::New);
                let handshakes = groups.map(|group| (group, self.gateway.handshake(group)));
                Ok(Caller::Connects { handshakes: handshakes.collect(), clients: Vec::new() }
                    .into())
            }
        }
    }

    async fn poster(&self, token: &str, text: &str) -> io::Result<Driver> {
        let post = Box::new(post(&self.member_ids[0], text));
        Ok(Driver::Post { channel: self.gateway.channel().await?, token: token.to_owned(), post })
    }

    async fn http(&self, request: Bytes) -> io::Result<Driver> {
        Ok(Caller::Http(self.gateway.http().await?, vec![request]).into())
    }

    /// The route's backend must reply with the same text.
    async fn requester(&self, route: &str, text: &str) -> io::Result<Driver> {
        let request = json!({ "action": route, "data": text }).to_string();
        let frame = frame(0x80 | TEXT, request.as_bytes());
        Ok(Caller::Requests { client: self.client().await?, frame, reply: text.to_owned() }.into())
    }

    async fn publisher(&self, group: Group, text: &str) -> io::Result<Driver> {
        let message = Message::Publish(Box::new(posthorn::grpc_publish(group, text)));
        let deliveries = vec![Delivery { message, received: None }];
        Ok(Caller::Grpc(self.gateway.grpc().await?, deliveries).into())
    }

    /// A client that gets no publishes.
    async fn client(&self) -> io::Result<Client> {
        Ok(self.gateway.handshake(Group::Plain(2)).perform().await?.0)
    }
}
