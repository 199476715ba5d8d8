//! The parts that the suites `upgrade` and `releases` share.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

pub mod roll;
pub mod stored;
mod stored_cluster;
mod values;

use posthorn_core::auth::hash::Sha256;

use crate::processors::Exclusive;

/// Held by tests that make much load, or measure times.
pub static PROCESSORS: Exclusive = Exclusive::new();

/// The bearer token of the backend.
const TOKEN: &str = "the-token-of-the-backend-in-this-test";

/// The settings that give the backend all permissions.
fn principals() -> String {
    format!(
        "principals:\n  app:\n    permissions: ['*/*/*']\n    token_sha256: [{}]\n    \
         hub_keys: [{{ key_file: hub.key }}]\n",
        Sha256::of(TOKEN.as_bytes())
    )
}
