//! Derives and caches the signing keys of AWS Signature Version 4.
//!
//! A *day key* signs all requests that have the same secret, day, region and service.

use std::collections::VecDeque;
use std::sync::Arc;

use aws_lc_rs::hmac;
use posthorn_types::sync::RwLock;
use posthorn_types::timestamps::{BasicDay, BasicTime};

use crate::sigv4::{Scope, TERMINATOR};

/// The maximum number of cached keys. When the cache is full, a new key replaces the oldest.
const KEYS_MAX: usize = 32;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// A cache of the most recently derived signing keys. A lookup must match all inputs of a key, so a
/// cached key grants nothing once its secret is withdrawn.
#[derive(Default)]
pub struct DayKeys(RwLock<VecDeque<DayKey>>);

/// A cached signing key, with the inputs from which it was derived.
struct DayKey {
    /// Days since 1970.
    day: u64,
    /// The secret, the region and the service.
    inputs: [String; 3],
    /// Shared with callers, because a key has more than a kilobyte.
    key: Arc<hmac::Key>,
}

impl DayKeys {
    /// Returns the signing key for the day of `time`. Derives and caches it if necessary.
    pub(super) fn get(&self, secret: &str, scope: &Scope<'_>, time: BasicTime) -> Arc<hmac::Key> {
        let day = time.0 / DAY_MS;
        let inputs = [secret, scope.region, scope.service];
        if let Some(cached) =
            self.0.read().iter().find(|entry| entry.day == day && entry.inputs == inputs)
        {
            return cached.key.clone();
        }

        let mut key = hmac::Key::new(hmac::HMAC_SHA256, format!("AWS4{secret}").as_bytes());
        for part in [&*BasicDay(time.0).to_string(), scope.region, scope.service, TERMINATOR] {
            key = hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
        }

        let key = Arc::new(key);
        let mut keys = self.0.write();
        keys.truncate(KEYS_MAX - 1);
        keys.push_front(DayKey { day, inputs: inputs.map(str::to_owned), key: key.clone() });
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remembered_key_equals_a_new_one_whichever_input_changes() {
        let remembering = DayKeys::default();
        for number in (0..80).chain((0..80).rev()) {
            let pick = |bit: u64| if number & bit == 0 { "a" } else { "b" };
            let scope = Scope { region: pick(1), service: pick(2) };
            let time = BasicTime((number / 16 + 1) * DAY_MS - number / 8 % 2);
            let sign = |keys: &DayKeys| hmac::sign(&keys.get(pick(4), &scope, time), b"text");
            assert_eq!(sign(&remembering).as_ref(), sign(&DayKeys::default()).as_ref());
        }
        assert_eq!(remembering.0.read().len(), KEYS_MAX);
    }
}
