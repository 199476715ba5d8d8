//! Tokens with which a client recovers its connection after it has lost the socket.
//!
//! A token is the time when it expires and a signature that also covers the hub and the connection ID. So any node can
//! reject a wrong one while it has the key. The nodes that have the connection know its token, and need no key.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{digest, hmac};

use crate::ids::ConnectionId;
use crate::protocol::web_pubsub::client_token::AccessKey;

/// How long a token is valid.
const AGE_MAX_S: u64 = 7 * 24 * 60 * 60;
const SIGNATURE_BYTES: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReconnectionError {
    #[error("the reconnection token is not for this connection")]
    Invalid,
    #[error("the reconnection token has expired")]
    Expired,
}

/// `now_s` is in seconds since 1970.
pub fn create(key: &AccessKey, hub: &str, connection: ConnectionId, now_s: u64) -> String {
    let expires_at_s = now_s.saturating_add(AGE_MAX_S).to_be_bytes();
    let signature = hmac::sign(&key.reconnections, &signed(expires_at_s, hub, connection));
    URL_SAFE_NO_PAD.encode([&expires_at_s[..], signature.as_ref()].concat())
}

/// Returns the place of the key that signed the token. `None` if none did: the key may have been replaced since.
pub fn signer(
    token: &str,
    keys: &[AccessKey],
    hub: &str,
    connection: ConnectionId,
    now_s: u64,
) -> Result<Option<usize>, ReconnectionError> {
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| ReconnectionError::Invalid)?;
    let parts = bytes.split_first_chunk().filter(|(_, rest)| rest.len() == SIGNATURE_BYTES);
    let (expires_at_s, signature) = parts.ok_or(ReconnectionError::Invalid)?;
    if now_s >= u64::from_be_bytes(*expires_at_s) {
        return Err(ReconnectionError::Expired);
    }
    let signed = signed(*expires_at_s, hub, connection);
    Ok(keys.iter().position(|key| hmac::verify(&key.reconnections, &signed, signature).is_ok()))
}

/// Compares hashes, so that the time does not show how much of a token is right.
pub fn is_same(presented: &str, issued: &str) -> bool {
    let hash = |token: &str| digest::digest(&digest::SHA256, token.as_bytes());
    hash(presented).as_ref() == hash(issued).as_ref()
}

/// All parts but the last have a fixed length, so no two inputs have the same bytes.
fn signed(expires_at_s: [u8; 8], hub: &str, connection: ConnectionId) -> Vec<u8> {
    [&expires_at_s[..], connection.as_bytes(), hub.to_ascii_lowercase().as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NOW_S: u64 = 1_790_000_000;
    const ID: ConnectionId = ConnectionId::from_random([1; 16]);

    #[test]
    fn a_token_is_for_one_connection_of_one_hub_and_expires() {
        let [old, new, other] = ["old", "new", "other"].map(key);
        let token = create(&old, "chat", ID, NOW_S);
        let keys = [new, old];
        let result = |hub, id, now_s| signer(&token, &keys, hub, id, now_s);
        assert_eq!(result("Chat", ID, NOW_S + AGE_MAX_S - 1), Ok(Some(1)));
        assert_eq!(result("chat", ID, NOW_S + AGE_MAX_S), Err(ReconnectionError::Expired));
        assert_eq!(result("chats", ID, NOW_S), Ok(None));
        let another = ConnectionId::from_random([2; 16]);
        assert_eq!(result("chat", another, NOW_S), Ok(None));
        assert_eq!(signer(&token, &[other], "chat", ID, NOW_S), Ok(None));
    }

    proptest! {
        #[test]
        fn changed_tokens_are_rejected(at in 0..40_usize, byte: u8, any: String) {
            let keys = [key("a")];
            let token = URL_SAFE_NO_PAD.decode(create(&keys[0], "chat", ID, NOW_S)).unwrap();
            let mut changed = token.clone();
            changed[at] = byte;
            let [changed, token] = [changed, token].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
            let result = signer(&changed, &keys, "chat", ID, NOW_S);
            prop_assert_eq!(result == Ok(Some(0)), changed == token);
            prop_assert_eq!(is_same(&changed, &token), changed == token);
            prop_assert_eq!(signer(&any, &keys, "chat", ID, NOW_S), Err(ReconnectionError::Invalid));
        }
    }

    fn key(name: &str) -> AccessKey {
        AccessKey::new(&name.repeat(32)).unwrap()
    }
}
