//! The steps of a new client's handshake, which the edge calls in this order:
//!
//! 1. [`Handshakes::admit`] finds the stage, and checks that this node can take clients.
//! 2. [`Handshakes::authorize`] checks the client's credentials.
//! 3. [`Handshakes::begin`] creates the connection at this node.
//! 4. [`Handshakes::register`] commits it to the directory.
//! 5. [`Handshakes::call_connect`] calls the backend's `$connect` route.

use std::net::IpAddr;
use std::sync::Arc;

use posthorn_api_gateway::event::handshake::HandshakeParts;
use posthorn_api_gateway::failures::FailureReason;
use posthorn_api_gateway::outcome::handshake::HandshakeEnd;
use posthorn_authorization::clients::AcceptedClient;
use posthorn_authorization::refusal::RejectedHandshake;
use posthorn_base::draining::Draining;
use posthorn_base::ids::request;
use posthorn_cluster::bans::TokenAge;
use posthorn_cluster::directory::update_batcher::DirectoryChange;
use posthorn_cluster::drain::ShutdownPhase;
use posthorn_consensus::Consensus;
use posthorn_delivery::joining::NewConnection;
use posthorn_session::profile::ConnectOptions;
use posthorn_stages::{Stage, request_record};
use posthorn_telemetry::Newcomer;
use posthorn_types::connect_outcome::ConnectOutcome;
use posthorn_types::connection_info::{ConnectionInfo, TAGS};
use posthorn_types::ids::NodeRun;
use tracing::info;

use crate::backends::connect_answer::{ConnectResponse, add_tags};
use crate::backends::inbound::Inbound;
use crate::delivery::recent_traffic::HandshakeTraffic;
use crate::delivery::{ConnectionHandle, Delivery, Joining, await_callback};
use crate::entry_points::ban_checks::BanChecks;
use crate::entry_points::stage_address::StageAddress;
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
    /// The current [`NodeRun`] of this node, which will own the connection.
    pub owner: NodeRun,
}

/// Opens connections for the edge.
pub struct Handshakes {
    consensus: Consensus,
    stages: CurrentStages,
    draining: Arc<Draining>,
    delivery: Arc<Delivery>,
    inbound: Arc<Inbound>,
    pub bans: BanChecks,
    /// The recent handshakes of each address, for operators.
    pub(crate) traffic: HandshakeTraffic,
}

/// A client that may connect.
pub struct AuthorizedClient {
    pub credentials: AcceptedClient,
    token_age: TokenAge,
}

/// A connection for which `$connect` is not called yet.
pub struct OpeningConnection {
    pub joining: Joining,
    parts: HandshakeParts,
    token_age: TokenAge,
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
            bans: BanChecks(delivery.clone()),
            traffic: HandshakeTraffic::default(),
        }
    }

    pub fn find_stage(&self, address: StageAddress<'_>) -> Option<Arc<Stage>> {
        address.find(&self.stages.load()).cloned()
    }

    /// Whether an address for which this node finds no stage may still be valid. The node may be
    /// unable to load that API, or may not know of it yet.
    pub fn may_lack_stage(&self, address: StageAddress<'_>) -> bool {
        let lease = self.consensus.lease();
        let is_current = lease.held().is_some() && !lease.is_behind();
        let stages = self.stages.load();
        stages.may_lack_names(is_current) || address.is_unserved(&stages)
    }

    /// Counts a handshake for the operators' command `posthorn top`, whatever its outcome. Returns
    /// its stage.
    pub fn find_stage_and_count(
        &self,
        address: StageAddress<'_>,
        client: IpAddr,
    ) -> Option<Arc<Stage>> {
        let stage = self.find_stage(address)?;
        self.traffic.on_handshake(&stage.identity.api_id, &stage.identity.name, client);
        Some(stage)
    }

    /// Decides whether this node takes new clients at `address`. `client` only serves to record a
    /// wrong address or a removed stage.
    pub fn admit(&self, client: Newcomer<'_>, address: StageAddress<'_>) -> HandshakeAdmission {
        let Some(stage) = self.find_stage(address) else {
            address.record_wrong(&self.stages.load_full(), client);
            // If another node may have the stage, the client should try there.
            return if self.may_lack_stage(address) {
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
    pub async fn authorize(
        &self,
        address: StageAddress<'_>,
        stage: &Stage,
        info: &ConnectionInfo,
        parts: &mut HandshakeParts,
    ) -> Result<AuthorizedClient, RejectedHandshake> {
        let stages = self.stages.load_full();
        let trace = parts.trace;
        let reject = |refusal| RejectedHandshake { request: request(trace), refusal };
        let checks = async {
            // The address comes first, so that a blocked one costs no call of an authorizer.
            self.bans.check_address(stage, info.source_ip).map_err(reject)?;
            let credentials =
                address.authenticate(&self.consensus, &stages, stage, info, parts).await?;
            let token_age =
                self.bans.check_credentials(stage, info, parts, &credentials).map_err(reject)?;
            Ok::<_, RejectedHandshake>(AuthorizedClient { credentials, token_age })
        };
        let client = checks.await.inspect_err(|rejection| {
            request_record::record_rejection(stage, info, rejection);
        })?;

        // A `fault` does not reject the client, but is reported to operators.
        if let Some(fault) = &client.credentials.fault {
            info!(api = %info.endpoint.api_id, connection = %info.connection, fault, "ignored a part of a client's token");
            stage.on_rejected(info, "$connect", FailureReason::Credentials, fault);
        }
        Ok(client)
    }

    /// Creates a new connection, and begins to join its groups. From now on, this node accepts
    /// messages for it.
    pub fn begin(
        &self,
        Admitted { stage, owner }: &Admitted,
        AuthorizedClient { credentials, token_age }: AuthorizedClient,
        mut info: ConnectionInfo,
        mut parts: HandshakeParts,
        options: ConnectOptions,
    ) -> OpeningConnection {
        info.authorized = credentials.authorized.map(Box::new);
        info.api_key = credentials.api_key.map(Box::new);
        info.signer = credentials.signer;
        parts.authorizer_latency_ms = credentials.authorizer_latency_ms;

        // A hub's client also has the state of its protocol.
        let is_reliable = credentials.hub.as_ref().is_some_and(|hub| hub.is_reliable());
        let attachment = Attachment::new(stage.metrics.clone(), is_reliable);
        let group_client = credentials.hub.and_then(|hub| WebPubSub::open(&hub, &attachment));

        // If the response to `$connect` may replace the token's groups, the client must not get
        // their messages yet. `call_connect` joins them later.
        let groups = if replaces_groups(stage) { &[] } else { parts.groups.as_slice() };
        let connection = NewConnection { info, owner: *owner, group_client, options, attachment };
        let joining = self.delivery.commands().open(connection, groups.iter().cloned());
        let tagged = add_tags(&joining.handle, joining.handle.info.context(TAGS), &[]);
        debug_assert_eq!(tagged, Ok(()), "`authorize` rejects credentials with invalid tags");
        if let Some(names) = stage.topics.presence_data.clone() {
            joining.handle.with(|session, _| session.profile.show_in_presence(names));
        }
        OpeningConnection { joining, parts, token_age }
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
                delivery.interest().leases.announce(run, change.unwrap_or(0), then);
            });
            announced.await.is_some()
        }
    }

    /// Calls `$connect`, and gives the connection the user and the groups that the backend names.
    pub fn call_connect(
        &self,
        stage: Arc<Stage>,
        OpeningConnection { joining, parts, token_age }: OpeningConnection,
    ) -> impl Future<Output = ConnectResponse> + Send + 'static {
        let handle = joining.handle.clone();
        // `begin` has not joined these groups. They apply only if the response names none.
        let token_groups = if replaces_groups(&stage) { parts.groups.clone() } else { Vec::new() };
        let bans = self.bans.clone();
        let connected = self.inbound.connect(stage.clone(), handle.clone(), parts);
        // Boxed, so that the future of the whole handshake stays small.
        let connected = Box::pin(connected);

        async move {
            let mut response = connected.await;
            if response.verdict != ConnectOutcome::Accepted {
                return response;
            }
            if response.groups.is_empty() {
                response.groups = token_groups;
            }
            let stamps = bans.stamps(&handle.info, &response);
            response.apply(&stage, joining).await;
            bans.check_accepted(&stage, &handle, token_age, &stamps, &mut response);
            response
        }
    }
}

/// Whether the groups in the response to `$connect` replace those of the token. Otherwise they are
/// added.
fn replaces_groups(stage: &Stage) -> bool {
    stage.routes.connect().is_some_and(|route| route.integration.is_webhook())
}
