//! Signs requests with the AWS SDK for Rust, which shares no code with the nodes' verifier.

use std::time::{Duration, UNIX_EPOCH};

use aws_sigv4::http_request::{
    self, SignableBody, SignableRequest, SignatureLocation, SigningInstructions, SigningSettings,
};
use aws_sigv4::sign::v4::SigningParams;
use posthorn_auth::sigv4::{Credentials, Request, Scope};

/// Returns the headers that sign a request.
pub fn sign(
    request: &Request<'_>,
    credentials: &Credentials<'_>,
    scope: &Scope<'_>,
    now_ms: u64,
) -> Vec<(&'static str, String)> {
    let settings = SigningSettings::default();
    let (headers, _) = instructions(request, credentials, scope, now_ms, settings).into_parts();
    headers.iter().map(|header| (header.name(), header.value().to_owned())).collect()
}

/// Returns the query of a presigned URL, which includes that of the request.
pub fn presign(
    request: &Request<'_>,
    credentials: &Credentials<'_>,
    scope: &Scope<'_>,
    now_ms: u64,
    expires_s: u32,
) -> String {
    let mut settings = SigningSettings::default();
    settings.signature_location = SignatureLocation::QueryParams;
    settings.expires_in = Some(Duration::from_secs(expires_s.into()));
    let mut url = hyper::Request::get(target(request)).body(()).expect("a valid URL");
    instructions(request, credentials, scope, now_ms, settings).apply_to_request_http1x(&mut url);
    url.uri().query().expect("a signature").to_owned()
}

fn instructions(
    request: &Request<'_>,
    credentials: &Credentials<'_>,
    scope: &Scope<'_>,
    now_ms: u64,
    settings: SigningSettings,
) -> SigningInstructions {
    let identity = aws_credential_types::Credentials::new(
        credentials.access_key_id,
        credentials.secret_access_key,
        credentials.session_token.map(str::to_owned),
        None,
        "test",
    )
    .into();
    let parameters = SigningParams::builder()
        .identity(&identity)
        .region(scope.region)
        .name(scope.service)
        .time(UNIX_EPOCH + Duration::from_millis(now_ms))
        .settings(settings)
        .build()
        .expect("all parameters are set")
        .into();
    let headers =
        request.headers.iter().map(|(name, value)| (*name, str::from_utf8(value).expect("UTF-8")));
    let body = SignableBody::Bytes(request.body);
    let signable =
        SignableRequest::new(request.method, target(request), headers, body).expect("a valid URL");
    let output = http_request::sign(signable, &parameters).expect("valid headers");
    output.into_parts().0
}

/// Returns the request's URL. Its host is not signed, because the request has the header `host`.
fn target(Request { path, query, .. }: &Request<'_>) -> String {
    let separator = if query.is_empty() { "" } else { "?" };
    format!("http://any{path}{separator}{query}")
}
