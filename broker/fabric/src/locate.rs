//! Asks the node behind an address at which address other nodes should reach it.
//!
//! An address may be translated on the way, like that of a Kubernetes Service. It serves for a first question, but not for a
//! link: a third node sees both ends at other addresses, so its copies (see `socket`) disturb the link instead of saving it.
//!
//! The question has a socket of its own. The translator remembers its ports, and would otherwise also rewrite the datagrams
//! that the two nodes exchange directly. Neither node introduces itself, so neither remembers an address (see `contacts`).

use std::net::SocketAddr;

use posthorn_runtime::telemetry::Purpose;
use quinn::{Connection, Endpoint};

use super::common::Common;
use super::endpoint;
use super::link::DialError;
use super::tls::Verdict;
use super::wire::{CloseCode, LOCATE, MessageError, alpn, protocol_of};
use super::wire::{read_message, write_message};

/// Returns the advertised address of the node. Returns `address` if the node advertises a name, or does not know the question.
pub(super) async fn ask(common: &Common, address: SocketAddr) -> Result<SocketAddr, DialError> {
    let lost = |error: &dyn std::error::Error| DialError::Lost(error.to_string());
    let any_port = SocketAddr::new(common.settings.listen.ip(), 0);
    let endpoint = Endpoint::client(any_port).map_err(|error| lost(&error))?;
    // An earlier release would count a failed handshake if it knew none of the protocols.
    let protocols = [LOCATE, alpn(Purpose::Control)];
    let crypto = common.tls_identity().client_config(&protocols, Verdict::default())?;
    let config = endpoint::client_config(&common.settings, Purpose::Control, false, crypto);
    let connecting =
        endpoint.connect_with(config, address, &common.settings.cluster.to_string())?;
    let connection = connecting.await.map_err(|error| lost(&error))?;
    let advertised = match is_question(&connection) {
        true => read_answer(&connection).await.map_err(|error| lost(&error))?,
        false => None,
    };
    connection.close(CloseCode::Done.into(), b"");
    Ok(advertised.unwrap_or(address))
}

async fn read_answer(connection: &Connection) -> Result<Option<SocketAddr>, MessageError> {
    let (send, mut recv) = connection.open_bi().await?;
    // The peer learns of the stream from its end.
    drop(send);
    let text: String = read_message(&mut recv).await?;
    Ok(text.parse().ok())
}

pub(super) fn is_question(connection: &Connection) -> bool {
    protocol_of(connection).is_some_and(|protocol| protocol == LOCATE)
}

/// Returns once the peer has read the answer.
pub(super) async fn answer(common: &Common, connection: &Connection) -> Result<(), MessageError> {
    let (mut send, _) = connection.accept_bi().await?;
    let advertised = common.settings.advertised.map(|address| address.to_string());
    write_message(&mut send, &advertised.unwrap_or_default()).await?;
    connection.closed().await;
    Ok(())
}
