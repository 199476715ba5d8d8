//! Writes the user that `$connect` has set to the directory, for a `$disconnect` that another node calls.

use std::sync::Arc;

use crate::cluster::directory::VERSION_3;
use crate::cluster::update_batcher::Change;
use crate::delivery::handle::Handle;
use crate::delivery::host::{Host, Then};

/// Every node stores the user, so a longer one is left out.
const BYTES_MAX: usize = 8 * 1024;

/// Continues once the directory has the user, or the run is over. The user of the credentials needs no commit.
pub fn store_user<H: Host>(handle: &Arc<Handle<H>>, user: Option<&str>, then: impl Then<()>) {
    let (host, info) = (handle.host(), &handle.info);
    let is_new = |user: &&str| *user != info.user_id().unwrap_or_default();
    let user = user.filter(is_new).filter(|user| user.len() <= BYTES_MAX);
    if user.is_none() || host.directory(|directory| directory.version()) < VERSION_3 {
        return then(());
    }
    let amended = Change::Amended(info.connection, info.encode_with_user(user).into());
    host.when_committed(handle.owner, host.change(handle.owner, amended), |_| then(()));
}
