//! Reads the HTTP requests of one socket, until a request asks for a WebSocket or for server-sent
//! events. Backends may use the same port for calls of the `@connections` API, which this file
//! passes to the API's handler. It also responds to readiness probes, and serves the JavaScript
//! library.
//!
//! After an API call, the socket may stay open for the next request. A probe, a request for the
//! library or a rejected request ends it.
//!
//! *Permits* count a socket towards the listener's limits. A new socket holds a socket permit and a
//! handshake permit. It gives up the handshake permit once the caller of an API call has
//! authenticated. It keeps the socket permit during the call, and while it waits for the next
//! request. A handshake that follows calls needs both permits anew, like a new connection.
//!
//! A socket beyond the limits holds other permits instead: see `admission`.

use std::net::IpAddr;

use posthorn_api::{IDLE_MAX, IDLE_MIN, Remote};
use posthorn_api_gateway::proxies::{ForwardingChain, Proxies};
use posthorn_telemetry::Refused;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::permits::Permits;
use crate::request::{self, CallHead, EdgeRequest, HandshakeHead, HeadError, Headers};
use crate::response::{HttpResponse, count_rejection, reject};
use crate::transport::tcp::ByteStream;
use crate::{Edge, Peer, invalid_handshake, js_library, lingering_close};

/// The client that sent a request, as reported by trusted proxies.
pub(super) struct ClientOrigin {
    pub(super) ip: IpAddr,
    /// The client's `X-Forwarded-For`, followed by its address.
    pub(super) addresses: String,
    /// The port that the client has connected to.
    pub(super) port: String,
    /// Whether the client uses TLS.
    pub(super) is_secure: bool,
}

/// Handles requests until one is a *handshake*: a request for a WebSocket or for server-sent
/// events. Returns its head, and the bytes that follow it. Returns `None` if the socket must be
/// closed.
pub(super) async fn next_handshake<S: ByteStream>(
    edge: &Edge,
    stream: &mut S,
    peer: Peer,
    mut deadline: Instant,
    permits: &mut Permits,
) -> Option<(HandshakeHead, Vec<u8>)> {
    let mut has_carried_call = false;
    loop {
        let mut bytes = Vec::new();
        let read = request::read(stream, &mut bytes, edge.admission.head_limits());
        let read = tokio::select! {
            biased;
            read = tokio::time::timeout_at(deadline, read) => read,
            () = wait_for_shortage(edge), if has_carried_call => {
                // New sockets need the permit of this idle one, so close it. The caller may be
                // sending a request just now. The 503 tells it that the request had no effect, and
                // can be retried.
                edge.engine.metrics().api.idle_closed.increment(1);
                HttpResponse::empty(503).with_header("Retry-After", "1").send(stream).await;
                return None;
            }
        };

        if let Ok(Err(error)) = read {
            invalid_handshake::record(edge, peer, &bytes, error);
        }
        drop(bytes);

        match read {
            Ok(Ok(EdgeRequest::Handshake(head, following_bytes))) => {
                // A request that is no WebSocket handshake, but accepts any type of response (as
                // `curl` does), counts as a request for server-sent events. Only such a request has
                // `fault_without_events`: the reason why it is no WebSocket handshake. Reject it
                // for that reason if its address offers no events.
                if let Some(fault) = head.fault_without_events
                    && !has_event_stage(edge, &head)
                {
                    reject_head(edge, stream, fault).await;
                    return None;
                }
                if has_carried_call && let Err(reason) = readmit(edge, peer, permits) {
                    reject(edge, stream, reason, edge.admission.limit_response(reason)).await;
                    return None;
                }
                return Some((head, following_bytes));
            }
            // Boxed, so that the futures of handshakes stay small.
            Ok(Ok(EdgeRequest::Call(call))) => {
                Box::pin(handle_api_call(edge, stream, peer, call, permits)).await?;
            }
            Ok(Ok(EdgeRequest::Probe)) => {
                // The response gives no reason, because anybody can ask.
                let response = if edge.engine.is_ready() {
                    HttpResponse::message(200, "ready")
                } else {
                    HttpResponse::message(503, "not ready")
                };
                response.send(stream).await;
                return None;
            }
            Ok(Ok(EdgeRequest::Library { accepts_gzip })) => {
                js_library::response(accepts_gzip).send(stream).await;
                return None;
            }
            // An API caller closed its idle connection or let it time out. This needs no response.
            Err(_) | Ok(Err(HeadError::Ended)) if has_carried_call => return None,
            Ok(Err(error)) => {
                reject_head(edge, stream, error).await;
                return None;
            }
            // The first request has timed out.
            Err(_) => {
                // A socket that was accepted beyond a limit learns of that limit.
                match permits.exceeded {
                    Some(reason) => {
                        reject(edge, stream, reason, edge.admission.limit_response(reason)).await;
                    }
                    None => count_rejection(&edge.engine, Refused::TimedOut, None),
                }
                return None;
            }
        }

        // Only an API call gets here. Keep its socket open for the next request.
        deadline = Instant::now() + IDLE_MAX;
        has_carried_call = true;
    }
}

/// Whether the request's address belongs to a stage with server-sent events. If it names no API,
/// and several APIs have a stage of that name, it is enough that one of them has events. The
/// handshake later rejects the address, and says why.
fn has_event_stage(edge: &Edge, head: &HandshakeHead) -> bool {
    let is_sse = true;
    edge.engine.stages().for_plain_client(&head.host, &head.path, is_sse).is_some()
        || edge
            .engine
            .stages()
            .sharing(&head.host, &head.path)
            .iter()
            .any(|stage| stage.accepts_sse_clients)
}

/// Returns when an idle connection must close, because new sockets need its permit.
async fn wait_for_shortage(edge: &Edge) {
    tokio::time::sleep(IDLE_MIN).await;
    edge.admission.shortage.notified().await;
}

/// Handles a call of the `@connections` API. Returns `None` if the socket can carry no further
/// request.
async fn handle_api_call<S: ByteStream>(
    edge: &Edge,
    stream: &mut S,
    peer: Peer,
    call: CallHead,
    permits: &mut Permits,
) -> Option<()> {
    let Some(calls) = &edge.calls else {
        // This listener accepts no API calls. So treat the request as a failed WebSocket handshake.
        // `call.fault` says why it is not a valid one.
        reject_head(edge, stream, call.fault).await;
        return None;
    };

    let ClientOrigin { ip, is_secure, .. } = client_origin(&edge.proxies, &call.headers, peer);
    // The limits for new clients (sockets, handshakes, memory and rate) do not reject an API call.
    // Beyond them, it uses reserved permits. It is rejected only if those or the files run out.
    if let Err(reason) = edge.admission.admit_exempt(permits, ip) {
        reject(edge, stream, reason, edge.admission.limit_response(reason)).await;
        return None;
    }

    // The handler releases the handshake permit once the caller has authenticated.
    let handshake = permits.handshake.take();
    let can_reuse_socket =
        calls.answer(stream, &call.read, Remote { ip, is_secure }, handshake).await;
    if can_reuse_socket {
        return Some(());
    }
    lingering_close::close(stream).await;
    None
}

/// Acquires new permits for a handshake that follows API calls on the same socket. API calls may
/// exceed the limits, and a proxy may reuse their socket for a new client, to which the limits
/// apply.
fn readmit(edge: &Edge, peer: Peer, permits: &mut Permits) -> Result<(), Refused> {
    *permits = edge.admission.acquire_permits(peer.address.ip(), &edge.proxies)?;
    Ok(())
}

/// Finds out where a request comes from. The `X-Forwarded` headers count only if a trusted proxy
/// has sent them.
pub(super) fn client_origin(proxies: &Proxies, headers: &Headers, peer: Peer) -> ClientOrigin {
    let peer_ip = peer.address.ip();
    let no_proxies = Proxies::default();
    let proxies = if peer.may_have_proxy_headers { proxies } else { &no_proxies };

    let header_values = |wanted: &'static str| {
        headers
            .iter()
            .filter(move |(name, _)| name.eq_ignore_ascii_case(wanted))
            .map(|(_, value)| value.trim())
    };
    // Returns the last value of a header, if the peer is a trusted proxy.
    let trusted_header =
        |name| header_values(name).next_back().filter(|_| proxies.is_trusted(peer_ip));

    let ForwardingChain { client, forwarded_for } =
        proxies.chain(peer_ip, header_values("x-forwarded-for"));
    let port = trusted_header("x-forwarded-port").filter(|port| port.parse::<u16>().is_ok());
    ClientOrigin {
        ip: client,
        addresses: forwarded_for,
        port: port.map_or_else(|| peer.local.port().to_string(), str::to_owned),
        is_secure: match trusted_header("x-forwarded-proto") {
            Some("https" | "wss") => true,
            Some("http" | "ws") => false,
            Some(_) | None => peer.is_secure,
        },
    }
}

/// Rejects a request that is invalid or incomplete.
async fn reject_head<S: AsyncRead + AsyncWrite + Unpin>(
    edge: &Edge,
    stream: &mut S,
    error: HeadError,
) {
    let reason = match error {
        HeadError::Ended => Refused::ClientLeft,
        HeadError::Malformed(_) | HeadError::UrlTooLong | HeadError::HeadersTooLarge => {
            Refused::Malformed
        }
        HeadError::NotGet
        | HeadError::NotWebSocket
        | HeadError::UpgradeRemoved
        | HeadError::WrongVersion => Refused::NotWebSocket,
    };

    let (status, header) = error.status();
    let mut response = HttpResponse::message(status, &error.to_string());
    if let Some((name, value)) = header {
        response = response.with_header(name, value);
    }
    reject(edge, stream, reason, response).await;
}
