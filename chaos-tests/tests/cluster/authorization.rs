//! Authorization of clients: tokens, signatures and their limits.

use posthorn_auth::sigv4::{self, Credentials, Scope};
use posthorn_chaos::aws_signer;
use posthorn_chaos::backend::Backend;
use posthorn_chaos::client::{Client, HandshakeRejection};
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::eventually;
use posthorn_chaos::issuer::{Issuer, SigningKey};
use posthorn_chaos::signers::{REGION, SECRET, with_signers};
use posthorn_proto::v1::{FailureReason, ListFailuresRequest};
use serde_json::{Value, json};
use tungstenite::http::HeaderMap;

async fn status_of(cluster: &Cluster, path: &str, headers: &[(&'static str, &str)]) -> u16 {
    cluster.handshake(path, headers).await.map_or_else(|refused| refused.status, |_| 101)
}

fn now_s() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Claims that are valid for an hour, with changes.
fn claims(change: Value) -> Value {
    let mut claims = json!({
        "iss": "https://issuer.example/", "aud": ["chat"], "sub": "ada", "scope": "read write",
        "exp": now_s() + 3600, "nbf": now_s() - 10, "plan": "paid", "level": 7, "roles": ["a"],
    });
    let Value::Object(changes) = change else { panic!("changes must be an object") };
    claims.as_object_mut().unwrap().extend(changes);
    claims
}

/// A header of an event.
fn header<'a>(event: &'a Value, name: &str) -> &'a Value {
    let mut headers = event["headers"].as_object().unwrap().iter();
    headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).unwrap().1
}

/// An expired token opens a connection, which lasts until the end of the leeway of 5 s.
async fn assert_expires_after_leeway(cluster: &Cluster, key: &SigningKey) {
    let mut client = eventually("a handshake within the leeway", || async {
        let expiry = now_s() - 2;
        let bearer = format!("Bearer {}", key.token(&claims(json!({ "exp": expiry }))));
        let opened = cluster.handshake("/dev", &[("authorization", &bearer)]).await.ok();
        assert!(opened.is_some() || now_s() >= expiry + 5, "rejected within the leeway");
        opened.map(|(client, _)| client)
    })
    .await;
    assert_eq!(client.closed().await, (1008, "Token expired".to_owned()));
}

/// One node with one API that requires tokens and sends every event to a backend.
async fn with_tokens(backend: &Backend, keys: &str) -> Cluster {
    with_changed_tokens(backend, keys, |apis| apis).await
}

async fn with_changed_tokens(
    backend: &Backend,
    keys: &str,
    change: impl FnOnce(String) -> String,
) -> Cluster {
    let apis = format!(
        r#"
apis:
  chat:
    route_selection_expression: $request.body.action
    routes:
      $connect:
        target: integrations/backend
        authorization_type: JWT
        authorizer_id: tokens
        authorization_scopes: [admin, write]
      $disconnect: {{ target: integrations/backend }}
      $default:
        target: integrations/backend
        route_response_selection_expression: $default
    integrations:
      backend: {{ integration_type: HTTP_EVENT, integration_uri: "{}" }}
    authorizers:
      tokens:
        authorizer_type: JWT
        close_when_token_expires: true
        identity_source:
          - route.request.header.Authorization
          - route.request.querystring.access_token
          - route.request.subprotocol.bearer
        jwt_configuration:
          issuer: https://issuer.example/
          audience: [chat, other]
          leeway_s: 5
          {keys}
    stages:
      dev:
        access_log_settings:
          destination: access.log
          format: >-
            $context.requestId $context.status $context.error.message $context.authorizer.error
            $context.error.validationErrorString
"#,
        backend.url()
    );
    let settings = "log: { filter: \"info,openraft=error,posthorn=debug\" }";
    Cluster::of(1).apis(change(apis)).settings(settings).start().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_valid_token_is_accepted_and_its_claims_reach_the_backend() {
    let backend = Backend::start(|_| (200, "hello".to_owned())).await;
    let (key, stranger) = (SigningKey::new("one"), SigningKey::new("one"));
    let issuer = Issuer::start(&[&key]).await;
    let cluster = with_tokens(&backend, &format!("jwks_uri: \"{}\"", issuer.url())).await;
    let good = key.token(&claims(json!({})));
    let bearer = format!("Bearer {good}");

    let (mut client, _) =
        cluster.handshake("/dev?a=1", &[("authorization", &bearer)]).await.unwrap();
    let connect = backend.event().await;
    let context = &connect["requestContext"]["authorizer"];
    assert_eq!((&context["principalId"], &context["plan"]), (&json!("ada"), &json!("paid")));
    assert_eq!((&context["level"], &context["roles"]), (&json!("7"), &json!(r#"["a"]"#)));
    assert!(!connect.to_string().contains(&good), "the event must not contain the token");
    client.send("hi").await;
    assert_eq!(client.text().await, "hello");
    assert_eq!(backend.event().await["requestContext"]["authorizer"], *context);
    client.close().await;
    let disconnect = backend.event().await;
    assert_eq!(disconnect["requestContext"]["authorizer"]["principalId"], "ada");

    let path = format!("/dev?a=1&access_token={good}&b=2");
    let (_by_query, _) = cluster.handshake(&path, &[]).await.unwrap();
    let connect = backend.event_of("CONNECT").await;
    assert_eq!(connect["queryStringParameters"], json!({ "a": "1", "b": "2" }));

    let offered = format!("bearer, bearer.{good}");
    let (_by_subprotocol, answered) =
        cluster.handshake("/dev", &[("sec-websocket-protocol", &offered)]).await.unwrap();
    assert_eq!(answered["sec-websocket-protocol"], "bearer");
    let connect = backend.event_of("CONNECT").await;
    assert_eq!(header(&connect, "sec-websocket-protocol"), "bearer");
    // A browser rejects a 101 that selects no subprotocol, and the response must not contain the token.
    let alone = format!("bearer.{good}");
    let refused = cluster.handshake("/dev", &[("sec-websocket-protocol", &alone)]).await.err();
    let refused = refused.expect("the handshake is rejected");
    assert_eq!(refused.status, 400);
    let why = refused.body["message"].as_str().unwrap();
    assert!(why.starts_with("Offer another subprotocol"), "{why}");
    assert_eq!(backend.drain().await, [] as [Value; 0], "the backend must not be called");

    let not = |change: Value| key.token(&claims(change));
    let (header, rest) = good.split_once('.').unwrap();
    let (payload, _) = rest.split_once('.').unwrap();
    let refused = [
        ("the client sent no token", String::new(), 401),
        ("an unknown key", format!("eyJhbGciOiJSUzI1NiIsImtpZCI6Im5ldyJ9.{rest}"), 401),
        ("the token has expired", not(json!({ "exp": now_s() - 60 })), 401),
        ("`exp` is in milliseconds", not(json!({ "exp": now_s() * 1000 })), 401),
        ("the token is malformed", "nonsense".to_owned(), 401),
        ("the claim `exp` has the wrong type", not(json!({ "exp": null })), 401),
        ("the token is not valid yet", not(json!({ "nbf": now_s() + 60 })), 401),
        ("is from another issuer", not(json!({ "iss": "https://issuer.example" })), 401),
        ("is for another audience", not(json!({ "aud": "shop" })), 401),
        ("has none of the required scopes", not(json!({ "scope": "read" })), 403),
        ("signature is invalid", stranger.token(&claims(json!({}))), 401),
        ("signature is invalid", format!("{header}.{payload}."), 401),
        ("algorithm is not accepted", format!("eyJhbGciOiJub25lIn0.{payload}."), 401),
    ];
    assert_refused(&cluster, &refused).await;
    assert_expires_after_leeway(&cluster, &key).await;
    let long = format!("Bearer {}", "a".repeat(9000));
    assert_eq!(status_of(&cluster, "/dev", &[("authorization", &long)]).await, 401);
    let refused = cluster.handshake("/dev", &[]).await.err().unwrap();
    assert_eq!(refused.body["message"], "Unauthorized");
    assert!(refused.headers.contains_key("content-length"));
    let log = cluster.await_log(0, "the token has expired").await;
    assert_eq!(log.matches("fetched the keys").count(), 1, "unchanged keys are not logged");
    assert!(!log.contains(payload), "tokens are not logged");
    let says_why = |line: &str| line.contains(" INFO ") && line.contains("the token has expired");
    assert!(log.lines().any(says_why), "{log}");
}

/// Clients do not learn why their token was rejected. The access log has the reason.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_may_use_a_token_or_a_session_cookie() {
    let sessions = Backend::start(|event| {
        let cookie = event["headers"]["cookie"].as_str().unwrap_or_default();
        let effect = if cookie == "session=ada" { "Allow" } else { "Deny" };
        let policy = json!({
            "Version": "2012-10-17",
            "Statement": [{ "Action": "execute-api:Invoke", "Effect": effect, "Resource": "*" }],
        });
        (200, json!({ "principalId": "by-cookie", "policyDocument": policy }).to_string())
    })
    .await;
    let backend = Backend::start(|_| (200, String::new())).await;
    let key = SigningKey::new("one");
    let issuer = Issuer::start(&[&key]).await;
    let keys = format!("jwks_uri: \"{}\"", issuer.url());
    let cluster = with_changed_tokens(&backend, &keys, |apis| {
        let cookie = format!(
            "authorizers:\n      session:\n        authorizer_type: REQUEST\n        \
             authorizer_uri: \"{}\"\n        identity_source: [route.request.header.cookie]\n",
            sessions.url()
        );
        apis.replace("authorization_type: JWT", "authorization_type: ANY")
            .replace("authorizer_id: tokens", "authorizer_ids: [tokens, session]")
            .replace("authorization_scopes: [admin, write]", "")
            .replace("close_when_token_expires: true", "authorization_scopes: [admin, write]")
            .replace("authorizers:\n", &cookie)
    })
    .await;
    let bearer = format!("Bearer {}", key.token(&claims(json!({}))));
    let without_scope = format!("Bearer {}", key.token(&claims(json!({ "scope": "read" }))));
    for (headers, user) in [
        (&[("authorization", &*bearer)][..], Ok("ada")),
        (&[("authorization", &*without_scope)], Err(403)),
        (&[("cookie", "session=ada")], Ok("by-cookie")),
        (&[("authorization", "Bearer x"), ("cookie", "session=ada")], Ok("by-cookie")),
        (&[("authorization", "Bearer x"), ("cookie", "session=eve")], Err(403)),
        (&[("authorization", "Bearer x")], Err(401)),
        (&[], Err(401)),
    ] {
        let connected = cluster.handshake("/dev", headers).await;
        match user {
            Ok(user) => {
                let event = backend.event_of("CONNECT").await;
                assert_eq!(event["requestContext"]["authorizer"]["principalId"], user);
            }
            Err(status) => assert_eq!(connected.err().unwrap().status, status, "{headers:?}"),
        }
    }
    // A browser needs a subprotocol, whichever authorizer accepts it.
    for token in [claims(json!({})), claims(json!({ "exp": now_s() - 60 }))] {
        let offered = format!("bearer, bearer.{}", key.token(&token));
        let headers = [("sec-websocket-protocol", &*offered), ("cookie", "session=ada")];
        let (_, answered) = cluster.handshake("/dev", &headers).await.unwrap();
        assert_eq!(answered["sec-websocket-protocol"], "bearer");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clients_of_one_issuer_do_not_depend_on_the_keys_of_another() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let key = SigningKey::new("one");
    let issuer = Issuer::start(&[&key]).await;
    let other = Issuer::start(&[]).await;
    other.break_down();
    let keys = format!("jwks_uri: \"{}\"", issuer.url());
    let cluster = with_changed_tokens(&backend, &keys, |apis| {
        let first = format!(
            "authorizers:\n      other:\n        jwt_configuration: \
             {{ issuer: other, audience: [chat], jwks_uri: \"{}\" }}\n",
            other.url()
        );
        apis.replace("authorization_type: JWT", "authorization_type: ANY")
            .replace("authorizer_id: tokens", "authorizer_ids: [other, tokens]")
            .replace("authorizers:\n", &first)
    })
    .await;
    for (change, status, fetches) in [
        (json!({}), 101, 0),
        (json!({ "exp": now_s() - 60 }), 401, 0),
        (json!({ "scope": "read" }), 403, 0),
        (json!({ "iss": "unknown" }), 401, 0),
        (json!({ "iss": "other" }), 500, 1),
    ] {
        let bearer = format!("Bearer {}", key.token(&claims(change.clone())));
        let answered = status_of(&cluster, "/dev", &[("authorization", &bearer)]).await;
        assert_eq!((answered, other.request_count()), (status, fetches), "{change}");
    }
}

async fn assert_refused(cluster: &Cluster, refused: &[(&str, String, u16)]) {
    for (reason, token, status) in refused {
        let bearer = format!("Bearer {token}");
        let headers = [("authorization", &*bearer)];
        let headers = if token.is_empty() { &[][..] } else { &headers[..] };
        assert_eq!(status_of(cluster, "/dev", headers).await, *status, "{reason}");
    }
    let reasons = eventually("an access log", || async {
        let log = std::fs::read_to_string(cluster.folder().join("access.log")).ok()?;
        let is_of_a_token = |line: &&str| line.contains(" 401 ") || line.contains(" 403 ");
        let lines = log.lines().filter(is_of_a_token);
        let lines: Vec<_> = lines.map(str::to_owned).collect();
        (lines.len() == refused.len()).then_some(lines)
    })
    .await;
    for ((reason, ..), line) in refused.iter().zip(&reasons) {
        assert_eq!(line.matches(reason).count(), 2, "{reason}: {line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn issuer_keys_are_fetched_on_demand_and_kept_during_an_outage() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let (old, new) = (SigningKey::new("old"), SigningKey::new("new"));
    let issuer = Issuer::start(&[&old]).await;
    issuer.break_down();
    let cluster = with_tokens(&backend, &format!("jwks_uri: \"{}\"", issuer.url())).await;
    assert_eq!(issuer.request_count(), 0, "keys are fetched only when needed");
    let [by_old, by_new] =
        [&old, &new].map(|key| format!("Bearer {}", key.token(&claims(json!({})))));
    let handshake_by =
        async |token: &str| status_of(&cluster, "/dev", &[("authorization", token)]).await;
    assert_eq!(handshake_by(&by_old).await, 500, "without keys, clients are rejected");
    let failures = cluster.await_failures(0, 1).await;
    assert_eq!(failures, [(FailureReason::Authorizer, "$connect".to_owned())]);
    issuer.publish(&[&old]);
    assert_eq!(handshake_by(&by_old).await, 101);
    assert_eq!(issuer.request_count(), 2);
    assert_eq!(handshake_by(&by_old).await, 101);
    assert_eq!(issuer.request_count(), 2, "keys are cached");

    issuer.publish(&[&old, &new]);
    assert_eq!(handshake_by(&by_new).await, 101, "an unknown key causes another fetch");
    assert_eq!(issuer.request_count(), 3);
    issuer.break_down();
    let made_up = SigningKey::new("made up").token(&claims(json!({})));
    for _ in 0..20 {
        assert_eq!(handshake_by(&format!("Bearer {made_up}")).await, 401);
    }
    assert!(
        issuer.request_count() <= 5,
        "clients caused too many fetches: {}",
        issuer.request_count()
    );
    assert_eq!(handshake_by(&by_new).await, 101, "cached keys stay valid while the issuer is down");
    assert_eq!(handshake_by(&by_old).await, 101);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_from_a_file_are_reloaded_when_it_changes() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let (old, new) = (SigningKey::new("old"), SigningKey::new("new"));
    let folder = tempfile::TempDir::new().unwrap();
    let file = folder.path().join("keys.json");
    let write = |key: &SigningKey| {
        std::fs::write(&file, posthorn_chaos::issuer::key_set(&[key]).to_string()).unwrap();
    };
    write(&old);
    let cluster = with_tokens(&backend, &format!("jwks_file: \"{}\"", file.display())).await;
    let [by_old, by_new] =
        [&old, &new].map(|key| format!("Bearer {}", key.token(&claims(json!({})))));
    let handshake_by =
        async |token: &str| status_of(&cluster, "/dev", &[("authorization", token)]).await;
    std::fs::write(&file, "{").unwrap();
    assert_eq!(handshake_by(&by_old).await, 101, "the last valid keys apply");
    write(&new);
    assert_eq!(handshake_by(&by_new).await, 101);
    assert_eq!(handshake_by(&by_old).await, 401, "the file no longer contains the key");
}

/// How to sign a handshake.
#[derive(Clone, Copy)]
struct Signing<'a> {
    key: &'a str,
    secret: &'a str,
    region: &'a str,
    service: &'a str,
    /// Relative to now.
    at_s: i64,
    expires_s: u32,
    /// The path that is signed, which may differ from the requested one.
    path: &'a str,
}

const SIGNING: Signing<'_> = Signing {
    key: "AKIDADA",
    secret: SECRET,
    region: REGION,
    service: "execute-api",
    at_s: 0,
    expires_s: 60,
    path: "/dev",
};

impl Signing<'_> {
    /// Calls `sign` with this request.
    fn by<T>(
        &self,
        host: &str,
        sign: impl FnOnce(&sigv4::Request<'_>, &Credentials<'_>, &Scope<'_>, u64) -> T,
    ) -> T {
        let headers = &[("host", host.as_bytes())];
        let request =
            sigv4::Request { method: "GET", path: self.path, query: "a=b%20c", headers, body: &[] };
        let credentials = Credentials {
            access_key_id: self.key,
            secret_access_key: self.secret,
            session_token: None,
        };
        let scope = Scope { region: self.region, service: self.service };
        let now_ms = now_s().strict_add_signed(self.at_s) * 1000;
        sign(&request, &credentials, &scope, now_ms)
    }

    async fn in_headers(
        &self,
        cluster: &Cluster,
    ) -> Result<(Client, HeaderMap), HandshakeRejection> {
        let host = cluster.node(0).at("edge").to_string();
        let headers = self.by(&host, aws_signer::sign);
        let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, &**value)).collect();
        cluster.handshake(&format!("{}?a=b%20c", self.path), &headers).await
    }

    async fn in_query(&self, cluster: &Cluster) -> Result<(Client, HeaderMap), HandshakeRejection> {
        let host = cluster.node(0).at("edge").to_string();
        cluster.handshake(&format!("{}?{}", self.path, self.presigned(&host)), &[]).await
    }

    fn presigned(&self, host: &str) -> String {
        self.by(host, |request, credentials, scope, now_ms| {
            aws_signer::presign(request, credentials, scope, now_ms, self.expires_s)
        })
    }
}

/// The status, AWS's name of the error, and the message.
fn reported(refused: &HandshakeRejection) -> (u16, &str, &str) {
    let name = refused.headers.get("x-amzn-errortype").map_or("", |name| name.to_str().unwrap());
    let message = refused.body["message"].as_str().or(refused.body["Message"].as_str());
    (refused.status, name, message.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_handshakes_of_configured_principals_are_accepted() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let cluster = with_signers(&backend).await;
    let (mut client, _) = SIGNING.in_headers(&cluster).await.unwrap();
    let identity = backend.event_of("CONNECT").await["requestContext"]["identity"].clone();
    let expected = json!({
        "accountId": "123456789012", "caller": "ada", "user": "ada", "accessKey": "AKIDADA",
        "userArn": "arn:aws:iam::123456789012:user/ada", "sourceIp": identity["sourceIp"],
    });
    assert_eq!(identity, expected);
    client.close().await;
    let disconnect = backend.event_of("DISCONNECT").await;
    assert_eq!(disconnect["requestContext"]["identity"], expected);
    SIGNING.in_query(&cluster).await.unwrap();
    let connect = backend.event_of("CONNECT").await;
    assert_eq!(connect["queryStringParameters"]["a"], "b c");
    SIGNING.in_query(&cluster).await.unwrap();

    let eve = Signing { key: "AKIDEVE", ..SIGNING };
    eve.in_query(&cluster).await.unwrap();
    backend.drain().await;
    let why = denied(&cluster, Signing { path: "/other", ..eve }).await;
    assert!(why.ends_with(" with an explicit deny in an identity-based policy"), "{why}");
    let why = denied(&cluster, Signing { key: "AKIDBOB", ..SIGNING }).await;
    let expected = "User: arn:aws:iam::123456789012:user/bob is not authorized to perform: \
        execute-api:Invoke on resource: arn:aws:execute-api:eu-west-1:********9012:chat/dev/$connect \
        because no identity-based policy allows the execute-api:Invoke action";
    assert_eq!(why, expected);
    denied(&cluster, Signing { path: "/other", ..SIGNING }).await;
    assert_eq!(connects(&backend).await, 0, "a denied client must not cause a $connect event");
    assert!(!cluster.node(0).log().contains(SECRET));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_operators_learn_which_resources_a_mismatched_policy_allows() {
    let statement = json!({ "Effect": "Allow", "Action": "*", "Resource": "arn:*:k7q2/dev/*" });
    let response = json!({ "principalId": "ann", "policyDocument": { "Statement": statement } });
    let authorizer = Backend::start(move |_| (200, response.to_string())).await;
    let api = json!({
        "routes": { "$connect": { "authorizer_id": "own" } },
        "authorizers": { "own": { "authorizer_uri": authorizer.url() } },
        "stages": { "dev": { "clients": ["plain"] } },
    });
    let cluster = Cluster::of(1).apis(format!("apis: {{ chat: {api} }}\n")).start().await;
    let refused = cluster.handshake("/dev", &[]).await.err().unwrap();
    assert!(refused.status == 403 && !refused.body.to_string().contains("k7q2"));

    cluster.await_failures(0, 1).await;
    let listed = cluster.admin(0).await.list_failures(ListFailuresRequest::default()).await;
    let failures = listed.unwrap().into_inner().failures;
    let expected = "the policy must allow arn:aws:execute-api:us-east-1:000000000000:chat/dev/$connect, \
                    but allows arn:*:k7q2/dev/*";
    assert_eq!(failures[0].requests[0].error, expected);
}

/// The number of `$connect` events since the last call.
async fn connects(backend: &Backend) -> usize {
    let events = backend.drain().await;
    events.iter().filter(|event| event["requestContext"]["eventType"] == "CONNECT").count()
}

/// Signs correctly as a principal that may not connect, and returns the error message.
async fn denied(cluster: &Cluster, signing: Signing<'_>) -> String {
    let refused = signing.in_headers(cluster).await.err().unwrap();
    let (status, name, message) = reported(&refused);
    assert_eq!((status, name), (403, "AccessDeniedException"), "{message}");
    assert!(refused.body["Message"].is_string());
    message.to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_signatures_are_rejected_with_the_errors_of_aws() {
    let backend = Backend::start(|_| (200, String::new())).await;
    let cluster = with_signers(&backend).await;
    let refused = cluster.handshake("/dev", &[]).await.err().unwrap();
    let missing = (403, "MissingAuthenticationTokenException", "Missing Authentication Token");
    assert_eq!(reported(&refused), missing);
    assert_eq!(refused.body, json!({ "message": "Missing Authentication Token" }));
    const INVALID: &str = "InvalidSignatureException";
    for (signing, name, begin) in [
        (Signing { secret: "other", ..SIGNING }, INVALID, "The request signature we calculated"),
        (Signing { at_s: 400, ..SIGNING }, INVALID, "Signature not yet current: "),
        (Signing { region: "us-east-1", ..SIGNING }, INVALID, "Credential should be scoped to a"),
        (Signing { service: "lambda", ..SIGNING }, INVALID, "Credential should be scoped to corr"),
        (Signing { key: "AKIDNONE", ..SIGNING }, "UnrecognizedClientException", "The security"),
    ] {
        for refused in [signing.in_headers(&cluster).await, signing.in_query(&cluster).await] {
            let refused = refused.err().unwrap();
            let (status, reported, message) = reported(&refused);
            assert_eq!((status, reported), (403, name), "{message}");
            assert!(message.starts_with(begin), "{message}");
        }
    }
    let late = Signing { at_s: -400, ..SIGNING };
    let refused = late.in_headers(&cluster).await.err().unwrap();
    assert!(reported(&refused).2.starts_with("Signature expired: "), "{refused:?}");
    let refused = late.in_query(&cluster).await.err().unwrap();
    assert!(
        reported(&refused).2.starts_with("Signature expired: "),
        "after X-Amz-Expires: {refused:?}"
    );
    Signing { expires_s: 3600, ..late }.in_query(&cluster).await.unwrap();

    let path = format!("/dev?{}", SIGNING.presigned("any")).replace("Headers=host", "Headers=");
    let refused = cluster.handshake(&path, &[]).await.err().unwrap();
    assert!(reported(&refused).2.starts_with("'Host' or ':authority' must be"), "{refused:?}");
    let host = cluster.node(0).at("edge").to_string();
    let path = format!("/dev?{}", SIGNING.presigned(&host));
    for path in [path.replace("a=b", "a=c"), path.replace("/dev", "/chat/dev")] {
        let refused = cluster.handshake(&path, &[]).await.err().unwrap();
        assert_eq!(reported(&refused).1, INVALID, "the signature is for another request");
    }
    let signature = [("authorization", "AWS4-HMAC-SHA256 Credential=a")];
    let refused = cluster.handshake(&path, &signature).await.err().unwrap();
    assert!(reported(&refused).2.starts_with("Found both 'X-Amz-Algorithm'"), "{refused:?}");
    let refused = cluster.handshake("/dev", &signature).await.err().unwrap();
    assert_eq!(reported(&refused).1, "IncompleteSignatureException");
    let stranger = [("origin", "null")];
    let refused = cluster.handshake(&path, &stranger).await.err().unwrap();
    assert_eq!(
        reported(&refused),
        (403, "", "Forbidden"),
        "the origin is checked before the signature"
    );
    assert_eq!(connects(&backend).await, 1, "only the valid request connects");
}
