//! The incidents of the drill. Each happens to its own stage.
//!
//! Most outages are modelled on public bug reports of WebSocket applications, which were chosen
//! without knowledge of the alert rules.

/// An event that hits a stage that has been working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// A release of the app drops its socket right after it has subscribed.
    AppHangsUp,
    /// A release of the app connects, but sends nothing.
    AppNeverSubscribes,
    /// A release of the app puts its token into the query, where the authorizer does not look.
    AppMisplacesToken,
    AppSendsBinary,
    AppSendsTooMuch,

    /// The nodes have moved, but nginx keeps their old address.
    ProxyHasStaleAddress,
    /// nginx's certificate expires. The connections that are open keep working.
    ProxyCertificateExpires,
    /// The proxy ends all connections every 30 seconds.
    ProxyCutsConnections,
    ProxyDropsUpgrade,
    /// nginx sends the value for `Connection` in `Upgrade`.
    ProxyManglesUpgrade,

    /// An update of the backend's SDK makes the signatures of its posts invalid.
    PostsAreSignedWrongly,
    /// The backend gets the token of the stage `dev`, so each post is "gone".
    PostsHaveAnotherStagesToken,
    /// The nodes do not know the token with which the backend publishes.
    PublishesHaveUnknownToken,
    /// The authorizer allows the client, but its policy does not cover `$connect`.
    PolicyMissesConnect,
    TokensLackAudience,
    /// The backend verifies events with another secret than the nodes sign them with.
    SigningSecretDiffers,

    /// The function for `$connect` cannot load one of its modules.
    FunctionCrashes,
    /// The backend handles all events, but no longer sends anything.
    BackendFallsSilent,
    /// The backend cannot reach the nodes, and its handler hangs while it tries.
    BackendCannotReachNodes,
    /// An update of the backend's SDK repeats the stage in the URL of posts.
    PostsRepeatStage,
    /// The response to `$connect` no longer selects the subprotocol that the app offers.
    SubprotocolIsNotSelected,

    ThrottleBecomesZero,
    /// The nodes may invoke the function only for `$connect`.
    FunctionMayOnlyConnect,
    /// The API selects routes by a field that the messages do not have.
    RouteSelectionChanges,

    /// Users leave one by one, until two remain.
    TrafficFades,
    /// Most posts are for connections that have just ended.
    PostsComeTooLate,
    /// One client reconnects for each message without a route.
    ClientSendsNonsense,
    /// One client reconnects for each message that is too large.
    ClientSendsTooMuch,
    /// One client connects and drops its socket, again and again.
    ClientHangsUp,
    PortIsScanned,
    /// The stage is removed from the nodes' files, although it has users.
    StageLeavesFile,
    /// `posthorn apis remove` removes the deployed stage, although it has users.
    StageIsRemoved,
}

/// The outages, each with the words that name its cause. They must be in the alert's description,
/// or in one row of a `posthorn failures` command that the description recommends.
pub const OUTAGES: [(Incident, &[&str]); 24] = [
    (Incident::AppHangsUp, &["Connections end soon", "the app"]),
    (Incident::AppNeverSubscribes, &["clients still subscribe"]),
    (Incident::AppMisplacesToken, &["credentials", "token"]),
    (Incident::AppSendsBinary, &["closed", "binary_messages"]),
    (Incident::AppSendsTooMuch, &["closed", "message_bytes_max"]),
    (Incident::ProxyHasStaleAddress, &["No handshake reaches the stage", "proxy"]),
    (Incident::ProxyCertificateExpires, &["No handshake reaches the stage", "certificate"]),
    (Incident::ProxyCutsConnections, &["Connections end soon", "a proxy"]),
    (Incident::ProxyDropsUpgrade, &["invalid handshake", "Upgrade"]),
    (Incident::ProxyManglesUpgrade, &["invalid handshake", "Upgrade"]),
    (Incident::PostsAreSignedWrongly, &["signature"]),
    (Incident::PostsHaveAnotherStagesToken, &["caller", "staging"]),
    (Incident::PublishesHaveUnknownToken, &["publishes-have-unknown-token", "no principal"]),
    (Incident::PolicyMissesConnect, &["/prod/$connect", "/prod/*/*"]),
    (Incident::TokensLackAudience, &["credentials", "audience"]),
    (Incident::SigningSecretDiffers, &["rejected", "401"]),
    (Incident::FunctionCrashes, &["function error", "ImportModuleError"]),
    (Incident::BackendFallsSilent, &["no posts or publishes", "the backend still sends"]),
    (Incident::BackendCannotReachNodes, &["timed out"]),
    (Incident::PostsRepeatStage, &["@connections"]),
    (Incident::SubprotocolIsNotSelected, &["warning", "subprotocol"]),
    (Incident::ThrottleBecomesZero, &["throttled"]),
    (Incident::FunctionMayOnlyConnect, &["status 403"]),
    (Incident::RouteSelectionChanges, &["no route"]),
];

/// The incidents that must not page.
pub const HARMLESS: [Incident; 8] = [
    Incident::TrafficFades,
    Incident::PostsComeTooLate,
    Incident::ClientSendsNonsense,
    Incident::ClientSendsTooMuch,
    Incident::ClientHangsUp,
    Incident::PortIsScanned,
    Incident::StageLeavesFile,
    Incident::StageIsRemoved,
];

impl Incident {
    pub fn all() -> impl Iterator<Item = Incident> {
        OUTAGES.into_iter().map(|(incident, _)| incident).chain(HARMLESS)
    }

    /// The ID of the API to which this happens, such as `app-hangs-up`.
    pub fn api(self) -> String {
        let mut id = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !id.is_empty() {
                id.push('-');
            }
            id.push(letter.to_ascii_lowercase());
        }
        id
    }

    /// Whether the users reach the nodes through nginx.
    pub fn has_proxy(self) -> bool {
        matches!(
            self,
            Self::ProxyHasStaleAddress
                | Self::ProxyCertificateExpires
                | Self::ProxyCutsConnections
                | Self::ProxyDropsUpgrade
                | Self::ProxyManglesUpgrade
        )
    }
}
