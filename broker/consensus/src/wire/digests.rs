//! Converts the history of a replica's digests to and from its message.

use posthorn_cluster::directory::digests::{DigestChange, DigestHistory};
use posthorn_proto::cluster::v1 as proto;

use super::{Wire, WireError};

impl Wire for DigestHistory {
    type Message = proto::DigestHistory;
    const NAME: &'static str = "DigestHistory";

    fn to_message(&self) -> proto::DigestHistory {
        let changes = self.changes.iter();
        let changes =
            changes.map(|&DigestChange { index, digest }| proto::DigestChange { index, digest });
        proto::DigestHistory { changes: changes.collect(), last_index: self.last_index }
    }

    fn from_message(message: proto::DigestHistory) -> Result<DigestHistory, WireError> {
        let proto::DigestHistory { changes, last_index } = message;
        if !changes.is_sorted_by_key(|change| change.index) {
            return Err(WireError::wrong(Self::NAME, "changes", "not in order"));
        }
        let changes = changes.into_iter();
        let changes =
            changes.map(|proto::DigestChange { index, digest }| DigestChange { index, digest });
        Ok(DigestHistory { changes: changes.collect(), last_index })
    }
}
