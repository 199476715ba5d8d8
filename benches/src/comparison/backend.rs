//! The backend that Posthorn and Centrifugo call, by HTTP and by gRPC.
//!
//! It gives a connecting client the user and the group that the client names, and answers every request with [`reply`].

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use axum::response::IntoResponse;
use axum::routing::{MethodRouter, post};
use axum::{Json, Router};
use bytes::Bytes;
use posthorn_proto::v1::HandleEventResponse;
use posthorn_proto::v1::handle_event_response::Payload;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::transport::Server;

use super::grpc;
use super::readers::payload;

/// Dropping it ends the servers.
pub struct Backend {
    pub http: SocketAddr,
    pub grpc: SocketAddr,
    _tasks: JoinSet<io::Result<()>>,
}

/// The response of Centrifugo's proxy method `RPC`.
#[derive(Clone, prost::Message)]
struct RpcResponse {
    #[prost(message, optional, tag = "1")]
    result: Option<RpcResult>,
}

#[derive(Clone, prost::Message)]
struct RpcResult {
    /// JSON.
    #[prost(bytes = "bytes", tag = "1")]
    data: Bytes,
}

pub fn reply() -> String {
    payload(0)
}

impl Backend {
    pub async fn start() -> io::Result<Backend> {
        let http_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let grpc_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (http, grpc) = (http_listener.local_addr()?, grpc_listener.local_addr()?);
        let mut _tasks = JoinSet::new();
        _tasks.spawn(axum::serve(http_listener, http_routes()).into_future());
        _tasks.spawn(grpc::serve(Server::builder(), grpc_listener, grpc_methods()));
        Ok(Backend { http, grpc, _tasks })
    }
}

fn http_routes() -> Router {
    Router::new()
        .route("/posthorn/connect", post(posthorn_connect))
        .route("/posthorn/request", constant(reply()))
        .route("/centrifugo/connect", post(centrifugo_connect))
        .route("/centrifugo/subscribe", constant(json!({ "result": {} }).to_string()))
        .route(
            "/centrifugo/request",
            constant(json!({ "result": { "data": reply() } }).to_string()),
        )
}

fn grpc_methods() -> Router {
    let posthorn =
        HandleEventResponse { payload: Some(Payload::Text(reply())), ..Default::default() };
    let data = json!(reply()).to_string().into();
    let centrifugo = RpcResponse { result: Some(RpcResult { data }) };
    Router::new()
        .route("/posthorn.v1.IntegrationService/HandleEvent", grpc::constant::<(), _>(posthorn))
        .route(
            "/centrifugal.centrifugo.proxy.CentrifugoProxy/RPC",
            grpc::constant::<(), _>(centrifugo),
        )
}

fn constant(body: String) -> MethodRouter {
    let body = Bytes::from(body);
    post(move |_request: Bytes| async move { body })
}

async fn posthorn_connect(Json(event): Json<Value>) -> impl IntoResponse {
    let header = |name, parameter: &str| {
        event["queryStringParameters"][parameter].as_str().map(|value| [(name, value.to_owned())])
    };
    (header("posthorn-user-id", "user"), header("posthorn-groups", "group"), ())
}

async fn centrifugo_connect(Json(request): Json<Value>) -> Json<Value> {
    let Some(named) = request.get("data") else { return Json(json!({})) };
    Json(json!({ "result": { "user": named["user"], "channels": [named["group"]] } }))
}
