//! The backends of all stages. They handle events as Lambda functions or over HTTP, and push a
//! message to a user every two seconds.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use parking_lot::Mutex;
use posthorn_chaos::management::ManagementClient;
use posthorn_chaos::signers::SECRET;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::cases::Incident;
use super::site::{Balancer, Onset};

pub const BACKEND_TOKEN: &str = "the backend's token";
/// Its principal may post only in stages named `dev`.
pub const STAGING_TOKEN: &str = "the token of staging";
pub const ACCESS_KEY_ID: &str = "AKIDBACKEND";
pub const SUBPROTOCOL: &str = "chat.v1";

pub struct Backend {
    onset: Arc<Onset>,
    incidents: HashMap<String, Incident>,
    connections: Mutex<HashMap<String, Connections>>,
}

/// The connection IDs that the backend of one API has stored.
#[derive(Default)]
struct Connections {
    open: VecDeque<String>,
    /// Those that have subscribed, but are not in the group yet.
    subscribing: Vec<String>,
    last_ended: Option<String>,
}

impl Backend {
    pub fn new(onset: Arc<Onset>) -> Arc<Backend> {
        let incidents = Incident::all().map(|incident| (incident.api(), incident)).collect();
        Arc::new(Backend { onset, incidents, connections: Mutex::default() })
    }

    pub fn router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/2015-03-31/functions/{function}/invocations", post(invoke))
            .route("/events", post(verify))
            .with_state(self.clone())
    }

    /// Sends the posts or publishes of one stage, until the future is dropped.
    pub async fn push(self: Arc<Self>, incident: Incident, balancer: Arc<Balancer>) {
        let clients: Vec<_> = balancer.apis.iter().copied().map(ManagementClient::new).collect();
        for turn in 0..usize::MAX {
            sleep(Duration::from_secs(2)).await;
            let picked = balancer.pick(turn).await;
            let client = clients[picked.node].clone();
            match incident {
                Incident::AppNeverSubscribes | Incident::PublishesHaveUnknownToken => {
                    self.publish(incident, client).await;
                }
                _ => self.post(incident, client).await,
            }
        }
    }

    async fn publish(&self, incident: Incident, client: ManagementClient) {
        let api = incident.api();
        let client = client.with_token(match self.onset.current(incident) {
            Some(Incident::PublishesHaveUnknownToken) => "a token that no node has loaded",
            _ => BACKEND_TOKEN,
        });
        let group = format!("/{api}/prod/@groups/news");
        for id in self.with_connections(&api, |stored| std::mem::take(&mut stored.subscribing)) {
            client.call("PUT", &format!("{group}/connections/{id}"), &[], b"").await;
        }
        client.post(&group, b"news").await;
    }

    async fn post(&self, incident: Incident, client: ManagementClient) {
        let api = incident.api();
        let Some(id) = self.with_connections(&api, Connections::next_open) else { return };
        let path = format!("/{api}/prod/@connections/{id}");
        let client_with = |secret| client.clone().with_key(ACCESS_KEY_ID, secret);
        match self.onset.current(incident) {
            Some(Incident::BackendFallsSilent | Incident::BackendCannotReachNodes) => (),
            Some(Incident::PostsAreSignedWrongly) => {
                client_with("not the secret").post(&path, b"news").await;
            }
            Some(Incident::PostsRepeatStage) => {
                client_with(SECRET).post(&format!("/prod/prod/@connections/{id}"), b"news").await;
            }
            Some(Incident::PostsHaveAnotherStagesToken) => {
                let method = "/posthorn.v1.ConnectionService/PostToConnection";
                let headers = [("content-type", "application/json")];
                let request = json!({ "connectionId": id, "text": "news" }).to_string();
                let client = client.clone().with_token(STAGING_TOKEN);
                client.call("POST", method, &headers, request.as_bytes()).await;
            }
            Some(Incident::PostsComeTooLate) => {
                let ended = self.with_connections(&api, |stored| stored.last_ended.clone());
                let late = format!("/{api}/prod/@connections/{}", ended.unwrap());
                for path in [&late, &late, &late, &path] {
                    client_with(SECRET).post(path, b"news").await;
                }
            }
            _ => {
                client_with(SECRET).post(&path, b"news").await;
            }
        }
    }

    /// Returns the incident that the API of an event has by now.
    fn incident_of(&self, event: &Value) -> Option<Incident> {
        self.onset.current(self.incidents[event["requestContext"]["apiId"].as_str().unwrap()])
    }

    /// Stores or deletes the connection ID of an event.
    fn on_event(&self, event: &Value) {
        let context = &event["requestContext"];
        let id = context["connectionId"].as_str().unwrap().to_owned();
        self.with_connections(
            context["apiId"].as_str().unwrap(),
            |stored| match context["routeKey"].as_str().unwrap() {
                "$connect" => stored.open.push_back(id),
                "subscribe" => stored.subscribing.push(id),
                "$disconnect" => {
                    stored.open.retain(|open| *open != id);
                    stored.last_ended = Some(id);
                }
                _ => (),
            },
        );
    }

    fn with_connections<T>(&self, api: &str, access: impl FnOnce(&mut Connections) -> T) -> T {
        access(self.connections.lock().entry(api.to_owned()).or_default())
    }
}

impl Connections {
    fn next_open(&mut self) -> Option<String> {
        let id = self.open.pop_front()?;
        self.open.push_back(id.clone());
        Some(id)
    }
}

/// Lambda's Invoke API.
async fn invoke(
    State(backend): State<Arc<Backend>>,
    Path(function): Path<String>,
    event: String,
) -> Response {
    let event: Value = serde_json::from_str(&event).unwrap();
    let incident = backend.incident_of(&event);
    if function == "authorizer" {
        return authorize(&event, incident).into_response();
    }

    let mut response = json!({ "statusCode": 200 });
    match (incident, event["requestContext"]["eventType"].as_str().unwrap()) {
        (Some(Incident::FunctionCrashes), "CONNECT") => {
            let error = json!({
                "errorType": "Runtime.ImportModuleError",
                "errorMessage": "Unable to import module 'handler'",
            });
            return ([("x-amz-function-error", "Unhandled")], Json(error)).into_response();
        }
        (Some(Incident::FunctionMayOnlyConnect), "MESSAGE" | "DISCONNECT") => {
            let kind = [("x-amzn-errortype", "AccessDeniedException")];
            let body = Json(json!({ "message": "not authorized to invoke the function" }));
            return (StatusCode::FORBIDDEN, kind, body).into_response();
        }
        (Some(Incident::BackendCannotReachNodes), "MESSAGE") => {
            sleep(Duration::from_secs(60)).await;
        }
        (Some(Incident::SubprotocolIsNotSelected), _) => (),
        (_, "CONNECT") => response["headers"] = json!({ "Sec-WebSocket-Protocol": SUBPROTOCOL }),
        _ => (),
    }
    backend.on_event(&event);
    Json(response).into_response()
}

fn authorize(event: &Value, incident: Option<Incident>) -> Json<Value> {
    let mut resource = event["methodArn"].as_str().unwrap().to_owned();
    if incident == Some(Incident::PolicyMissesConnect) {
        resource = resource.replace("$connect", "*/*");
    }
    let statement =
        json!({ "Action": "execute-api:Invoke", "Effect": "Allow", "Resource": resource });
    let policy = json!({ "Version": "2012-10-17", "Statement": [statement] });
    Json(json!({ "principalId": "ann", "policyDocument": policy }))
}

/// An HTTP backend. With a wrong secret, it responds as Posthorn's libraries do.
async fn verify(State(backend): State<Arc<Backend>>, Json(event): Json<Value>) -> Response {
    if backend.incident_of(&event) == Some(Incident::SigningSecretDiffers) {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    backend.on_event(&event);
    [("sec-websocket-protocol", SUBPROTOCOL)].into_response()
}
