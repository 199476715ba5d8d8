//! The format of Raft's log in the single tree of the key-value store sled. To *seal* a value is to
//! put a format version and a checksum in front of it.
//!
//! | key | value |
//! |---|---|
//! | `c` | the last log ID known to be committed |
//! | `h` | the [`StoreHead`] |
//! | `l`, index, part number | one *part* of an entry. The index has 8 bytes and the part number 2, both big-endian |
//!
//! Invariants:
//!
//! * In every version, a value consists of a version byte, a checksum, and a payload. The checksum
//!   covers the key, the version and the payload. So damaged values, and values under a wrong key,
//!   are rejected, and a later version is distinguished from damage.
//! * A part records how many parts of its entry follow, so that a missing part is detected.
//! * An entry names the previous entry, so that a lost entry is detected even if sled returns an
//!   overwritten one instead.
//! * No value is longer than [`VALUE_BYTES_MAX`].

use posthorn_proto::cluster::v1 as proto;
use prost::Message as _;

use crate::migration;
use crate::raft::types::{ClusterId, LogId, RaftEntry, RaftId, RaftVote};
use crate::wire::{Wire, WireError};

/// The format of everything in the store. Stores in a later format are rejected.
pub(super) const VERSION: u8 = 1;

/// The limit for a value, which keeps sled's pages below 128 KiB. A page has up to 19 values. sled
/// moves larger pages to separate files, which it never syncs.
pub(super) const VALUE_BYTES_MAX: usize = 6 * 1024;

pub(super) const HEAD_KEY: &[u8] = b"h";
pub(super) const COMMITTED_KEY: &[u8] = b"c";
const LOG_PREFIX: u8 = b'l';

const VERSION_BYTES: usize = 1;
const CHECKSUM_BYTES: usize = 4;
/// The size of the number of parts that follow.
const FOLLOWING_BYTES: usize = 2;
const PART_BYTES_MAX: usize = VALUE_BYTES_MAX - VERSION_BYTES - CHECKSUM_BYTES - FOLLOWING_BYTES;

/// The key of one part of an entry: `LOG_PREFIX`, the index (8 bytes), and the part number (2
/// bytes).
pub(super) type LogKey = [u8; 11];

/// The store's data besides its entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoreHead {
    /// The number of batches written. It reveals a store that lost some.
    pub(super) sequence: u64,
    pub(super) identity: StoreIdentity,
    pub(super) vote: Option<RaftVote>,
    /// The last entry that was purged from the log.
    pub(super) purged: Option<LogId>,
    /// The last entry, or the last purged one if the log is empty.
    pub(super) last: Option<LogId>,
    /// The version of the protocol between nodes that is needed to read the entries. It is
    /// unrelated to the format's `VERSION`. It may be too high after an entry that raised it was
    /// truncated. That only prevents a downgrade.
    pub(super) version: u32,
}

/// The node's identity, which belongs to the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreIdentity {
    /// A random ID, generated when the directory was first opened.
    pub raft_id: RaftId,
    /// The node's cluster. `None` until it has formed or joined one.
    pub cluster_id: Option<ClusterId>,
    /// The number of the node's latest run with this directory. `None` before the first.
    pub incarnation: Option<u32>,
}

/// Why the log is rejected as damaged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogDamage {
    #[error("the value of {key} has an invalid checksum")]
    Checksum { key: String },
    #[error("the value of {key} has the unsupported format {version}")]
    Version { key: String, version: u8 },
    #[error("the value of {key} is too short: {bytes} bytes")]
    TooShort { key: String, bytes: usize },
    #[error("unexpected key {key}")]
    UnknownKey { key: String },
    #[error("the value of {key} is invalid: {error}")]
    Undecodable { key: String, error: WireError },
    #[error("a part of entry {index} is missing")]
    PartMissing { index: u64 },
    #[error("entry {index} is missing")]
    EntryMissing { index: u64 },
    #[error("entry {index} was replaced: the next entry follows another one")]
    EntryReplaced { index: u64 },
    #[error("the log's head record is missing")]
    HeadMissing,
    #[error("there are snapshots, but no log")]
    LogMissing,
    #[error("the log ends with {found:?} instead of {expected:?}")]
    WrongEnd { found: Option<LogId>, expected: Option<LogId> },
    #[error("{known} batches were written, but only {found} are there")]
    Forgotten { known: u64, found: u64 },
    #[error("the sync marker belongs to another log or is unreadable")]
    WrongSyncMarker,
    #[error("{0}")]
    Engine(String),
}

pub(super) fn log_key(index: u64, part_number: u16) -> LogKey {
    let mut key = [LOG_PREFIX; 11];
    key[1..9].copy_from_slice(&index.to_be_bytes());
    key[9..].copy_from_slice(&part_number.to_be_bytes());
    key
}

/// Returns the range of all keys of the entries with these indexes.
pub(super) fn log_keys(indexes: &std::ops::Range<u64>) -> std::ops::Range<Vec<u8>> {
    log_key(indexes.start, 0).to_vec()..log_key(indexes.end, 0).to_vec()
}

/// Returns the range of all keys of the entries from `first` on.
pub(super) fn log_keys_from(first: u64) -> std::ops::Range<Vec<u8>> {
    log_key(first, 0).to_vec()..vec![LOG_PREFIX + 1]
}

/// Returns the range of all keys of the entries up to and including `last`.
pub(super) fn log_keys_upto(last: u64) -> std::ops::RangeInclusive<Vec<u8>> {
    log_key(0, 0).to_vec()..=log_key(last, u16::MAX).to_vec()
}

/// Encodes an entry, splits it into parts, and passes the key and the sealed value of each to
/// `put`. `previous` is the entry before it.
pub(super) fn seal_entry(
    entry: &RaftEntry,
    previous: Option<LogId>,
    mut put: impl FnMut(LogKey, Vec<u8>),
) -> Result<(), EntryTooLong> {
    let stored = proto::RaftStoredEntry {
        entry: Some(entry.to_message()),
        previous: previous.map(|previous| previous.to_message()),
    };
    let encoded = stored.encode_to_vec();
    let last_part_number = (encoded.len() - 1) / PART_BYTES_MAX;
    let last_part_number =
        u16::try_from(last_part_number).map_err(|_| EntryTooLong { bytes: encoded.len() })?;

    for (part, part_number) in encoded.chunks(PART_BYTES_MAX).zip(0..=last_part_number) {
        let key = log_key(entry.log_id.index, part_number);
        let following = (last_part_number - part_number).to_be_bytes();
        put(key, seal(&key, &[&following, part]));
    }
    Ok(())
}

/// An entry has more parts than a key can number. The limit is 400 MB, many times the largest
/// command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot store an entry of {bytes} bytes: it is too long")]
pub(super) struct EntryTooLong {
    bytes: usize,
}

/// Reassembles entries from their keys and values, which must be consecutive and in order.
#[derive(Debug)]
pub(super) struct EntryAssembler {
    /// The incomplete entry: its index, the number of its next part, and its data so far.
    partial: Option<(u64, u16, Vec<u8>)>,
    predecessor: Predecessor,
}

/// The known facts about the entry before the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Predecessor {
    /// The predecessor is unknown, but the next entry must have this index.
    Unknown(u64),
    /// The next entry is the first of the whole log.
    Nothing,
    Entry(LogId),
}

impl EntryAssembler {
    /// Creates an assembler for a whole log, which begins after the last purged entry.
    pub(super) fn after(purged: Option<LogId>) -> EntryAssembler {
        EntryAssembler {
            partial: None,
            predecessor: purged.map_or(Predecessor::Nothing, Predecessor::Entry),
        }
    }

    /// Creates an assembler for entries from the middle of a log, beginning at `index`.
    pub(super) fn starting_at(index: u64) -> EntryAssembler {
        EntryAssembler { partial: None, predecessor: Predecessor::Unknown(index) }
    }

    /// Returns the last complete entry, or the entry before the log's first one.
    pub(super) fn last(&self) -> Option<LogId> {
        match self.predecessor {
            Predecessor::Unknown(_) | Predecessor::Nothing => None,
            Predecessor::Entry(last) => Some(last),
        }
    }

    /// Takes the next key and value. Returns the entry, if this value completes it.
    pub(super) fn on_value(
        &mut self,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<RaftEntry>, LogDamage> {
        let (index, part_number) = parse_log_key(key)?;
        let payload = unseal(key, value)?;
        let Some((following, part)) = payload.split_first_chunk::<FOLLOWING_BYTES>() else {
            return Err(LogDamage::TooShort { key: describe_key(key), bytes: value.len() });
        };

        let (expected_part_number, mut encoded) = match self.partial.take() {
            Some((incomplete_index, _, _)) if incomplete_index != index => {
                return Err(LogDamage::PartMissing { index: incomplete_index });
            }
            Some((_, next_part_number, encoded)) => (next_part_number, encoded),
            None => (0, Vec::new()),
        };
        if part_number != expected_part_number {
            return Err(LogDamage::PartMissing { index });
        }

        encoded.extend_from_slice(part);
        if u16::from_be_bytes(*following) > 0 {
            self.partial = Some((index, part_number.saturating_add(1), encoded));
            return Ok(None);
        }
        self.complete(key, index, encoded).map(Some)
    }

    /// Fails if the last entry is incomplete.
    pub(super) fn finish(&self) -> Result<(), LogDamage> {
        match &self.partial {
            Some((index, _, _)) => Err(LogDamage::PartMissing { index: *index }),
            None => Ok(()),
        }
    }

    /// Decodes an entry whose parts are all there, and checks that it follows the previous one.
    fn complete(
        &mut self,
        key: &[u8],
        index: u64,
        encoded: Vec<u8>,
    ) -> Result<RaftEntry, LogDamage> {
        let (entry, previous) = decode_entry(encoded)
            .map_err(|error| LogDamage::Undecodable { key: describe_key(key), error })?;
        if entry.log_id.index != index {
            let error = WireError::wrong("RaftStoredEntry", "index", entry.log_id.index);
            return Err(LogDamage::Undecodable { key: describe_key(key), error });
        }

        match self.predecessor {
            Predecessor::Unknown(expected) if index != expected => {
                return Err(LogDamage::EntryMissing { index: expected });
            }
            Predecessor::Entry(last) if index != last.index + 1 => {
                return Err(LogDamage::EntryMissing { index: last.index + 1 });
            }
            Predecessor::Entry(last) if previous != Some(last) => {
                return Err(LogDamage::EntryReplaced { index: last.index });
            }
            Predecessor::Nothing if previous.is_some() => {
                return Err(LogDamage::EntryMissing { index: index.saturating_sub(1) });
            }
            Predecessor::Unknown(_) | Predecessor::Entry(_) | Predecessor::Nothing => (),
        }
        self.predecessor = Predecessor::Entry(entry.log_id);
        Ok(entry)
    }
}

impl StoreHead {
    pub(super) fn seal(&self) -> Vec<u8> {
        let StoreHead { sequence, identity, vote, purged, last, version } = self;
        let StoreIdentity { raft_id, cluster_id, incarnation } = identity;
        let cluster_id = cluster_id.map(|ClusterId(id)| id.to_vec()).unwrap_or_default();
        let head = proto::RaftStoreHead {
            sequence: *sequence,
            raft_id: *raft_id,
            cluster_id: cluster_id.into(),
            incarnation: incarnation.unwrap_or(0),
            vote: vote.map(|vote| vote.to_message()),
            purged: purged.map(|purged| purged.to_message()),
            last: last.map(|last| last.to_message()),
            version: *version,
        };
        seal(HEAD_KEY, &[&head.encode_to_vec()])
    }

    pub(super) fn unseal(value: &[u8]) -> Result<StoreHead, LogDamage> {
        let payload = unseal(HEAD_KEY, value)?;
        let undecodable = |error| LogDamage::Undecodable { key: describe_key(HEAD_KEY), error };
        StoreHead::decode(payload).map_err(undecodable)
    }

    fn decode(payload: &[u8]) -> Result<StoreHead, WireError> {
        const NAME: &str = "RaftStoreHead";
        let message = proto::RaftStoreHead::decode(payload)
            .map_err(|error| WireError::NotProtobuf { message: NAME, error })?;
        let proto::RaftStoreHead { sequence, raft_id, cluster_id, .. } = &message;

        let cluster_id = if cluster_id.is_empty() {
            None
        } else {
            let id = cluster_id[..].try_into().map_err(|_| {
                WireError::wrong(NAME, "cluster_id", format_args!("{} bytes", cluster_id.len()))
            })?;
            Some(ClusterId(id))
        };
        // On the disk, 0 stands for no incarnation.
        let incarnation = if message.incarnation == 0 { None } else { Some(message.incarnation) };
        Ok(StoreHead {
            sequence: *sequence,
            identity: StoreIdentity { raft_id: *raft_id, cluster_id, incarnation },
            vote: message.vote.map(RaftVote::from_message).transpose()?,
            purged: message.purged.map(LogId::from_message).transpose()?,
            last: message.last.map(LogId::from_message).transpose()?,
            version: migration::stored_version(message.version),
        })
    }
}

pub(super) fn seal_committed(committed: LogId) -> Vec<u8> {
    seal(COMMITTED_KEY, &[&committed.to_bytes()])
}

pub(super) fn unseal_committed(value: &[u8]) -> Result<LogId, LogDamage> {
    let payload = unseal(COMMITTED_KEY, value)?.to_vec();
    LogId::from_bytes(payload.into())
        .map_err(|error| LogDamage::Undecodable { key: describe_key(COMMITTED_KEY), error })
}

/// Returns a readable form of a key, for errors.
pub(super) fn describe_key(key: &[u8]) -> String {
    match parse_log_key(key) {
        Ok((index, chunk)) => format!("entry {index}, part {chunk}"),
        Err(_) => key.escape_ascii().to_string(),
    }
}

/// Returns a stored entry, and the ID of the entry before it.
fn decode_entry(encoded: Vec<u8>) -> Result<(RaftEntry, Option<LogId>), WireError> {
    const NAME: &str = "RaftStoredEntry";
    let proto::RaftStoredEntry { entry, previous } =
        proto::RaftStoredEntry::decode(bytes::Bytes::from(encoded))
            .map_err(|error| WireError::NotProtobuf { message: NAME, error })?;
    let entry = entry.ok_or(WireError::Missing { message: NAME, field: "entry" })?;
    Ok((RaftEntry::from_message(entry)?, previous.map(LogId::from_message).transpose()?))
}

/// Returns the index and the part number in a key.
fn parse_log_key(key: &[u8]) -> Result<(u64, u16), LogDamage> {
    let Ok([LOG_PREFIX, index @ .., part_high, part_low]) = LogKey::try_from(key) else {
        return Err(LogDamage::UnknownKey { key: key.escape_ascii().to_string() });
    };
    Ok((u64::from_be_bytes(index), u16::from_be_bytes([part_high, part_low])))
}

fn seal(key: &[u8], payload: &[&[u8]]) -> Vec<u8> {
    seal_as(VERSION, key, payload)
}

/// Builds a value from a version, a checksum and the concatenated slices of `payload`.
pub(super) fn seal_as(version: u8, key: &[u8], payload: &[&[u8]]) -> Vec<u8> {
    let mut value = vec![version];
    value.extend_from_slice(&checksum(key, version, payload).to_le_bytes());
    for part in payload {
        value.extend_from_slice(part);
    }
    value
}

/// Verifies a value's checksum and version, and returns its payload.
fn unseal<'value>(key: &[u8], value: &'value [u8]) -> Result<&'value [u8], LogDamage> {
    let too_short = || LogDamage::TooShort { key: describe_key(key), bytes: value.len() };
    let (version, rest) = value.split_first().ok_or_else(too_short)?;
    let (written, payload) = rest.split_first_chunk::<CHECKSUM_BYTES>().ok_or_else(too_short)?;
    if u32::from_le_bytes(*written) != checksum(key, *version, &[payload]) {
        return Err(LogDamage::Checksum { key: describe_key(key) });
    }
    if *version != VERSION {
        return Err(LogDamage::Version { key: describe_key(key), version: *version });
    }
    Ok(payload)
}

fn checksum(key: &[u8], version: u8, payload: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(&[version]);
    for part in payload {
        hasher.update(part);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use posthorn_cluster::directory::{ConnectionContext, DirectoryCommand, RunUpdate};
    use posthorn_types::ids::{ConnectionId, NodeId, NodeRun};

    use super::*;
    use crate::raft::types::{LeaderId, Proposal, RaftPayload};

    type Pairs = Vec<(LogKey, Vec<u8>)>;

    #[test]
    fn an_entry_of_any_size_is_reassembled() {
        let max = PART_BYTES_MAX;
        for (bytes, parts) in [(0, 1), (max - 100, 1), (max, 2), (2 * max - 10, 3), (10 * max, 11)]
        {
            let (entry, pairs) = sealed(7, bytes, None);
            assert_eq!(pairs.len(), parts);
            assert!(pairs.iter().all(|(_, value)| value.len() <= VALUE_BYTES_MAX));
            assert_eq!(assemble(EntryAssembler::after(None), &pairs), Ok(vec![entry]));
        }
    }

    #[test]
    fn errors_name_missing_and_replaced_entries() {
        let [(_, zero), (_, one), (_, two)] =
            [(0, None), (1, Some(0)), (2, Some(1))].map(|(index, previous)| {
                sealed(index, 2 * PART_BYTES_MAX, previous.map(|index| log_id(1, index)))
            });
        let whole = [zero.clone(), one.clone(), two.clone()].concat();
        assert_eq!(
            assemble(EntryAssembler::after(None), &whole).map(|entries| entries.len()),
            Ok(3)
        );

        let assemble = |assembler, pairs: &[&[_]]| assemble(assembler, &pairs.concat());
        let after = EntryAssembler::after;
        let missing = |index| Err(LogDamage::EntryMissing { index });
        let part_missing = |index| Err(LogDamage::PartMissing { index });
        assert_eq!(assemble(after(None), &[&zero, &two]), missing(1));
        assert_eq!(assemble(after(None), &[&one, &two]), missing(0));
        assert_eq!(assemble(after(Some(log_id(1, 0))), &[&two]), missing(1));
        assert_eq!(assemble(EntryAssembler::starting_at(1), &[&two]), missing(1));
        assert_eq!(assemble(after(None), &[&zero[1..]]), part_missing(0));
        assert_eq!(assemble(after(None), &[&zero[..2]]), part_missing(0));
        assert_eq!(assemble(after(None), &[&zero[..1], &zero[2..]]), part_missing(0));
        assert_eq!(assemble(after(None), &[&zero[..1], &one]), part_missing(0));
        let replaced = Err(LogDamage::EntryReplaced { index: 0 });
        assert_eq!(assemble(after(Some(log_id(2, 0))), &[&one]), replaced);
    }

    #[test]
    fn a_damaged_value_or_one_under_another_key_is_rejected() {
        let (_, pairs) = sealed(7, 10, None);
        let [(key, value)] = &pairs[..] else { panic!("it fits in one") };
        for (at, bit) in (0..value.len()).zip((0..8).cycle()) {
            let mut bad = value.clone();
            bad[at] ^= 1 << bit;
            let rejected = EntryAssembler::after(None).on_value(key, &bad);
            assert_eq!(rejected, Err(LogDamage::Checksum { key: "entry 7, part 0".to_owned() }));
        }
        let rejected = EntryAssembler::after(None).on_value(&log_key(8, 0), value);
        assert_eq!(rejected, Err(LogDamage::Checksum { key: "entry 8, part 0".to_owned() }));
        let rejected = EntryAssembler::after(None).on_value(key, &value[..3]);
        assert_eq!(
            rejected,
            Err(LogDamage::TooShort { key: "entry 7, part 0".to_owned(), bytes: 3 })
        );
        let rejected = EntryAssembler::after(None).on_value(b"other", value);
        assert_eq!(rejected, Err(LogDamage::UnknownKey { key: "other".to_owned() }));
        let later = seal_as(VERSION + 1, key, &[b"?"]);
        let rejected = EntryAssembler::after(None).on_value(key, &later);
        let version = VERSION + 1;
        assert_eq!(
            rejected,
            Err(LogDamage::Version { key: "entry 7, part 0".to_owned(), version })
        );
    }

    fn assemble(mut assembler: EntryAssembler, pairs: &Pairs) -> Result<Vec<RaftEntry>, LogDamage> {
        let mut entries = Vec::new();
        for (key, value) in pairs {
            entries.extend(assembler.on_value(key, value)?);
        }
        assembler.finish()?;
        Ok(entries)
    }

    /// Returns an entry with a context of `bytes` bytes, and its keys and values.
    fn sealed(index: u64, bytes: usize, previous: Option<LogId>) -> (RaftEntry, Pairs) {
        let run = NodeRun { node: NodeId(1), incarnation: 1 };
        let opened =
            vec![(ConnectionId::from_random([7; 16]), ConnectionContext::from(vec![7; bytes]))];
        let command = DirectoryCommand::Update {
            run,
            update: RunUpdate { number: 1, opened, ..RunUpdate::default() },
        };
        let payload = RaftPayload::Normal(Proposal::from(command));
        let entry = RaftEntry::new(log_id(1, index), payload);
        let mut pairs = Pairs::new();
        seal_entry(&entry, previous, |key, value| pairs.push((key, value))).unwrap();
        (entry, pairs)
    }

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }
}
