//! Identifiers that all parts of the broker use.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};
use serde::Serialize;

/// A node of the cluster, by its ordinal. A new disk, address or process does not change the
/// ordinal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NodeId(pub u32);

/// A *run*: a node's time in the cluster, from a join until the node leaves or the leader evicts it
/// as failed.
///
/// A run is not the same as a process. A restart always begins a new run, but one process can have
/// several runs, one after another. For example, a node that was cut off and evicted joins again
/// without a restart.
///
/// The *incarnation* numbers the runs of a node. The first is 1, and each later run has a larger
/// one, so messages of an earlier run can be recognized. Everything that a node owns belongs to its
/// run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeRun {
    pub node: NodeId,
    pub incarnation: u32,
}

/// Identifies a node's data directory. It is a random number, generated when the directory is
/// created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskId(pub u64);

/// The name of a cluster: a DNS name of lower case letters, digits, hyphens and dots. The DNS names
/// in the certificates of its nodes end with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClusterName(String);

/// The text is not a valid cluster name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a cluster name is a DNS name of lower case letters, digits, hyphens and dots")]
pub struct NotAClusterName;

/// Identifies a cell: one of several independent clusters that reach each other's clients. A
/// cluster that knows of no others is cell 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct CellId(u8);

/// The text is not the number of a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a cell has a number from 0 to 20")]
pub struct NotACellId;

/// Identifies a WebSocket connection: at least 98 random bits, never reused.
///
/// Its text is 22 characters of unpadded base64url (RFC 4648 section 5), opaque outside the broker.
/// It begins with a letter, so that no command line mistakes it for an option. The letter names its
/// cell: `A` to `f` is cell 0, and `g` to `z` are the cells 1 to 20.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId([u8; ConnectionId::BYTES]);

/// The text is not a valid connection ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a connection ID is 22 characters of base64url")]
pub struct NotAConnectionId;

impl ConnectionId {
    /// The length of an ID in bytes.
    pub const BYTES: usize = 16;
    /// The length of an ID's text.
    pub const CHARS: usize = 22;
    /// The value of `f` in base64url.
    const LAST_LETTER_OF_CELL_0: u8 = 31;

    /// Creates an ID of cell 0 from random bits.
    ///
    /// The bits must come from the operating system's random number generator: anyone who can guess
    /// an ID can address its client. The first bit is cleared, because an ID could otherwise begin
    /// with a hyphen.
    pub const fn from_random(mut bits: [u8; Self::BYTES]) -> ConnectionId {
        bits[0] &= 0x7f;
        ConnectionId(bits)
    }

    /// Like [`ConnectionId::from_random`], but creates an ID of the given cell.
    pub const fn in_cell(CellId(cell): CellId, mut bits: [u8; Self::BYTES]) -> ConnectionId {
        if cell == 0 {
            return ConnectionId::from_random(bits);
        }
        // The first six bits become the first letter of the ID's text.
        bits[0] = (Self::LAST_LETTER_OF_CELL_0 + cell) << 2 | bits[0] & 0b11;
        ConnectionId(bits)
    }

    /// Returns the cell that has created this ID, or `None` if the ID's text does not begin with a
    /// letter. No node creates such an ID.
    pub fn cell(&self) -> Option<CellId> {
        // The first six bits are the first letter. All letters of cell 0 saturate to 0.
        let first_letter = self.0[0] >> 2;
        CellId::new(first_letter.saturating_sub(Self::LAST_LETTER_OF_CELL_0).into())
    }

    /// Marks whether the connection never moves to another node. The last three bytes of a pinned
    /// ID are the complement of the three before them. Only so long a mark is rare among the IDs of
    /// 0.9.0, whose bytes are all random.
    pub fn with_pin(self, is_pinned: bool) -> ConnectionId {
        let ConnectionId(mut bits) = self;
        if is_pinned {
            [bits[13], bits[14], bits[15]] = [!bits[10], !bits[11], !bits[12]];
        } else if self.is_pinned() {
            bits[15] ^= 1;
        }
        ConnectionId(bits)
    }

    pub fn is_pinned(self) -> bool {
        self.with_pin(true) == self
    }

    pub const fn as_bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }

    /// Whether a text has the form of API Gateway's connection IDs: 16 or 20 characters of padded
    /// base64url. Applications that moved from there may still have some in their tables.
    pub fn is_api_gateway_id(text: &str) -> bool {
        matches!(text.len(), 16 | 20) && text.ends_with('=') && URL_SAFE.decode(text).is_ok()
    }

    /// Returns a hash of the ID. Only its lower 58 bits are uniformly distributed, because the
    /// upper six name the cell.
    pub const fn hash64(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

impl TryFrom<&[u8]> for ConnectionId {
    type Error = NotAConnectionId;

    fn try_from(bytes: &[u8]) -> Result<ConnectionId, NotAConnectionId> {
        bytes.try_into().map(ConnectionId).map_err(|_| NotAConnectionId)
    }
}

impl FromStr for ConnectionId {
    type Err = NotAConnectionId;

    fn from_str(text: &str) -> Result<ConnectionId, NotAConnectionId> {
        if text.len() != Self::CHARS {
            return Err(NotAConnectionId);
        }
        let mut bytes = [0; Self::BYTES];
        match URL_SAFE_NO_PAD.decode_slice(text, &mut bytes) {
            Ok(Self::BYTES) => Ok(ConnectionId(bytes)),
            Ok(_) | Err(_) => Err(NotAConnectionId),
        }
    }
}

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = [0; Self::CHARS];
        let written = URL_SAFE_NO_PAD.encode_slice(self.0, &mut text).map_err(|_| fmt::Error)?;
        f.write_str(str::from_utf8(&text[..written]).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Debug for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl CellId {
    pub const MAX: u8 = 20;

    /// Returns the cell with this number, or `None` if the number exceeds [`CellId::MAX`].
    pub fn new(number: u32) -> Option<CellId> {
        u8::try_from(number).ok().filter(|number| *number <= CellId::MAX).map(CellId)
    }

    pub fn number(self) -> u32 {
        self.0.into()
    }
}

impl FromStr for CellId {
    type Err = NotACellId;

    /// Each cell has exactly one text: no leading zeros, no sign.
    fn from_str(text: &str) -> Result<CellId, NotACellId> {
        let cell = text.parse().ok().and_then(CellId::new);
        cell.filter(|cell| cell.to_string() == text).ok_or(NotACellId)
    }
}

impl fmt::Display for CellId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl ClusterName {
    /// The maximum length. It leaves space for the longest node name within the 253 bytes of a DNS
    /// name.
    const BYTES_MAX: usize = 253 - "node-4294967295.".len();
    const LABEL_BYTES_MAX: usize = 63;

    /// Returns the DNS name in a node's certificate.
    pub fn node_name(&self, node: NodeId) -> String {
        format!("node-{node}.{self}")
    }

    /// Returns the node with this DNS name, or `None` if it is not the name of a node of this
    /// cluster.
    pub fn node_named(&self, name: &str) -> Option<NodeId> {
        let (node, cluster) = ClusterName::split(name)?;
        if cluster == self.0 { Some(node) } else { None }
    }

    /// Splits the DNS name of a node into the node and the name of its cluster.
    pub fn split(name: &str) -> Option<(NodeId, &str)> {
        let (ordinal, cluster) = name.strip_prefix("node-")?.split_once('.')?;
        let node = NodeId(ordinal.parse().ok()?);
        // Each node has exactly one name: no leading zeros, no sign.
        if node.to_string() != ordinal {
            return None;
        }
        Some((node, cluster))
    }
}

impl TryFrom<&str> for ClusterName {
    type Error = NotAClusterName;

    fn try_from(text: &str) -> Result<ClusterName, NotAClusterName> {
        let is_plain =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let is_label = |label: &str| {
            (1..=ClusterName::LABEL_BYTES_MAX).contains(&label.len())
                && label.bytes().all(is_plain)
                && !label.starts_with('-')
                && !label.ends_with('-')
        };

        if text.len() > ClusterName::BYTES_MAX || !text.split('.').all(is_label) {
            return Err(NotAClusterName);
        }
        Ok(ClusterName(text.to_owned()))
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Formats incarnation 7 of node 2 as `2/7`.
impl fmt::Display for NodeRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_text_of_an_id_can_be_parsed(bits: [u8; 16]) {
            let id = ConnectionId::from_random(bits);
            let text = id.to_string();
            prop_assert_eq!(text.len(), ConnectionId::CHARS);
            prop_assert!(text.starts_with(|first: char| first.is_ascii_alphabetic()));
            prop_assert_eq!(text.parse(), Ok(id));
        }

        #[test]
        fn an_id_names_its_cell_and_keeps_its_other_bits(number in 0..=20u32, bits: [u8; 16]) {
            let cell = CellId::new(number).unwrap();
            let id = ConnectionId::in_cell(cell, bits);
            prop_assert_eq!(id.cell(), Some(cell));
            prop_assert_eq!(u128::from_be_bytes(id.0) << 6, u128::from_be_bytes(bits) << 6);
            prop_assert_eq!(number == 0, id == ConnectionId::from_random(bits));
        }

        #[test]
        fn a_pinned_id_keeps_its_first_thirteen_bytes(bits: [u8; 16]) {
            let id = ConnectionId::from_random(bits).with_pin(true);
            prop_assert!(id.is_pinned() && !id.with_pin(false).is_pinned());
            prop_assert_eq!(&id.0[1..13], &bits[1..13]);
            prop_assert!(!ConnectionId::from_random([bits[0]; 16]).is_pinned());
        }

        #[test]
        fn every_accepted_text_is_displayed_unchanged(text in "[A-Za-z0-9_=/+-]{20,24}") {
            if let Ok(id) = text.parse::<ConnectionId>() {
                prop_assert_eq!(id.to_string(), text);
            }
        }
    }

    #[test]
    fn the_first_letter_of_an_id_names_its_cell() {
        let cell =
            |first| format!("{first}{}", "A".repeat(21)).parse::<ConnectionId>().unwrap().cell();
        let numbers =
            ['A', 'Z', 'a', 'f', 'g', 'h', 'z'].map(|first| cell(first).unwrap().number());
        assert_eq!(numbers, [0, 0, 0, 0, 1, 2, 20]);
        assert_eq!(['0', '9', '-', '_'].map(cell), [None; 4]);
    }

    #[test]
    fn a_node_name_contains_node_and_cluster() {
        assert_eq!(ClusterName::split("node-7.post.example"), Some((NodeId(7), "post.example")));
        assert_eq!(ClusterName::split("node-0.posthorn"), Some((NodeId(0), "posthorn")));
        for other in
            ["node-07.a", "node-+7.a", "node-.a", "node-7", "7.a", "*.a", "node-4294967296.a"]
        {
            assert_eq!(ClusterName::split(other), None, "{other}");
        }
    }

    #[test]
    fn cluster_names_are_lower_case_dns_names() {
        for good in ["posthorn", "post.example", "a-1.b"] {
            assert_eq!(ClusterName::try_from(good).map(|name| name.to_string()), Ok(good.into()));
        }
        let label = "a".repeat(64);
        let whole = "a.".repeat(120);
        for bad in ["", ".", "a.", "Post", "a b", "a..b", "-", "*.a", "a_b", &*label, &*whole] {
            assert_eq!(ClusterName::try_from(bad), Err(NotAClusterName), "{bad}");
        }
    }

    #[test]
    fn ids_of_api_gateway_are_recognized() {
        for id in ["L0SM9cOFvHcCIhw=", "PJqB0fHsqRcCHlw=", "gbgHN0-zjQAYKEjhgA=="] {
            assert!(ConnectionId::is_api_gateway_id(id), "{id}");
        }
        let posthorn_id = ConnectionId::from_random([7; 16]).to_string();
        for other in [
            "",
            "=",
            "L0SM9cOFvHcCIhw",
            "L0SM9cOFvHcCIhwA",
            "L0SM9cOF/HcCIhw=",
            "L0SM9===",
            &posthorn_id,
        ] {
            assert!(!ConnectionId::is_api_gateway_id(other), "{other}");
        }
    }

    #[test]
    fn invalid_ids_are_rejected() {
        let good = ConnectionId::from_random([0; 16]).to_string();
        assert_eq!(good, "AAAAAAAAAAAAAAAAAAAAAA");
        for bad in
            ["", "A", "AAAAAAAAAAAAAAAAAAAAAB", "AAAAAAAAAAAAAAAAAAAA==", "AAAAAAAAAAAAAAAAAAAA A"]
        {
            assert_eq!(bad.parse::<ConnectionId>(), Err(NotAConnectionId), "{bad:?}");
        }
    }
}
