//! Revoked tokens, and blocked users and addresses. They are part of the directory.
//!
//! Invariants:
//!
//! * Changes use no clock. Each new ban carries its time, and removes a few bans that have ended by then.
//! * Each API has its own limits, so none can use up the room of another.
//!
//! Bans are in the directory, because nothing else survives a restart of all nodes. Their call waits until each run has applied
//! it, so a handshake needs no barrier.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Bound;
use std::str::FromStr;
use std::sync::Arc;

/// Limits for one API.
pub const BANS_MAX: usize = 100_000;
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// Blocks get this part more, so that logouts cannot leave an operator without room.
const RESERVE_SHARE: usize = 100;
const REMOVED_AT_ONCE: usize = 64;
/// The end of a ban that holds until it is lifted.
pub const NEVER: u64 = u64::MAX;

/// Cloning is cheap: an API's bans are shared until the next change to them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bans {
    by_api: BTreeMap<Arc<str>, Arc<ApiBans>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ApiBans {
    by_key: BTreeMap<BanKey, Ban>,
    by_end: BTreeSet<(u64, BanKey)>,
    /// How many blocked networks have a prefix of this length.
    prefix_lengths: BTreeMap<u8, usize>,
    bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BanKey {
    pub api: Arc<str>,
    pub stage: Arc<str>,
    pub subject: Subject,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The older tokens of a user.
    Tokens(Arc<str>),
    User(Arc<str>),
    Network(Network),
}

/// Times are in seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ban {
    pub until_s: u64,
    /// Only for [`Subject::Tokens`].
    pub issued_before_s: u64,
    pub made_at_s: u64,
    pub made_by: Arc<str>,
    pub note: Arc<str>,
}

/// An address whose bits after the prefix are zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    address: IpAddr,
    prefix_length: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be an IP address, or a network such as 192.0.2.0/24")]
pub struct NotANetwork;

/// The API has no room for a further ban.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full;

/// A client that wants to connect, or to stay.
#[derive(Debug, Clone, Copy)]
pub struct Applicant<'a> {
    pub api: &'a Arc<str>,
    pub stage: &'a Arc<str>,
    pub address: IpAddr,
    pub user: Option<&'a str>,
    pub token: Token,
}

/// The token by which a client has proved its user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token {
    /// The node has seen none.
    Absent,
    Undated,
    IssuedAt(u64),
}

/// Why a client is kept out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Banned {
    #[error("the client's address is blocked")]
    Address,
    #[error("the user is blocked")]
    User,
    #[error("the token is revoked")]
    Token,
    #[error("the user's tokens are revoked, and this one has no `iat` to show that it is newer")]
    UndatedToken,
}

impl Bans {
    /// A revocation extends an earlier one. A block replaces it.
    pub fn put(&mut self, key: &BanKey, mut ban: Ban) -> Result<(), Full> {
        let own = Arc::make_mut(self.by_api.entry(key.api.clone()).or_default());
        own.remove_ended(ban.made_at_s);
        match own.remove(key) {
            Some(earlier) if matches!(key.subject, Subject::Tokens(_)) => {
                ban.until_s = ban.until_s.max(earlier.until_s);
                ban.issued_before_s = ban.issued_before_s.max(earlier.issued_before_s);
            }
            None if !own.has_room_for(&key.subject) => return Err(Full),
            Some(_) | None => (),
        }
        own.insert(key.clone(), ban);
        Ok(())
    }

    /// False if there was no such ban.
    pub fn lift(&mut self, key: &BanKey) -> bool {
        let Some(own) = self.by_api.get_mut(&key.api).filter(|own| own.by_key.contains_key(key))
        else {
            return false;
        };
        Arc::make_mut(own).remove(key);
        if own.by_key.is_empty() {
            self.by_api.remove(&key.api);
        }
        true
    }

    /// Whether no later change has undone this one. `None` stands for a lift.
    pub fn holds(&self, key: &BanKey, change: Option<&Ban>, now_s: u64) -> bool {
        let is_current = |ban: &&Ban| now_s < ban.until_s;
        let own = self.by_api.get(&key.api).and_then(|own| own.by_key.get(key));
        match (own.filter(is_current), change.filter(is_current)) {
            (None, None) => true,
            (Some(own), Some(ban)) if matches!(key.subject, Subject::Tokens(_)) => {
                own.until_s >= ban.until_s && own.issued_before_s >= ban.issued_before_s
            }
            (Some(own), Some(ban)) => own.until_s == ban.until_s,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }

    /// Adds a ban of a snapshot.
    pub fn restore(&mut self, key: BanKey, ban: Ban) {
        let own = Arc::make_mut(self.by_api.entry(key.api.clone()).or_default());
        own.remove(&key);
        own.insert(key, ban);
    }

    pub fn check(&self, client: Applicant<'_>, now_s: u64) -> Result<(), Banned> {
        let Some(own) = self.by_api.get(client.api) else { return Ok(()) };
        let find = |subject: Subject| {
            let key = BanKey { api: client.api.clone(), stage: client.stage.clone(), subject };
            own.by_key.get(&key).filter(|ban| now_s < ban.until_s)
        };
        let lengths = own.prefix_lengths.keys();
        let mut networks = lengths.filter_map(|length| Network::around(client.address, *length));
        if networks.any(|network| find(Subject::Network(network)).is_some()) {
            return Err(Banned::Address);
        }
        let Some(user) = client.user.map(Arc::<str>::from) else { return Ok(()) };
        if find(Subject::User(user.clone())).is_some() {
            return Err(Banned::User);
        }
        match (find(Subject::Tokens(user)), client.token) {
            (Some(_), Token::Undated) => Err(Banned::UndatedToken),
            (Some(ban), Token::IssuedAt(at_s)) if at_s < ban.issued_before_s => Err(Banned::Token),
            _ => Ok(()),
        }
    }

    /// The bans of the same stage that follow a key, also those that have ended.
    pub fn after<'b>(&'b self, key: &'b BanKey) -> impl Iterator<Item = (&'b BanKey, &'b Ban)> {
        let range = (Bound::Excluded(key), Bound::Unbounded);
        let own = self.by_api.get(&key.api).into_iter();
        own.flat_map(move |own| own.by_key.range(range))
            .take_while(|(other, _)| other.stage == key.stage)
    }

    /// [`BanKey::before_stage`] of each stage that has bans, in order. It does not visit the other bans.
    pub fn stages(&self) -> Vec<BanKey> {
        let mut stages = Vec::new();
        for own in self.by_api.values() {
            let mut first = own.by_key.keys().next();
            while let Some(BanKey { api, stage, .. }) = first {
                stages.push(BanKey::before_stage(api, stage));
                let behind = BanKey::before_stage(api, &format!("{stage}\0"));
                first = own.by_key.range(behind..).next().map(|(key, _)| key);
            }
        }
        stages
    }

    pub fn iter(&self) -> impl Iterator<Item = (&BanKey, &Ban)> {
        self.by_api.values().flat_map(|own| &own.by_key)
    }
}

impl ApiBans {
    fn has_room_for(&self, subject: &Subject) -> bool {
        let with_reserve = |limit: usize| match subject {
            Subject::Tokens(_) => limit,
            Subject::User(_) | Subject::Network(_) => limit + limit / RESERVE_SHARE,
        };
        self.by_key.len() < with_reserve(BANS_MAX) && self.bytes < with_reserve(BYTES_MAX)
    }

    fn insert(&mut self, key: BanKey, ban: Ban) {
        self.bytes += bytes_of(&key, &ban);
        if let Subject::Network(network) = key.subject {
            *self.prefix_lengths.entry(network.prefix_length).or_default() += 1;
        }
        self.by_end.insert((ban.until_s, key.clone()));
        self.by_key.insert(key, ban);
        debug_assert_eq!(self.by_key.len(), self.by_end.len(), "a ban has two ends, or none");
    }

    fn remove(&mut self, key: &BanKey) -> Option<Ban> {
        let ban = self.by_key.remove(key)?;
        self.bytes -= bytes_of(key, &ban);
        self.by_end.remove(&(ban.until_s, key.clone()));
        if let Subject::Network(network) = key.subject {
            self.prefix_lengths.entry(network.prefix_length).and_modify(|count| *count -= 1);
            self.prefix_lengths.retain(|_, count| *count > 0);
        }
        debug_assert_eq!(self.by_key.len(), self.by_end.len(), "a removed ban keeps its end");
        debug_assert!(
            !self.by_key.is_empty() || *self == ApiBans::default(),
            "removed bans take room"
        );
        Some(ban)
    }

    fn remove_ended(&mut self, now_s: u64) {
        for _ in 0..REMOVED_AT_ONCE {
            let first = self.by_end.first().filter(|(until_s, _)| *until_s <= now_s);
            let Some((_, key)) = first.cloned() else { return };
            self.remove(&key);
        }
    }
}

impl BanKey {
    /// No ban has this key, and all bans of the stage follow it.
    pub fn before_stage(api: &str, stage: &str) -> BanKey {
        BanKey { api: api.into(), stage: stage.into(), subject: Subject::Tokens("".into()) }
    }
}

impl Network {
    pub fn contains(self, address: IpAddr) -> bool {
        Network::around(address, self.prefix_length) == Some(self)
    }

    /// `None` if the address is shorter than the prefix.
    fn around(address: IpAddr, prefix_length: u8) -> Option<Network> {
        let length = u32::from(prefix_length);
        let address = match address.to_canonical() {
            IpAddr::V4(own) => {
                let mask = u32::MAX.unbounded_shl(Ipv4Addr::BITS.checked_sub(length)?);
                IpAddr::from(Ipv4Addr::from_bits(own.to_bits() & mask))
            }
            IpAddr::V6(own) => {
                let mask = u128::MAX.unbounded_shl(Ipv6Addr::BITS.checked_sub(length)?);
                IpAddr::from(Ipv6Addr::from_bits(own.to_bits() & mask))
            }
        };
        Some(Network { address, prefix_length })
    }
}

impl FromStr for Network {
    type Err = NotANetwork;

    fn from_str(text: &str) -> Result<Network, NotANetwork> {
        let mut parts = text.splitn(2, '/');
        let address = parts.next().and_then(|address| address.parse::<IpAddr>().ok());
        let address = address.ok_or(NotANetwork)?;
        let whole = if address.to_canonical().is_ipv4() { 32 } else { 128 };
        let length = parts.next().map_or(Ok(whole), str::parse).map_err(|_| NotANetwork)?;
        Network::around(address, length).ok_or(NotANetwork)
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_length)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Tokens(user) => write!(f, "tokens {user}"),
            Subject::User(user) => write!(f, "user {user}"),
            Subject::Network(network) => write!(f, "address {network}"),
        }
    }
}

impl FromStr for Subject {
    type Err = ();

    /// Reads the text of `Display`. Snapshots and the log have it.
    fn from_str(text: &str) -> Result<Subject, ()> {
        match text.split_once(' ') {
            Some(("tokens", user)) => Ok(Subject::Tokens(user.into())),
            Some(("user", user)) => Ok(Subject::User(user.into())),
            Some(("address", network)) => network.parse().map(Subject::Network).map_err(drop),
            _ => Err(()),
        }
    }
}

fn bytes_of(key: &BanKey, ban: &Ban) -> usize {
    let subject = match &key.subject {
        Subject::Tokens(user) | Subject::User(user) => user.len(),
        Subject::Network(_) => 0,
    };
    key.stage.len() + subject + ban.made_by.len() + ban.note.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_rejects_older_and_undated_tokens_until_it_ends() {
        let mut bans = Bans::default();
        bans.put(&key("chat", "tokens ann"), Ban { issued_before_s: 10, ..ban(0, 100) }).unwrap();
        // A late attempt of an earlier call shortens nothing.
        bans.put(&key("chat", "tokens ann"), Ban { issued_before_s: 5, ..ban(0, 50) }).unwrap();
        for (user, token, now_s, expected) in [
            ("ann", Token::IssuedAt(9), 99, Err(Banned::Token)),
            ("ann", Token::Undated, 99, Err(Banned::UndatedToken)),
            ("ann", Token::IssuedAt(10), 99, Ok(())),
            ("ann", Token::Absent, 99, Ok(())),
            ("ann", Token::IssuedAt(9), 100, Ok(())),
            ("bob", Token::IssuedAt(9), 99, Ok(())),
        ] {
            assert_eq!(check(&bans, "::1", user, token, now_s), expected, "{user} {token:?}");
        }
    }

    #[test]
    fn a_network_contains_its_addresses_in_any_form() {
        let mut bans = Bans::default();
        for network in ["192.0.2.77/24", "2001:db8::/32", "::ffff:198.51.100.1"] {
            bans.put(&key("chat", &format!("address {network}")), ban(0, NEVER)).unwrap();
        }
        let is_blocked = |address| check(&bans, address, "ann", Token::Absent, 0).is_err();
        assert!(
            ["192.0.2.1", "::ffff:192.0.2.1", "2001:db8:1::1", "198.51.100.1"]
                .into_iter()
                .all(is_blocked)
        );
        assert!(!["192.0.3.1", "2001:db9::1", "198.51.100.2"].into_iter().any(is_blocked));
        for text in ["", "192.0.2.1/33", "192.0.2.1/", "host", "192.0.2.1:80"] {
            assert_eq!(text.parse::<Network>(), Err(NotANetwork), "{text}");
        }
    }

    #[test]
    fn a_full_api_takes_no_room_from_others_and_gets_that_of_ended_bans() {
        let mut bans = Bans::default();
        for user in 0..BANS_MAX {
            bans.put(&key("chat", &format!("tokens {user}")), ban(0, 100)).unwrap();
        }
        assert_eq!(bans.put(&key("chat", "tokens ann"), ban(99, NEVER)), Err(Full));
        assert_eq!(bans.put(&key("chat", "user ann"), ban(99, NEVER)), Ok(()));
        assert_eq!(bans.put(&key("chat", "tokens 7"), ban(99, NEVER)), Ok(()));
        assert_eq!(bans.put(&key("shop", "tokens ann"), ban(99, NEVER)), Ok(()));
        assert_eq!(bans.put(&key("chat", "tokens ann"), ban(100, NEVER)), Ok(()));
    }

    #[test]
    fn nothing_remains_of_a_lifted_ban() {
        let mut bans = Bans::default();
        let key = key("chat", "address 192.0.2.0/24");
        bans.put(&key, ban(0, NEVER)).unwrap();
        assert_eq!([bans.lift(&key), bans.lift(&key)], [true, false]);
        assert_eq!(bans, Bans::default());
    }

    #[test]
    fn the_stored_text_of_a_subject_is_stable() {
        for text in ["tokens a b", "user a", "address 192.0.2.0/24", "address 2001:db8::/32"] {
            assert_eq!(text.parse::<Subject>().unwrap().to_string(), text);
        }
    }

    fn key(api: &str, subject: &str) -> BanKey {
        BanKey { api: api.into(), stage: "hub".into(), subject: subject.parse().unwrap() }
    }

    fn ban(made_at_s: u64, until_s: u64) -> Ban {
        Ban { until_s, issued_before_s: 0, made_at_s, made_by: "app".into(), note: "".into() }
    }

    fn check(
        bans: &Bans,
        address: &str,
        user: &str,
        token: Token,
        now_s: u64,
    ) -> Result<(), Banned> {
        let address = address.parse().unwrap();
        let client = Applicant {
            api: &"chat".into(),
            stage: &"hub".into(),
            address,
            user: Some(user),
            token,
        };
        bans.check(client, now_s)
    }
}
