//! Makes bans of each kind in the hub [`HUB`], and checks that nodes list and apply them.

use std::net::{Ipv4Addr, SocketAddr};

use posthorn_proto::v1::block_clients_request::Clients;
use posthorn_proto::v1::revoke_tokens_request::End;
use posthorn_proto::v1::{
    Ban, BlockClientsRequest, LiftBanRequest, ListBansRequest, RevokeTokensRequest, ban,
    lift_ban_request,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tungstenite::Error;

use crate::authorized;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::hub_client::connect_path;

pub(super) const HUB: &str = "guarded";
const REVOKED_BEFORE_S: u64 = 1_700_000_000;
/// The year 2100, so that stored bans do not end.
const UNTIL_S: u64 = 4_102_444_800;

/// Each *round* revokes a user's tokens, blocks a user and an address, and blocks and pardons another user.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Bans {
    rounds: u8,
    /// The list of the node that has made the last round.
    listed: Vec<Value>,
}

impl Bans {
    /// Calls `node`. The bans must close their clients, which connect at `edge`.
    pub(super) async fn add_round(
        &mut self,
        cluster: &Cluster,
        node: usize,
        token: &str,
        edge: SocketAddr,
    ) {
        self.rounds += 1;
        let round = self.rounds;
        let mut clients = Vec::new();
        for login in Login::banned(round) {
            clients.push(login.connect(edge).await.unwrap());
        }
        let mut service = cluster.bans(node).await;
        let revoke = RevokeTokensRequest {
            api_id: HUB.to_owned(),
            stage: HUB.to_owned(),
            user_id: format!("revoked-{round}"),
            end: Some(End::UntilS(UNTIL_S)),
            issued_before_s: REVOKED_BEFORE_S,
            ..RevokeTokensRequest::default()
        };
        service.revoke_tokens(authorized(token, revoke)).await.unwrap();
        let pardoned = format!("pardoned-{round}");
        for clients in [
            Clients::UserId(format!("blocked-{round}")),
            Clients::Address(blocked_address(round).to_string()),
            Clients::UserId(pardoned.clone()),
        ] {
            let block = BlockClientsRequest {
                api_id: HUB.to_owned(),
                stage: HUB.to_owned(),
                clients: Some(clients),
                note: "spam, says Zoë".to_owned(),
                ..BlockClientsRequest::default()
            };
            service.block_clients(authorized(token, block)).await.unwrap();
        }
        let lift = LiftBanRequest {
            api_id: HUB.to_owned(),
            stage: HUB.to_owned(),
            subject: Some(lift_ban_request::Subject::BlockedUserId(pardoned)),
        };
        assert!(service.lift_ban(authorized(token, lift)).await.unwrap().into_inner().existed);

        for (mut client, code) in clients.into_iter().zip([4401, 4403, 4403]) {
            assert_eq!(client.closed().await.0, code, "round {round}");
        }
        self.listed = list(cluster, node, token).await;
        assert_eq!(self.listed.len(), 3 * usize::from(round));
    }

    /// Each running node must list all bans, and apply those of the first and the last round.
    pub(super) async fn assert_hold(&self, cluster: &Cluster, token: &str) {
        for node in cluster.running() {
            assert_eq!(list(cluster, node, token).await, self.listed, "node {node}");
            for round in [1, self.rounds] {
                let mut statuses = Vec::new();
                for login in Login::banned(round).into_iter().chain(Login::allowed(round)) {
                    let client = login.connect(cluster.node(node).at("edge")).await;
                    statuses.push(client.err().unwrap_or(101));
                }
                assert_eq!(statuses, [401, 403, 403, 101, 101], "round {round} at node {node}");
            }
        }
    }
}

struct Login {
    user: String,
    issued_at_s: u64,
    address: Ipv4Addr,
}

impl Login {
    fn of(kind: &str, round: u8) -> Login {
        Login {
            user: format!("{kind}-{round}"),
            issued_at_s: REVOKED_BEFORE_S,
            address: Ipv4Addr::LOCALHOST,
        }
    }

    fn banned(round: u8) -> [Login; 3] {
        [
            Login { issued_at_s: REVOKED_BEFORE_S - 1, ..Login::of("revoked", round) },
            Login::of("blocked", round),
            Login { address: blocked_address(round), ..Login::of("guest", round) },
        ]
    }

    fn allowed(round: u8) -> [Login; 2] {
        [Login::of("revoked", round), Login::of("pardoned", round)]
    }

    /// The error is the status of a rejection.
    async fn connect(&self, edge: SocketAddr) -> Result<Client, u16> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((self.address, 0).into()).unwrap();
        let path = connect_path(HUB, &json!({ "sub": self.user, "iat": self.issued_at_s }));
        let url = format!("ws://{edge}{path}");
        match Box::pin(Client::over(socket.connect(edge).await.unwrap(), &url)).await {
            Ok(client) => Ok(client),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("{}: {error}", self.user),
        }
    }
}

fn blocked_address(round: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 9, round)
}

async fn list(cluster: &Cluster, node: usize, token: &str) -> Vec<Value> {
    let request = authorized(token, ListBansRequest::default());
    let response = cluster.bans(node).await.list_bans(request).await.unwrap();
    response.into_inner().bans.iter().map(describe).collect()
}

fn describe(ban: &Ban) -> Value {
    let subject = match ban.subject.as_ref().unwrap() {
        ban::Subject::RevokedUserId(user) => format!("tokens of {user}"),
        ban::Subject::BlockedUserId(user) => format!("user {user}"),
        ban::Subject::BlockedAddress(address) => format!("address {address}"),
    };
    json!([subject, ban.until_s, ban.issued_before_s, ban.made_at_s, ban.made_by, ban.note])
}
