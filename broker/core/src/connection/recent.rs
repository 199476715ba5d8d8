//! Remembers which posts a connection recently accepted, so that retries are not delivered twice.
//!
//! If AWS SDKs get no response to a post, they silently retry it with the same invocation ID. All
//! retries reach the same owner, so it is enough that the owner remembers them. Rejected posts are
//! not remembered: they may be retried with the same key.
//!
//! Keys belong to their callers: two callers that choose the same key do not affect each other.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::{Duration, Instant};

use crate::auth::hash::Sha256;
use crate::connection::message::{Message, MessageKind};

/// Keys remembered per connection. The oldest is dropped first.
pub const KEYS_MAX: usize = 64;
/// How long a key is remembered: longer than SDKs retry.
pub const AGE_MAX: Duration = Duration::from_secs(120);

/// An idempotency key, hashed together with its caller. The hash is short and hard to guess.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyKey([u8; 16]);

/// Distinguishes a reused key from a retry. It need not resist forgery, which would harm only the forger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub u64);

/// `P` says where a post was queued.
#[derive(Debug)]
pub struct Recent<P> {
    /// Oldest first.
    posts: VecDeque<Post<P>>,
}

/// Whether the key of a new post was used before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen<P> {
    Never,
    /// The same post was accepted, at this position.
    Accepted(P),
    /// The key was used with another payload.
    Otherwise,
}

#[derive(Debug)]
struct Post<P> {
    key: IdempotencyKey,
    fingerprint: Fingerprint,
    position: P,
    accepted_at: Instant,
}

impl IdempotencyKey {
    /// `caller` is the name of a principal.
    pub fn new(caller: &str, key: &str) -> IdempotencyKey {
        // The length prevents ambiguity between the name and the key.
        let length = (caller.len() as u64).to_le_bytes();
        let Sha256(hash) = Sha256::of(&[&length[..], caller.as_bytes(), key.as_bytes()].concat());
        let mut half = [0; 16];
        half.copy_from_slice(&hash[..16]);
        IdempotencyKey(half)
    }

    /// A shorter form, which differs between topics.
    pub fn within(self, topic: u64) -> u64 {
        u128::from_le_bytes(self.0) as u64 ^ topic
    }

    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl TryFrom<&[u8]> for IdempotencyKey {
    type Error = std::array::TryFromSliceError;

    fn try_from(bytes: &[u8]) -> Result<IdempotencyKey, Self::Error> {
        bytes.try_into().map(IdempotencyKey)
    }
}

impl<P> Default for Recent<P> {
    fn default() -> Recent<P> {
        Recent { posts: VecDeque::new() }
    }
}

impl<P: Copy> Recent<P> {
    pub fn look_up(&mut self, now: Instant, key: IdempotencyKey, message: &Message) -> Seen<P> {
        let is_old = |post: &Post<P>| now.saturating_duration_since(post.accepted_at) > AGE_MAX;
        while self.posts.front().is_some_and(is_old) {
            self.posts.pop_front();
        }
        match self.posts.iter().find(|post| post.key == key) {
            Some(post) if post.fingerprint == Fingerprint::of(message) => {
                Seen::Accepted(post.position)
            }
            Some(_) => Seen::Otherwise,
            None => Seen::Never,
        }
    }

    pub fn on_accepted(
        &mut self,
        now: Instant,
        key: IdempotencyKey,
        fingerprint: Fingerprint,
        position: P,
    ) {
        if self.posts.len() >= KEYS_MAX {
            self.posts.pop_front();
        }
        self.posts.push_back(Post { key, fingerprint, position, accepted_at: now });
    }

    /// The keys, the messages and when they were accepted. Oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (IdempotencyKey, Fingerprint, Instant)> {
        self.posts.iter().map(|post| (post.key, post.fingerprint, post.accepted_at))
    }
}

impl Fingerprint {
    pub fn of(message: &Message) -> Fingerprint {
        let mut hasher = DefaultHasher::new();
        (message.kind == MessageKind::Text).hash(&mut hasher);
        message.payload.hash(&mut hasher);
        Fingerprint(hasher.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_is_recognized_by_its_key_for_a_while() {
        let start = Instant::now();
        let (one, other) = (Message::text("one"), Message::text("other"));
        let mut recent = Recent::default();
        assert_eq!(recent.look_up(start, key("ada", "key"), &one), Seen::Never);
        recent.on_accepted(start, key("ada", "key"), Fingerprint::of(&one), 7);

        assert_eq!(recent.look_up(start + AGE_MAX, key("ada", "key"), &one), Seen::Accepted(7));
        assert_eq!(recent.look_up(start + AGE_MAX, key("ada", "key"), &other), Seen::Otherwise);
        let binary = Message::binary("one");
        assert_eq!(recent.look_up(start + AGE_MAX, key("ada", "key"), &binary), Seen::Otherwise);
        let later = start + AGE_MAX + Duration::from_nanos(1);
        assert_eq!(recent.look_up(later, key("ada", "key"), &one), Seen::Never);
    }

    #[test]
    fn the_oldest_key_is_dropped_first() {
        let (start, message) = (Instant::now(), Message::text("x"));
        let mut recent = Recent::default();
        for number in 0..=KEYS_MAX {
            recent.on_accepted(
                start,
                key("ada", &number.to_string()),
                Fingerprint::of(&message),
                1,
            );
        }
        assert_eq!(recent.look_up(start, key("ada", "0"), &message), Seen::Never);
        assert_eq!(recent.look_up(start, key("ada", "1"), &message), Seen::Accepted(1));
    }

    #[test]
    fn callers_cannot_use_each_others_keys() {
        let (start, message) = (Instant::now(), Message::text("x"));
        let mut recent = Recent::default();
        recent.on_accepted(start, key("ada", "key"), Fingerprint::of(&message), 1);
        for (caller, text) in [("bob", "key"), ("ad", "akey"), ("", "adakey")] {
            assert_eq!(recent.look_up(start, key(caller, text), &message), Seen::Never, "{caller}");
        }
        assert_eq!(recent.look_up(start, key("ada", "key"), &message), Seen::Accepted(1));
    }

    fn key(caller: &str, key: &str) -> IdempotencyKey {
        IdempotencyKey::new(caller, key)
    }
}
