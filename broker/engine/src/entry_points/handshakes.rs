//! The steps of a new client's handshake, which the listener for clients calls in this order:
//!
//! 1. [`Handshakes::admit`] finds the *stage* (one instance of an API, such as `chat/prod`), and
//!    checks that this node can take clients.
//! 2. [`Handshakes::authorize`] checks the client's credentials, and the bans.
//! 3. [`Handshakes::begin`] creates the connection at this node.
//! 4. [`Handshakes::register`] commits it to the *directory*, the cluster's list of connections.
//! 5. [`Handshakes::call_connect`] calls the backend's `$connect` route.
//!
//! A client may address a stage through its *hub*: an endpoint for client libraries that speak Web
//! PubSub's protocols.

use std::net::IpAddr;
use std::sync::Arc;

use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_authorization::clients::AcceptedClient;
use posthorn_authorization::hubs::{HubClient, HubRequest};
use posthorn_authorization::refusal::{ClientRejection, RejectedHandshake};
use posthorn_base::draining::Draining;
use posthorn_base::ids::request;
use posthorn_cluster::bans::{ClientIdentity, TokenAge};
use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_cluster::drain::ShutdownPhase;
use posthorn_consensus::Consensus;
use posthorn_delivery::joining::NewConnection;
use posthorn_session::profile::ConnectOptions;
use posthorn_stages::wrong_address::WrongAddress;
use posthorn_stages::{Stage, request_record};
use posthorn_telemetry::Newcomer;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::connection_info::{ConnectionInfo, TAGS};
use posthorn_types::ids::NodeRun;
use tracing::info;

use crate::backends::connect_answer::{ConnectResponse, add_tags};
use crate::backends::inbound::Inbound;
use crate::bans::rejection_for;
use crate::delivery::recent_traffic::HandshakeTraffic;
use crate::delivery::{ConnectionHandle, Delivery, Joining, await_callback};
use crate::services::{CurrentStages, Services};
use crate::sessions::Attachment;
use crate::web_pubsub::WebPubSub;

/// Whether a handshake may continue.
pub enum HandshakeAdmission {
    Admitted(Admitted),
    UnknownStage,
    /// This node cannot register connections at the moment.
    NotReady,
    /// This node is draining and accepts no new connections.
    Draining,
}

/// The stage and the node run for a handshake that may continue.
pub struct Admitted {
    pub stage: Arc<Stage>,
    /// The current *run* (lifetime in the cluster) of this node, which will own the connection.
    pub owner: NodeRun,
}

/// Opens connections for the *edge*, the listener for clients.
pub struct Handshakes {
    consensus: Consensus,
    stages: CurrentStages,
    draining: Arc<Draining>,
    delivery: Arc<Delivery>,
    inbound: Arc<Inbound>,
    /// The recent handshakes of each address, for operators.
    pub(crate) traffic: HandshakeTraffic,
}

/// A client that may connect, and what it has asked for.
pub struct AuthorizedClient<'a> {
    /// Set for the client of a hub.
    pub hub_client: Option<HubClient>,
    pub options: ConnectOptions,
    /// The groups that the client's token names.
    pub groups: &'a [Arc<str>],
}

impl Handshakes {
    pub(super) fn new(
        services: &Services,
        delivery: &Arc<Delivery>,
        inbound: &Arc<Inbound>,
    ) -> Handshakes {
        Handshakes {
            consensus: services.consensus.clone(),
            stages: services.stages.clone(),
            draining: services.draining.clone(),
            delivery: delivery.clone(),
            inbound: inbound.clone(),
            traffic: HandshakeTraffic::default(),
        }
    }

    /// Finds the stage of a handshake. `hub` is the name in the path of a hub's client. `is_sse`
    /// says whether the client asks for server-sent events.
    pub fn find_stage(
        &self,
        host: &str,
        path: &str,
        hub: Option<&str>,
        is_sse: bool,
    ) -> Option<Arc<Stage>> {
        let stages = self.stages.load();
        match hub {
            // Hubs have no server-sent events.
            Some(_) if is_sse => None,
            Some(hub) => stages.for_hub_client(hub).cloned(),
            None => stages.for_plain_client(host, path, is_sse).cloned(),
        }
    }

    /// Whether an address for which this node finds no stage may still be valid. The node may be
    /// unable to load that API, or may not know of it yet.
    pub fn may_lack_stage(&self, host: &str, path: &str, hub: Option<&str>) -> bool {
        let lease = self.consensus.lease();
        let is_current = lease.held().is_some() && !lease.is_behind();
        let stages = self.stages.load();
        stages.may_lack_names(is_current) || stages.why_unserved(host, path, hub).is_some()
    }

    /// Counts a handshake for the operators' command `posthorn top`, whatever its outcome.
    pub fn count(&self, stage: &Stage, address: IpAddr) {
        self.traffic.on_handshake(&stage.identity.api_id, &stage.identity.name, address);
    }

    /// Rejects a blocked address.
    pub fn check_address(&self, stage: &Stage, address: IpAddr) -> Result<(), ClientRejection> {
        let client =
            ClientIdentity::from_address(&stage.identity.api_id, &stage.identity.name, address);
        self.delivery.bans.authorize(&client).map_err(|cause| rejection_for(cause, &client))
    }

    /// Decides whether this node takes new clients of the handshake's stage. The other parameters
    /// are those of `find_stage`; `client` only serves to record a wrong address or a removed
    /// stage.
    pub fn admit(
        &self,
        client: Newcomer<'_>,
        host: &str,
        path: &str,
        hub: Option<&str>,
        is_sse: bool,
    ) -> HandshakeAdmission {
        let Some(stage) = self.find_stage(host, path, hub, is_sse) else {
            let stages = self.stages.load_full();
            WrongAddress::new(&stages, host, path, hub).record_client(client, is_sse);
            // If another node may have the stage, the client should try there.
            let may_exist = self.may_lack_stage(host, path, hub);
            return if may_exist {
                HandshakeAdmission::NotReady
            } else {
                HandshakeAdmission::UnknownStage
            };
        };

        if self.stages.load().is_closing(&stage.identity.api_id, &stage.identity.name) {
            stage.on_handshake_failed(
                client,
                HandshakeEnd::StageRemoved,
                FailureReason::UnknownStage,
                "the stage is being removed",
            );
            return HandshakeAdmission::UnknownStage;
        }
        if self.draining.phase() >= Some(ShutdownPhase::Closing) {
            return HandshakeAdmission::Draining;
        }

        // Registering a connection needs a lease from the cluster's leader, and a replica of the
        // directory that keeps up.
        let lease = self.consensus.lease();
        match lease.held() {
            Some(owner) if !lease.is_behind() => {
                HandshakeAdmission::Admitted(Admitted { stage, owner })
            }
            _ => HandshakeAdmission::NotReady,
        }
    }

    /// Authorizes a client's handshake. Credentials for the broker itself are removed from `parts`.
    ///
    /// Returns what the credentials grant, and when they were issued, which decides whether a ban
    /// revokes them.
    pub fn authorize<'a>(
        &self,
        stage: &'a Stage,
        info: &'a ConnectionInfo,
        parts: &'a mut HandshakeParts,
        hub: Option<&'a str>,
    ) -> impl Future<Output = Result<(AcceptedClient, TokenAge), RejectedHandshake>> + Send + use<'a>
    {
        let stages = self.stages.load_full();
        let cluster_id = if hub.is_some() { self.consensus.cluster_id() } else { None };
        let bans = self.delivery.bans.clone();
        let address_check = self.check_address(stage, info.source_ip);

        async move {
            let hub = hub.map(|name| HubRequest {
                name,
                names: &stages.hub_names,
                keys: &stages.hub_keys,
                cluster_id,
            });
            let trace = parts.trace;
            // A blocked address costs no call of an authorizer.
            let authorized = match address_check {
                Ok(()) => stage.clients.authorize(info, parts, hub).await,
                Err(refusal) => Err(RejectedHandshake { request: request(trace), refusal }),
            };
            let accepted = authorized.inspect_err(|rejection| {
                request_record::record_rejection(stage, info, rejection);
            })?;

            let token_age = issue_time(stage, info, parts, &accepted);
            let anonymous = ClientIdentity::from_address(
                &info.endpoint.api_id,
                &info.endpoint.stage,
                info.source_ip,
            );
            // The second entry is for the user that `$connect` may name, which is not known yet.
            let users = [accepted.user_id(), None];
            let client = ClientIdentity { users, token: token_age, ..anonymous };
            if let Err(cause) = bans.authorize(&client) {
                let rejection = RejectedHandshake {
                    request: request(trace),
                    refusal: rejection_for(cause, &client),
                };
                request_record::record_rejection(stage, info, &rejection);
                return Err(rejection);
            }

            // A `fault` does not reject the client, but is reported to operators.
            if let Some(fault) = &accepted.fault {
                info!(api = %info.endpoint.api_id, connection = %info.connection, fault, "ignored a part of a client's token");
                stage.on_rejected(info, "$connect", FailureReason::Credentials, fault);
            }
            Ok((accepted, token_age))
        }
    }

    /// Creates a new connection, and begins to join its groups. From now on, this node accepts
    /// messages for it.
    pub fn begin(
        &self,
        info: ConnectionInfo,
        owner: NodeRun,
        stage: &Stage,
        AuthorizedClient { hub_client: client, options, groups }: AuthorizedClient<'_>,
    ) -> Joining {
        // If the response to `$connect` may replace the token's groups, the client must not get
        // their messages yet. `call_connect` joins them later.
        let groups = if replaces_groups(stage) { &[] } else { groups };
        let is_reliable = client.as_ref().is_some_and(HubClient::is_reliable);
        let attachment = Attachment::new(stage.metrics.clone(), is_reliable);
        let client = client.and_then(|client| WebPubSub::open(&client, &attachment));
        let connection = NewConnection { info, owner, group_client: client, options, attachment };
        let joining = self.delivery.commands.open(connection, groups.iter().cloned());
        let tagged = add_tags(&joining.handle, joining.handle.info.context(TAGS), &[]);
        debug_assert_eq!(tagged, Ok(()), "`authorize` rejects credentials with invalid tags");
        if let Some(names) = stage.topics.presence_data.clone() {
            joining.handle.with(|session, _| session.profile.show_in_presence(names));
        }
        joining
    }

    /// Adds a connection to the directory. Returns true once the connection and its groups are
    /// committed, and every later publish will reach it. Returns false if that will never happen.
    pub fn register(
        &self,
        handle: &Arc<ConnectionHandle>,
    ) -> impl Future<Output = bool> + Send + 'static {
        let registrar = self.consensus.registrar();
        let delivery = self.delivery.clone();
        let run = handle.owner;
        let change = registrar.change(
            run,
            DirectoryChange::Opened(handle.info.connection, handle.info.encode().into()),
        );
        let committed = registrar.committed(run, change);

        async move {
            if !committed.await {
                return false;
            }
            // Wait until publishes at all nodes know of the connection's groups. `change` is never
            // `None` here, because it was committed.
            let announced = await_callback(|then| {
                delivery.interest.leases.announce(run, change.unwrap_or(0), then);
            });
            announced.await.is_some()
        }
    }

    /// Calls `$connect`, and gives the connection the user and the groups that the backend names.
    /// Then it checks the bans again. `token` is the age of the credentials, from `authorize`.
    pub fn call_connect(
        &self,
        stage: Arc<Stage>,
        joining: Joining,
        parts: HandshakeParts,
        token: TokenAge,
    ) -> impl Future<Output = ConnectResponse> + Send + 'static {
        let handle = joining.handle.clone();
        // `begin` has not joined these groups. They apply only if the response names none.
        let token_groups = if replaces_groups(&stage) { parts.groups.clone() } else { Vec::new() };
        let bans = self.delivery.bans.clone();
        let connected = self.inbound.connect(stage.clone(), handle.clone(), parts);
        // Boxed, so that the future of the whole handshake stays small.
        let connected = Box::pin(connected);

        async move {
            let mut response = connected.await;
            // The *stamps* are the IDs of the bans that name the client when `$connect` responds.
            // `bans.admit` needs them below.
            let stamps = bans.stamps(&handle.info, response.user_id.as_deref());
            let is_accepted = response.verdict == ConnectOutcome::Accepted;
            if is_accepted {
                if response.groups.is_empty() {
                    response.groups = token_groups;
                }
                response.apply(&stage, joining).await;
            }

            // Check the bans again, because the backend may have named another user, and a ban may
            // be newer than the first check. If such a ban has closed the connection, `apply` has
            // failed too, and the ban is the better reason to report.
            if is_accepted && let Err(cause) = bans.admit(&handle, token, &stamps) {
                let rejection = handle.read(|session| {
                    rejection_for(
                        cause,
                        &ClientIdentity { token, ..session.profile.identity(&handle.info) },
                    )
                });
                let details = rejection.reason.as_deref().unwrap_or_default();
                stage.on_rejected(&handle.info, "$connect", FailureReason::Banned, details);
                response.overrule(&rejection);
            }

            // For a client that speaks a hub's protocol, that subprotocol overrides the backend's
            // choice.
            handle.read(|session| {
                if let Some(client) = session.profile.client()
                    && client.protocol.is_some()
                {
                    response.subprotocol = Some(client.subprotocol.to_string());
                }
            });
            response
        }
    }
}

/// Returns when a client's credentials were issued. A signed request has the time of its signature.
/// A token has the claim `iat`, and an authorizer can set `iat` in its context.
fn issue_time(
    stage: &Stage,
    info: &ConnectionInfo,
    parts: &HandshakeParts,
    accepted: &AcceptedClient,
) -> TokenAge {
    let now_s = info.connected_at_ms / 1000;
    if accepted.signer.is_some() {
        return TokenAge::new(accepted.signed_at_s, now_s);
    }
    let Some(authorized) = &accepted.authorized else { return TokenAge::Absent };

    let claims = parts.claims.iter().map(|(name, value)| (&**name, &**value));
    let context = authorized.context.iter().map(|(name, value)| (&**name, &**value));
    let Some((_, text)) = claims.chain(context).find(|(name, _)| *name == "iat") else {
        return TokenAge::Undated;
    };
    let token_age = TokenAge::new(text.parse::<f64>().ok().map(|seconds| seconds as u64), now_s);
    if token_age == TokenAge::Undated {
        let warning = "`iat` is in the future, or not in seconds since 1970: a revocation would also reject new logins";
        stage.warn(info, "$connect", warning);
    }
    token_age
}

/// Whether the groups in the response to `$connect` replace those of the token. Otherwise they are
/// added.
fn replaces_groups(stage: &Stage) -> bool {
    stage.routes.connect().is_some_and(|route| route.integration.is_webhook())
}
