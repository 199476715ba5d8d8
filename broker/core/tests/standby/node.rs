//! A node's part of the connection: as its owner, as its standby, and as a publisher.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use posthorn_core::cluster::directory::Directory;
use posthorn_core::cluster::update_batcher::{ChangeNumber, UpdateBatcher};
use posthorn_core::ids::NodeRun;
use posthorn_core::message::publication::{PublicationId, Received};
use posthorn_core::message::topic::TopicId;
use posthorn_core::session::copied_messages::CopiedMessages;
use posthorn_core::session::protection::Protection;
use posthorn_core::session::resend::ResendBuffer;

use crate::client::id_of;

pub(crate) struct Node {
    pub(crate) run: NodeRun,
    pub(crate) is_alive: bool,
    /// Its copy of the directory has this many entries of the log.
    pub(crate) applied: usize,
    pub(crate) replica: Directory,
    pub(crate) batcher: UpdateBatcher,
    /// What follows once a change is committed.
    pub(crate) on_commit: Vec<(ChangeNumber, Then)>,
    /// What follows once the replica has this many entries.
    pub(crate) on_apply: Vec<(usize, Then)>,
    pub(crate) owned: Option<Owned>,
    pub(crate) copy: Option<Copy>,
    pub(crate) flush: Option<(u64, BTreeSet<NodeRun>)>,
    pub(crate) publishers: BTreeMap<TopicId, Publisher>,
    /// It has lost contact with the cluster until then, and neither applies nor changes the directory.
    pub(crate) isolated_until: Duration,
    /// The end of its lease, while it has lost contact.
    pub(crate) acts_until: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Then {
    /// Tell the owner that the standby has joined the topics.
    Copied(NodeRun),
    Named(NodeRun),
    /// Synchronize the replica, then see who the owner is.
    Removed,
    SeeRemoved,
    TakenOver,
    SeeTakenOver,
    Flush(NodeRun, u64),
}

/// The connection at its owner. An effect is to write the message with this number.
pub(crate) struct Owned {
    pub(crate) protection: Protection<u64>,
    pub(crate) messages: ResendBuffer,
    /// The messages by their numbers.
    pub(crate) ids: BTreeMap<u64, PublicationId>,
    pub(crate) received: Received,
    pub(crate) written: u64,
    /// The first record of the last copy.
    pub(crate) copied_from: u64,
    pub(crate) is_leaving: bool,
}

pub(crate) struct Copy {
    pub(crate) owner: NodeRun,
    pub(crate) messages: CopiedMessages,
    pub(crate) is_taking_over: bool,
    /// The record in which the owner gives the connection away.
    pub(crate) asked: Option<u64>,
}

/// Sends messages to all nodes that have connections of one topic, like `exchange/audience`.
#[derive(Default)]
pub(crate) struct Publisher {
    pub(crate) number: u64,
    /// The runs that get each message at once.
    pub(crate) runs: BTreeSet<NodeRun>,
    /// Messages that wait for a synchronized replica, with the length that it needs.
    pub(crate) unsettled: VecDeque<(PublicationId, usize)>,
    /// The runs that have not answered yet. `None` once one of them may have missed the message.
    pub(crate) unanswered: BTreeMap<PublicationId, Option<BTreeSet<NodeRun>>>,
}

impl Node {
    pub(crate) fn new(run: NodeRun) -> Node {
        Node {
            run,
            is_alive: true,
            applied: 0,
            replica: Directory::default(),
            batcher: UpdateBatcher::default(),
            on_commit: Vec::new(),
            on_apply: Vec::new(),
            owned: None,
            copy: None,
            flush: None,
            publishers: BTreeMap::new(),
            isolated_until: Duration::ZERO,
            acts_until: Duration::ZERO,
        }
    }

    /// Whether it may accept messages.
    pub(crate) fn may_act(&self, now: Duration) -> bool {
        self.is_alive && (now >= self.isolated_until || now < self.acts_until)
    }
}

impl Owned {
    pub(crate) fn new(messages: ResendBuffer, received: Received) -> Owned {
        let (protection, written) = (Protection::default(), messages.last());
        let ids = messages.iter().map(|(number, frame, _)| (number, id_of(frame.message())));
        let ids = ids.collect();
        Owned { protection, messages, ids, received, written, copied_from: 0, is_leaving: false }
    }
}
