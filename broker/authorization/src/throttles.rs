//! Rate limits for handshakes and messages at this node. They apply to the whole account, to a
//! route, or to each user of a *stage* (one instance of an API).
//!
//! A *sender* is the source of a request: a client and its API. A bucket that many senders share
//! tracks them, so that it can still serve the others while one sender floods it.
//!
//! Token buckets are kept separately from the configured limits. So a reload of the configuration
//! does not grant a new burst.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_auth::throttle::{Sender, SenderBuckets, SenderId, SharedBucket, Throttle, Throttled};
use posthorn_telemetry::RateLimit;

/// The buckets for the users of a stage are spread over this many locks.
const SHARDS: usize = 64;
/// The most users of one stage that are tracked. Only users whose buckets are not full need
/// tracking. This many take about 40 MiB.
const USERS_MAX: usize = 512 * 1024;

/// Identifies a token bucket. All requests with the same value share it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketKey {
    Account,
    Route {
        api: Arc<str>,
        stage: Arc<str>,
        /// The route key, such as `$connect`.
        key: Box<str>,
    },
    /// The group requests of clients that use Web PubSub's protocols.
    Groups {
        api: Arc<str>,
        stage: Arc<str>,
    },
}

/// The token buckets of everything that has a rate limit.
#[derive(Debug, Default)]
pub struct Throttles {
    buckets: Mutex<BTreeMap<BucketKey, Bucket>>,
    /// The buckets for users, by API and stage.
    users: Mutex<BTreeMap<[Arc<str>; 2], UserBuckets>>,
}

type Bucket = Arc<Mutex<SharedBucket>>;
/// The buckets of one stage's users, in `SHARDS` parts.
type UserBuckets = Arc<[Mutex<SenderBuckets>]>;

/// A rate limit with its token bucket. Only requests subject to this limit take its lock.
#[derive(Debug, Clone)]
pub struct RateLimiter {
    throttle: Throttle,
    bucket: Bucket,
}

/// A rate limit with a token bucket for each user of a stage. A bucket outlives its user's
/// connections.
#[derive(Debug)]
pub struct UserLimiter {
    throttle: Throttle,
    shards: UserBuckets,
}

/// A rejection by the account's or the route's rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateExceeded {
    /// Which of the two limits was exceeded.
    pub limit: RateLimit,
    pub throttled: Throttled,
}

/// Hashes the name of a sender to its ID. The ID has a meaning only within this process.
pub fn sender_id(name: &impl Hash) -> SenderId {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    SenderId(hasher.finish())
}

impl Throttles {
    /// Returns a limiter that shares its bucket with all others of the same key.
    pub fn limiter(&self, bucket_key: BucketKey, throttle: Throttle) -> RateLimiter {
        let mut buckets = self.buckets.lock();
        let bucket = buckets
            .entry(bucket_key)
            .or_insert_with(|| Arc::new(Mutex::new(SharedBucket::new(Instant::now()))));
        RateLimiter { throttle, bucket: bucket.clone() }
    }

    /// Returns a limiter for the users of a stage. It shares its buckets with all others of that
    /// stage.
    pub fn user_limiter(
        &self,
        api: &Arc<str>,
        stage: &Arc<str>,
        throttle: Throttle,
    ) -> UserLimiter {
        let mut users = self.users.lock();
        let shards = users.entry([api.clone(), stage.clone()]).or_insert_with(|| {
            (0..SHARDS).map(|_| Mutex::new(SenderBuckets::new(USERS_MAX / SHARDS))).collect()
        });
        UserLimiter { throttle, shards: shards.clone() }
    }

    /// Removes the buckets that no limiter uses, and those of removed stages, whose limiters may
    /// still exist. `has_stage(api, stage)` returns whether that stage exists.
    pub fn forget_unused(&self, has_stage: impl Fn(&str, &str) -> bool) {
        let is_current = |key: &BucketKey| match key {
            BucketKey::Account => true,
            BucketKey::Route { api, stage, .. } | BucketKey::Groups { api, stage } => {
                has_stage(api, stage)
            }
        };
        self.buckets.lock().retain(|key, bucket| Arc::strong_count(bucket) > 1 && is_current(key));
        let mut users = self.users.lock();
        users.retain(|[api, stage], shards| Arc::strong_count(shards) > 1 && has_stage(api, stage));
    }
}

impl RateLimiter {
    /// Takes a token for one request of `sender`.
    pub fn take(&self, now: Instant, sender: Sender) -> Result<(), Throttled> {
        self.bucket.lock().take(now, self.throttle, sender)
    }

    /// Takes a token from both limiters, or from neither. So requests that the route rejects do not
    /// use up the account's limit.
    pub fn take_both(
        account: Option<&RateLimiter>,
        route: Option<&RateLimiter>,
        now: Instant,
        sender: Sender,
    ) -> Result<(), RateExceeded> {
        let take_from_account = || {
            let taken = account.map_or(Ok(()), |account| account.take(now, sender));
            taken.map_err(|throttled| RateExceeded { limit: RateLimit::Account, throttled })
        };
        let Some(route) = route else { return take_from_account() };

        // All senders of a route belong to one API, so the route's bucket need not distinguish
        // APIs.
        let route_sender = Sender { api: None, ..sender };
        let mut route_bucket = route.bucket.lock();
        // Charge the account only if the route has a token. The route's bucket stays locked, so
        // `take` below agrees with `peek`.
        if account.is_some() && route_bucket.peek(now, route.throttle, route_sender).is_ok() {
            take_from_account()?;
        }
        let taken = route_bucket.take(now, route.throttle, route_sender);
        taken.map_err(|throttled| RateExceeded { limit: RateLimit::Route, throttled })
    }
}

impl UserLimiter {
    pub fn take(&self, now: Instant, user: SenderId) -> Result<(), Throttled> {
        self.shards[user.0 as usize % SHARDS].lock().take(now, self.throttle, user)
    }
}

#[cfg(test)]
mod tests {
    use posthorn_auth::throttle::Rate;

    use super::*;

    const ANYONE: Sender = Sender { client: None, api: None };

    #[test]
    fn limiters_of_the_same_route_share_a_token_bucket() {
        let (throttles, now) = (Throttles::default(), Instant::now());
        let route =
            |key: &str| BucketKey::Route { api: "a".into(), stage: "s".into(), key: key.into() };
        let two = throttles.limiter(route("x"), Throttle::new(Rate::per_second(1), 2));
        assert_eq!((two.take(now, ANYONE), two.take(now, ANYONE)), (Ok(()), Ok(())));
        let again = throttles.limiter(route("x"), Throttle::new(Rate::per_second(1), 2));
        assert!(again.take(now, ANYONE).is_err());
        let other = throttles.limiter(route("y"), Throttle::new(Rate::per_second(1), 2));
        assert!(other.take(now, ANYONE).is_ok());
        drop((two, again));
        throttles.forget_unused(|_, _| true);
        let again = throttles.limiter(route("x"), Throttle::new(Rate::per_second(1), 2));
        assert!(again.take(now, ANYONE).is_ok());
    }

    #[test]
    fn a_stage_that_is_created_again_has_full_buckets_while_its_old_limiters_exist() {
        let throttles = Throttles::default();
        let now = Instant::now();
        let once = Throttle::new(Rate::per_second(1), 1);
        let limiters = || {
            let groups = BucketKey::Groups { api: "a".into(), stage: "s".into() };
            (
                throttles.limiter(groups, once),
                throttles.user_limiter(&"a".into(), &"s".into(), once),
            )
        };
        let take = |(groups, users): &(RateLimiter, UserLimiter)| {
            [groups.take(now, ANYONE).is_ok(), users.take(now, SenderId(1)).is_ok()]
        };
        let old = limiters();
        assert_eq!(take(&old), [true; 2]);
        throttles.forget_unused(|_, _| true);
        assert_eq!(take(&limiters()), [false; 2]);
        throttles.forget_unused(|_, _| false);
        assert_eq!(take(&limiters()), [true; 2]);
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
        let take = |first, second| RateLimiter::take_both(first, second, now, ANYONE).is_ok();
        assert!(take(Some(&wide), Some(&narrow)));
        assert!(!take(Some(&wide), Some(&narrow)));
        assert!(!take(Some(&narrow), Some(&wide)));
        assert!(take(Some(&wide), None), "one token is left");
        assert!(!take(None, Some(&wide)));
        assert!(take(None, None));
    }
}
