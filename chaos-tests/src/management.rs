//! A client for the `@connections` API that can send valid and invalid requests.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::{HeaderMap, Request};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use posthorn_auth::sigv4::{self, Credentials, Scope};

use crate::within;

/// A client of one node's `@connections` API.
#[derive(Clone)]
pub struct ManagementClient {
    address: SocketAddr,
    /// The value of the `Host` header.
    host: String,
    client: HttpClient<HttpConnector, Full<Bytes>>,
    /// The value of the `Authorization` header, which is added to each request.
    authorization: Option<String>,
    /// The ID and the secret of the access key that signs each request.
    key: Option<(String, String)>,
}

/// A response as received.
#[derive(Debug)]
pub struct ManagementResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: String,
}

impl ManagementClient {
    pub fn new(address: SocketAddr) -> ManagementClient {
        let client = HttpClient::builder(TokioExecutor::new()).build_http();
        ManagementClient {
            address,
            host: address.to_string(),
            client,
            authorization: None,
            key: None,
        }
    }

    /// Uses another host name.
    #[must_use]
    pub fn as_host(mut self, host: &str) -> ManagementClient {
        host.clone_into(&mut self.host);
        self
    }

    /// Uses HTTP/2.
    #[must_use]
    pub fn by_http_2(mut self) -> ManagementClient {
        self.client = HttpClient::builder(TokioExecutor::new()).http2_only(true).build_http();
        self
    }

    #[must_use]
    pub fn with_token(mut self, token: &str) -> ManagementClient {
        self.authorization = Some(format!("Bearer {token}"));
        self
    }

    /// Signs each request.
    #[must_use]
    pub fn with_key(mut self, id: &str, secret: &str) -> ManagementClient {
        self.key = Some((id.to_owned(), secret.to_owned()));
        self
    }

    pub async fn get(&self, path: &str) -> ManagementResponse {
        self.call("GET", path, &[], b"").await
    }

    pub async fn post(&self, path: &str, body: &[u8]) -> ManagementResponse {
        self.call("POST", path, &[], body).await
    }

    pub async fn delete(&self, path: &str) -> ManagementResponse {
        self.call("DELETE", path, &[], b"").await
    }

    /// Sends a request with the client's credentials.
    ///
    /// # Panics
    ///
    /// If there is no response.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> ManagementResponse {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", self.address))
            .header("host", &self.host);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization);
        }
        for (name, value) in self.signature(method, path, headers, body, now_ms()) {
            request = request.header(name, value);
        }

        let body = Full::new(Bytes::copy_from_slice(body));
        let request = request.body(body).expect("a request");
        let response = within("an answer", self.client.request(request)).await;
        let (head, body) = response.expect("the node answers").into_parts();
        let body = within("a body", body.collect()).await.expect("a complete body").to_bytes();
        ManagementResponse {
            status: head.status.as_u16(),
            headers: head.headers,
            body: String::from_utf8_lossy(&body).into_owned(),
        }
    }

    /// Returns the headers that sign a request, or none if the client has no key.
    pub fn signature(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
        now_ms: u64,
    ) -> Vec<(&'static str, String)> {
        let Some((id, secret)) = &self.key else { return Vec::new() };
        let mut signed = vec![("host", self.host.as_bytes())];
        signed.extend(headers.iter().map(|(name, value)| (*name, value.as_bytes())));
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let request = sigv4::Request { method, path, query, headers: &signed, body };
        let credentials =
            Credentials { access_key_id: id, secret_access_key: secret, session_token: None };
        let scope = Scope { region: "eu-west-1", service: "execute-api" };
        crate::aws_signer::sign(&request, &credentials, &scope, now_ms)
    }
}

impl ManagementResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The status, the error type and the body.
    pub fn parts(&self) -> (u16, &str, &str) {
        (self.status, self.header("x-amzn-errortype").unwrap_or_default(), &self.body)
    }
}

pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970");
    u64::try_from(since.as_millis()).expect("it is before the year 584,942,417")
}
