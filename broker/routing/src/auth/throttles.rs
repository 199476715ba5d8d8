//! Rate limits for handshakes and messages at this node.
//!
//! Token buckets are kept separately from the configured limits. So a reload of the configuration does not grant a new
//! burst.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_auth::throttle::{Throttle, Throttled, TokenBucket};

/// Identifies a token bucket. All requests with the same value share it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketKey {
    Account,
    Route {
        api: Arc<str>,
        stage: Arc<str>,
        key: Box<str>,
    },
    /// The requests of hub clients for groups.
    Groups {
        api: Arc<str>,
        stage: Arc<str>,
    },
}

/// The token buckets of everything that has a rate limit.
#[derive(Debug, Default)]
pub struct Throttles {
    buckets: Mutex<BTreeMap<BucketKey, Bucket>>,
}

type Bucket = Arc<Mutex<TokenBucket>>;

/// A rate limit with its token bucket. Only requests subject to this limit take its lock.
#[derive(Debug, Clone)]
pub struct Limiter {
    throttle: Throttle,
    bucket: Bucket,
}

impl Throttles {
    pub fn limiter(&self, bucket_key: BucketKey, throttle: Throttle) -> Limiter {
        let mut buckets = self.buckets.lock();
        let bucket = buckets
            .entry(bucket_key)
            .or_insert_with(|| Arc::new(Mutex::new(TokenBucket::new(Instant::now()))));
        Limiter { throttle, bucket: bucket.clone() }
    }

    /// Removes buckets that no limiter uses.
    pub fn forget_unused(&self) {
        self.buckets.lock().retain(|_, bucket| Arc::strong_count(bucket) > 1);
    }
}

impl Limiter {
    pub fn take(&self, now: Instant) -> Result<(), Throttled> {
        self.bucket.lock().take(now, self.throttle)
    }

    /// Takes a token from both limiters, or from neither. To avoid deadlocks, pass limiters in the same order
    /// everywhere: the account's first.
    pub fn take_both(
        first: Option<&Limiter>,
        second: Option<&Limiter>,
        now: Instant,
    ) -> Result<(), Throttled> {
        match (first, second) {
            (None, None) => Ok(()),
            (Some(one), None) | (None, Some(one)) => one.take(now),
            (Some(first), Some(second)) => {
                let (mut one, mut other) = (first.bucket.lock(), second.bucket.lock());
                one.peek(now, first.throttle)?;
                other.take(now, second.throttle)?;
                one.take(now, first.throttle)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use posthorn_auth::throttle::Rate;

    use super::*;

    #[test]
    fn limiters_of_the_same_route_share_a_token_bucket() {
        let (throttles, now) = (Throttles::default(), Instant::now());
        let route =
            |key: &str| BucketKey::Route { api: "a".into(), stage: "s".into(), key: key.into() };
        let two = throttles.limiter(route("x"), Throttle::new(Rate::per_second(1), 2));
        assert_eq!((two.take(now), two.take(now)), (Ok(()), Ok(())));
        let again = throttles.limiter(route("x"), Throttle::new(Rate::per_second(1), 2));
        assert!(again.take(now).is_err());
        let other = throttles.limiter(route("y"), Throttle::new(Rate::per_second(1), 2));
        assert!(other.take(now).is_ok());
        drop((two, again));
        throttles.forget_unused();
        let again = throttles.limiter(route("x"), Throttle::new(Rate::per_second(1), 2));
        assert!(again.take(now).is_ok());
    }

    #[test]
    fn a_request_rejected_by_one_limiter_takes_no_token_from_the_other() {
        let (throttles, now) = (Throttles::default(), Instant::now());
        let limiter = |key: &str, burst| {
            let bucket_key =
                BucketKey::Route { api: "a".into(), stage: "s".into(), key: key.into() };
            throttles.limiter(bucket_key, Throttle::new(Rate(1), burst))
        };
        let (wide, narrow) = (limiter("wide", 2), limiter("narrow", 1));
        let take = |first, second| Limiter::take_both(first, second, now).is_ok();
        assert!(take(Some(&wide), Some(&narrow)));
        assert!(!take(Some(&wide), Some(&narrow)));
        assert!(!take(Some(&narrow), Some(&wide)));
        assert!(take(Some(&wide), None), "one token is left");
        assert!(!take(None, Some(&wide)));
        assert!(take(None, None));
    }
}
