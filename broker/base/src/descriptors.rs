//! Divides the process's limit of open files, which includes sockets, between the parts of a node.
//! Also retries when files or memory run out.
//!
//! Invariant: the shares and the reserve add up to the limit, and nothing exceeds its share. So
//! connections can never prevent the log, a snapshot or a reload from opening a file.

use std::io;

use nix::errno::Errno;
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use posthorn_types::backoff::Backoff;
use tracing::{info, warn};

/// The files reserved for the log, snapshots, reloads, access logs, listeners and the runtime. If
/// the limit is below 1,024, the reserve is a quarter of it.
pub const RESERVE: u64 = 256;
/// Maximum number of connections to the admin listener. If the limit is below 2,048, they get 1/32
/// of it.
pub const ADMIN_MAX: u64 = 64;
/// Maximum number of connections to the API. Below this maximum, the API gets 1/16 of the limit of
/// open files, but at least 256 files. If the limit is below 2,048, it gets 1/8.
pub const API_MAX: u64 = 16_384;
/// Maximum number of connections to backends, authorizers and issuers of keys together. Lower
/// limits reduce it as they do [`API_MAX`].
pub const BACKENDS_MAX: u64 = 16_384;

/// The minimum share of the API, and of the backends, unless it exceeds 1/8 of the limit. It is
/// enough for a small node.
const SMALL_SHARE: u64 = 256;

const BACKOFF: Backoff = Backoff::from_millis(10, 1000);

/// The number of connections that each part of the node may have open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shares {
    /// The share of the clients, which is what the others leave of the limit.
    pub clients: u64,
    pub api: usize,
    pub admin: usize,
    pub backends: usize,
}

/// Pauses between attempts that fail because the system lacks files or memory.
#[derive(Debug)]
pub struct ShortageRetry {
    /// Completes the log message "cannot {task}".
    task: &'static str,
    /// The number of failures since the last success.
    failures: u32,
}

impl Shares {
    /// Raises the process's soft limit as far as possible, and divides it.
    pub fn claim() -> Shares {
        let limit = match getrlimit(Resource::RLIMIT_NOFILE) {
            Ok((soft, hard)) => {
                let wanted = attainable(soft, hard);
                let raised = setrlimit(Resource::RLIMIT_NOFILE, wanted, hard);
                if raised.is_ok() { wanted } else { soft }
            }
            Err(_) => RLIM_INFINITY,
        };
        Shares::from_limit(limit)
    }

    fn from_limit(limit: u64) -> Shares {
        let reserve = (limit / 4).min(RESERVE);
        let admin = (limit / 32).min(ADMIN_MAX);
        // The API and the backends each get this share, up to their maximum.
        let share_min = (limit / 8).min(SMALL_SHARE);
        let share = (limit / 16).max(share_min);
        let api = share.min(API_MAX);
        let backends = share.min(BACKENDS_MAX);
        Shares {
            clients: limit - reserve - admin - api - backends,
            api: api as usize,
            admin: admin as usize,
            backends: backends as usize,
        }
    }
}

/// Returns the most files that this process can open.
pub fn hard_limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(RLIM_INFINITY, |(soft, hard)| attainable(soft, hard))
}

/// Returns the highest soft limit that can be set. macOS reports no hard limit, but may reject a
/// soft limit above its `OPEN_MAX`.
fn attainable(soft: u64, hard: u64) -> u64 {
    const OPEN_MAX: u64 = 10_240;
    if cfg!(target_os = "macos") { hard.min(OPEN_MAX).max(soft) } else { hard }
}

/// Whether the system lacked files or memory, or the call was interrupted, so that another attempt
/// may succeed. Disk errors are not included.
pub fn is_shortage(error: &io::Error) -> bool {
    let number = error.raw_os_error().map(Errno::from_raw);
    let shortages = [Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM, Errno::EAGAIN, Errno::EINTR];
    number.is_some_and(|number| shortages.contains(&number))
}

impl ShortageRetry {
    pub fn new(task: &'static str) -> ShortageRetry {
        ShortageRetry { task, failures: 0 }
    }

    /// Sleeps after a failure, for longer after each consecutive one. Only the first failure in a
    /// row is logged.
    pub async fn wait(&mut self, error: &io::Error) {
        if self.failures == 0 {
            warn!(%error, "cannot {}: retrying until it succeeds", self.task);
        }
        let pause = BACKOFF.pause(self.failures);
        self.failures += 1;
        tokio::time::sleep(pause).await;
    }

    /// Resets the pause, and logs the recovery if there were failures.
    pub fn on_success(&mut self) {
        if std::mem::take(&mut self.failures) > 0 {
            info!("can {} again", self.task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_reserve_add_up_to_the_limit() {
        for (limit, clients, api, admin, reserve) in [
            (256, 120, 32, 8, 64),
            (4096, 3264, 256, 64, 256),
            (20_000, 17_180, 1250, 64, 256),
            (1_048_576, 1_015_488, 16_384, 64, 256),
        ] {
            let shares = Shares::from_limit(limit);
            assert_eq!(shares, Shares { clients, api, admin, backends: api });
            assert_eq!(clients + 2 * api as u64 + admin as u64 + reserve, limit);
        }
    }

    #[tokio::test]
    async fn a_success_resets_the_pauses() {
        let mut retry = ShortageRetry::new("test");
        retry.wait(&io::Error::other("no files left")).await;
        assert_eq!(retry.failures, 1);
        retry.on_success();
        assert_eq!(retry.failures, 0);
    }

    #[test]
    fn only_shortages_are_retried() {
        assert!(is_shortage(&io::Error::from_raw_os_error(Errno::EMFILE as i32)));
        for fatal in [Errno::EIO, Errno::ENOSPC, Errno::EROFS] {
            assert!(!is_shortage(&io::Error::from_raw_os_error(fatal as i32)), "{fatal}");
        }
        assert!(!is_shortage(&io::Error::other("damaged")));
    }
}
