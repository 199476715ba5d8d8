//! Decides how a ban from a backup combines with the bans that the cluster has made since.

use posthorn_types::close::CloseFrame;

use super::{Ban, BanClose, BanKey, BanSubject, Bans};

impl Bans {
    /// Returns the ban to [`put`](Bans::put) for one from a backup, or `None` if that has ended or
    /// adds nothing. The result never weakens a stored ban. `id` must be random.
    pub fn to_restore(&self, key: &BanKey, mut ban: Ban, id: u64, now_s: u64) -> Option<Ban> {
        if ban.until_s <= now_s {
            return None;
        }
        // `put` removes the bans that have ended by this time.
        ban.made_at_s = ban.made_at_s.min(now_s);

        let is_revocation = matches!(key.subject, BanSubject::Tokens(_));
        let stored = self.by_api.get(&key.api).and_then(|api_bans| api_bans.by_key.get(key));
        if let Some(stored) = stored.filter(|stored| now_s < stored.until_s) {
            let is_covered =
                stored.until_s >= ban.until_s && stored.issued_before_s >= ban.issued_before_s;
            let is_stored_newer = stored.made_at_s > ban.made_at_s;
            // A newer block has replaced the backup's, even if it is shorter.
            if is_covered || (is_stored_newer && !is_revocation) {
                return None;
            }
            if is_stored_newer {
                ban = Ban {
                    until_s: ban.until_s,
                    issued_before_s: ban.issued_before_s,
                    ..stored.clone()
                };
            }
        }

        // A revocation closes all connections of its user, who may have logged in again since the
        // backup. So use a code after which clients reconnect. The handshake rejects an old token.
        let frame = if is_revocation {
            CloseFrame { code: 1001, reason: "A revocation was restored".into() }
        } else {
            key.subject.default_frame()
        };
        Some(Ban { close: Some(BanClose::new(id, frame)), ..ban })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 100;

    /// The times of a ban: when it was made, when it ends, and `issued_before_s`.
    type Times = [u64; 3];

    /// Returns the stored ban after restoring `restored` over `stored`, and whether it has changed.
    fn combine(subject: &BanSubject, stored: Times, restored: Times) -> (Times, bool) {
        let key = BanKey { api: "chat".into(), stage: "prod".into(), subject: subject.clone() };
        let ban = |[made_at_s, until_s, issued_before_s]: Times| Ban {
            until_s,
            issued_before_s,
            made_at_s,
            made_by: "ann".into(),
            note: "".into(),
            close: None,
        };
        let mut bans = Bans::default();
        bans.put(&key, ban(stored)).unwrap();
        let change = bans.to_restore(&key, ban(restored), 1, NOW_S);
        if let Some(change) = change.clone() {
            bans.put(&key, change).unwrap();
        }
        assert_eq!(bans.to_restore(&key, ban(restored), 2, NOW_S), None, "a repetition");
        let (_, result) = bans.iter().next().unwrap();
        ([result.made_at_s, result.until_s, result.issued_before_s], change.is_some())
    }

    #[test]
    fn a_restored_block_neither_shortens_a_block_nor_replaces_a_newer_one() {
        let user = BanSubject::User("eve".into());
        assert_eq!(combine(&user, [10, 300, 0], [20, 200, 0]), ([10, 300, 0], false));
        assert_eq!(combine(&user, [20, 200, 0], [10, 300, 0]), ([20, 200, 0], false));
        assert_eq!(combine(&user, [10, 200, 0], [20, 300, 0]), ([20, 300, 0], true));
        assert_eq!(combine(&user, [20, 50, 0], [10, 300, 0]), ([10, 300, 0], true));
        assert_eq!(combine(&user, [10, 50, 0], [20, NOW_S, 0]), ([10, 50, 0], false));
        assert_eq!(combine(&user, [10, 200, 0], [999, 300, 0]), ([NOW_S, 300, 0], true));
    }

    #[test]
    fn a_restored_revocation_only_extends_a_stored_one() {
        let tokens = BanSubject::Tokens("eve".into());
        assert_eq!(combine(&tokens, [20, 300, 21], [10, 200, 11]), ([20, 300, 21], false));
        assert_eq!(combine(&tokens, [20, 200, 21], [10, 300, 11]), ([20, 300, 21], true));
        assert_eq!(combine(&tokens, [10, 300, 11], [20, 200, 21]), ([20, 300, 21], true));
    }
}
