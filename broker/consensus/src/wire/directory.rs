//! Converts the directory's commands, their outcomes, and the directory's parts in a snapshot to
//! and from their messages.

use std::sync::Arc;

use bytes::Bytes;
use posthorn_cluster::directory::assignments::Assignments;
use posthorn_cluster::directory::gaps::GapMarks;
use posthorn_cluster::directory::{
    Applied, ConnectionContext, DirectoryCommand, DirectoryEntry, DirectoryHeader, RunRecord,
    RunUpdate, TopicChange,
};
use posthorn_proto::cluster::v1 as proto;
use posthorn_proto::cluster::v1::applied::Outcome;
use posthorn_proto::cluster::v1::command::Command as WireCommand;
use posthorn_types::connection_info::migration::migrate;
use posthorn_types::ids::{ConnectionId, DiskId, NodeId, NodeRun};
use posthorn_types::message::topic::TopicId;

use super::assignments::partition;
use super::{Wire, WireError, required};
use crate::migration;
use crate::raft::types::Proposal;
use crate::wire::bans::{change_from_message, change_to_message};

impl From<DirectoryCommand> for Proposal {
    fn from(command: DirectoryCommand) -> Proposal {
        let encoded = command.to_bytes();
        Proposal::from_parts(command, encoded)
    }
}

impl Proposal {
    /// Decodes a proposal. It keeps the encoded bytes, so that forwarding the command needs no
    /// encoding.
    pub(crate) fn from_encoded(encoded: Bytes) -> Result<Proposal, WireError> {
        Ok(Proposal::from_parts(DirectoryCommand::from_bytes(encoded.clone())?, encoded))
    }
}

impl Wire for DirectoryCommand {
    type Message = proto::Command;
    const NAME: &'static str = "Command";

    fn to_message(&self) -> proto::Command {
        let command = match self {
            DirectoryCommand::Join { run, disk, fabric_address } => {
                WireCommand::Join(proto::Join {
                    run: Some(run.to_message()),
                    disk: disk.0,
                    fabric_address: fabric_address.to_string(),
                })
            }
            DirectoryCommand::Raise { version } => {
                WireCommand::Raise(proto::Raise { version: *version })
            }
            DirectoryCommand::Dismiss { node, is_removed } => {
                WireCommand::Dismiss(proto::Dismiss { node: node.0, is_removed: *is_removed })
            }
            DirectoryCommand::ChangeBans { run, change } => {
                WireCommand::ChangeBans(proto::ChangeBans {
                    run: Some(run.to_message()),
                    change: Some(change_to_message(change)),
                })
            }
            DirectoryCommand::ChangeDeployments { run, change } => {
                WireCommand::ChangeDeployments(proto::ChangeDeployments {
                    run: Some(run.to_message()),
                    change: Some(change.to_message()),
                })
            }
            DirectoryCommand::Evict { run } => {
                WireCommand::Evict(proto::Evict { run: Some(run.to_message()) })
            }
            DirectoryCommand::Update { run, update } => WireCommand::Update(proto::Update {
                run: Some(run.to_message()),
                number: update.number,
                opened: update.opened.iter().map(opened_to_message).collect(),
                amended: update.amended.iter().map(opened_to_message).collect(),
                closed: update.closed.iter().map(id_to_message).collect(),
                topics: update.topics.iter().map(topic_to_message).collect(),
                taken_over: update.taken_over.iter().map(id_to_message).collect(),
                standbys: update.standbys.iter().map(standby_to_message).collect(),
                homes: update.assignments.iter().map(Wire::to_message).collect(),
                gap_marks: update.gap_marks.iter().map(Wire::to_message).collect(),
            }),
        };
        proto::Command { command: Some(command) }
    }

    fn from_message(message: proto::Command) -> Result<DirectoryCommand, WireError> {
        let missing = WireError::Missing { message: Self::NAME, field: "command" };
        match message.command.ok_or(missing)? {
            WireCommand::Join(proto::Join { run, disk, fabric_address }) => {
                Ok(DirectoryCommand::Join {
                    run: required::<Self, _>("join.run", run)?,
                    disk: DiskId(disk),
                    fabric_address: Arc::from(fabric_address),
                })
            }
            WireCommand::Raise(proto::Raise { version }) => Ok(DirectoryCommand::Raise { version }),
            WireCommand::Dismiss(proto::Dismiss { node, is_removed }) => {
                Ok(DirectoryCommand::Dismiss { node: NodeId(node), is_removed })
            }
            WireCommand::ChangeBans(proto::ChangeBans { run, change }) => {
                Ok(DirectoryCommand::ChangeBans {
                    run: required::<Self, _>("change_bans.run", run)?,
                    change: Box::new(change_from_message(change)?),
                })
            }
            WireCommand::ChangeDeployments(proto::ChangeDeployments { run, change }) => {
                Ok(DirectoryCommand::ChangeDeployments {
                    run: required::<Self, _>("change_deployments.run", run)?,
                    change: Box::new(required::<Self, _>("change_deployments.change", change)?),
                })
            }
            WireCommand::Evict(proto::Evict { run }) => {
                Ok(DirectoryCommand::Evict { run: required::<Self, _>("evict.run", run)? })
            }
            WireCommand::Update(update) => update_from_message(update),
        }
    }
}

/// Converts the message of a [`DirectoryCommand::Update`].
fn update_from_message(message: proto::Update) -> Result<DirectoryCommand, WireError> {
    let proto::Update {
        run,
        number,
        opened,
        amended,
        closed,
        topics,
        taken_over,
        standbys,
        homes,
        gap_marks,
    } = message;
    let update = RunUpdate {
        number,
        // Iterate by reference, because `Vec` would otherwise keep the larger allocation of the
        // messages.
        opened: opened.iter().map(opened_from_message).collect::<Result<_, _>>()?,
        amended: amended.iter().map(opened_from_message).collect::<Result<_, _>>()?,
        taken_over: taken_over
            .iter()
            .map(|id| id_from_message("Update", "taken_over", id))
            .collect::<Result<_, _>>()?,
        standbys: standbys.into_iter().map(standby_from_message).collect::<Result<_, _>>()?,
        closed: closed
            .iter()
            .map(|id| id_from_message("Update", "closed", id))
            .collect::<Result<_, _>>()?,
        topics: topics.into_iter().map(topic_from_message).collect(),
        // The protocol calls these assignments `homes`.
        assignments: homes.into_iter().map(Wire::from_message).collect::<Result<_, _>>()?,
        gap_marks: gap_marks.into_iter().map(Wire::from_message).collect::<Result<_, _>>()?,
    };
    Ok(DirectoryCommand::Update {
        run: required::<DirectoryCommand, _>("update.run", run)?,
        update,
    })
}

impl Wire for NodeRun {
    type Message = proto::NodeRun;
    const NAME: &'static str = "NodeRun";

    fn to_message(&self) -> proto::NodeRun {
        proto::NodeRun { node: self.node.0, incarnation: self.incarnation }
    }

    fn from_message(message: proto::NodeRun) -> Result<NodeRun, WireError> {
        let proto::NodeRun { node, incarnation } = message;
        if incarnation == 0 {
            return Err(WireError::wrong(Self::NAME, "incarnation", incarnation));
        }
        Ok(NodeRun { node: NodeId(node), incarnation })
    }
}

impl Wire for Applied {
    type Message = proto::Applied;
    const NAME: &'static str = "Applied";

    fn to_message(&self) -> proto::Applied {
        // Only two outcomes have an incarnation. The others send 0, which is ignored.
        let (outcome, incarnation) = match *self {
            Applied::Joined => (Outcome::Joined, 0),
            Applied::Occupied { current } => (Outcome::Occupied, current),
            Applied::Superseded { latest } => (Outcome::Superseded, latest),
            Applied::Evicted => (Outcome::Evicted, 0),
            Applied::Updated => (Outcome::Updated, 0),
            Applied::Repeated => (Outcome::Repeated, 0),
            Applied::Fenced => (Outcome::Fenced, 0),
            Applied::Raised => (Outcome::Raised, 0),
            Applied::Full => (Outcome::Full, 0),
        };
        proto::Applied { outcome: outcome.into(), incarnation }
    }

    fn from_message(message: proto::Applied) -> Result<Applied, WireError> {
        let proto::Applied { outcome, incarnation } = message;
        match Outcome::try_from(outcome) {
            Ok(Outcome::Joined) => Ok(Applied::Joined),
            Ok(Outcome::Occupied) => Ok(Applied::Occupied { current: incarnation }),
            Ok(Outcome::Superseded) => Ok(Applied::Superseded { latest: incarnation }),
            Ok(Outcome::Evicted) => Ok(Applied::Evicted),
            Ok(Outcome::Updated) => Ok(Applied::Updated),
            Ok(Outcome::Repeated) => Ok(Applied::Repeated),
            Ok(Outcome::Fenced) => Ok(Applied::Fenced),
            Ok(Outcome::Raised) => Ok(Applied::Raised),
            Ok(Outcome::Full) => Ok(Applied::Full),
            Ok(Outcome::Unspecified) | Err(_) => {
                Err(WireError::wrong(Self::NAME, "outcome", outcome))
            }
        }
    }
}

impl Wire for DirectoryHeader {
    type Message = proto::DirectoryHeader;
    const NAME: &'static str = "DirectoryHeader";

    fn to_message(&self) -> proto::DirectoryHeader {
        let DirectoryHeader { epoch, version, runs, latest, removed, assignments, gap_marks } =
            self;
        proto::DirectoryHeader {
            epoch: *epoch,
            version: *version,
            runs: runs.iter().map(Wire::to_message).collect(),
            latest: latest.iter().map(|(node, latest)| (node.0, *latest)).collect(),
            removed: removed.iter().map(|node| node.0).collect(),
            homes: assignments
                .0
                .iter()
                .map(|(id, runs)| (u32::from(*id), runs.to_message()))
                .collect(),
            gap_marks: gap_marks.0.iter().map(Wire::to_message).collect(),
        }
    }

    fn from_message(message: proto::DirectoryHeader) -> Result<DirectoryHeader, WireError> {
        let proto::DirectoryHeader { epoch, version, runs, latest, removed, homes, gap_marks } =
            message;
        let gap_marks = gap_marks.into_iter().map(Wire::from_message);
        let homes =
            homes.into_iter().map(|(id, runs)| Ok((partition(id)?, Wire::from_message(runs)?)));
        Ok(DirectoryHeader {
            epoch,
            version: migration::stored_version(version),
            runs: runs.into_iter().map(Wire::from_message).collect::<Result<_, _>>()?,
            latest: latest.into_iter().map(|(node, latest)| (NodeId(node), latest)).collect(),
            removed: removed.into_iter().map(NodeId).collect(),
            assignments: Assignments(Arc::new(homes.collect::<Result<_, _>>()?)),
            gap_marks: GapMarks(Arc::new(gap_marks.collect::<Result<_, _>>()?)),
        })
    }
}

impl Wire for (NodeRun, RunRecord) {
    type Message = proto::DirectoryRun;
    const NAME: &'static str = "DirectoryRun";

    fn to_message(&self) -> proto::DirectoryRun {
        let (id, run) = self;
        proto::DirectoryRun {
            run: Some(id.to_message()),
            fabric_address: run.fabric_address.to_string(),
            updates: run.updates,
            joined_at: run.joined_at,
            evicted_at: run.evicted_at.unwrap_or(0),
            disk: run.disk.0,
        }
    }

    fn from_message(message: proto::DirectoryRun) -> Result<(NodeRun, RunRecord), WireError> {
        let proto::DirectoryRun { run, fabric_address, updates, joined_at, evicted_at, disk } =
            message;
        let id = required::<Self, _>("run", run)?;
        let mut run = RunRecord::new(DiskId(disk), Arc::from(fabric_address), joined_at);
        run.updates = updates;
        // In the message, 0 means that the run is not evicted.
        run.evicted_at = if evicted_at == 0 { None } else { Some(evicted_at) };
        Ok((id, run))
    }
}

impl Wire for (ConnectionId, DirectoryEntry) {
    type Message = proto::DirectoryEntry;
    const NAME: &'static str = "DirectoryEntry";

    fn to_message(&self) -> proto::DirectoryEntry {
        let (id, DirectoryEntry { owner, standby, context }) = self;
        proto::DirectoryEntry {
            connection_id: id_to_message(id),
            owner: Some(owner.to_message()),
            context: Bytes::copy_from_slice(context),
            standby: standby.as_ref().map(Wire::to_message),
        }
    }

    fn from_message(
        message: proto::DirectoryEntry,
    ) -> Result<(ConnectionId, DirectoryEntry), WireError> {
        let proto::DirectoryEntry { connection_id, owner, context, standby } = message;
        let id = id_from_message(Self::NAME, "connection_id", &connection_id)?;
        let owner = required::<Self, _>("owner", owner)?;
        let standby = standby.map(Wire::from_message).transpose()?;
        // `migrate` converts a context that an earlier release has encoded.
        Ok((id, DirectoryEntry { owner, standby, context: migrate(id, &context) }))
    }
}

fn topic_to_message(change: &TopicChange) -> proto::TopicChange {
    proto::TopicChange { topic: change.topic.0, is_added: change.is_added }
}

fn topic_from_message(message: proto::TopicChange) -> TopicChange {
    TopicChange { topic: TopicId(message.topic), is_added: message.is_added }
}

fn standby_to_message((id, run): &(ConnectionId, Option<NodeRun>)) -> proto::Standby {
    proto::Standby { connection_id: id_to_message(id), run: run.as_ref().map(Wire::to_message) }
}

fn standby_from_message(
    message: proto::Standby,
) -> Result<(ConnectionId, Option<NodeRun>), WireError> {
    let proto::Standby { connection_id, run } = message;
    let id = id_from_message("Standby", "connection_id", &connection_id)?;
    Ok((id, run.map(Wire::from_message).transpose()?))
}

fn opened_to_message((id, context): &(ConnectionId, ConnectionContext)) -> proto::Opened {
    let context = Bytes::copy_from_slice(context);
    proto::Opened { connection_id: id_to_message(id), context }
}

fn opened_from_message(
    message: &proto::Opened,
) -> Result<(ConnectionId, ConnectionContext), WireError> {
    let proto::Opened { connection_id, context } = message;
    let id = id_from_message("Opened", "connection_id", connection_id)?;
    // `migrate` converts a context that an earlier release has encoded.
    Ok((id, migrate(id, context)))
}

fn id_to_message(id: &ConnectionId) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}

/// Converts a connection ID. `message` and `field` say where it is, for the error.
fn id_from_message(
    message: &'static str,
    field: &'static str,
    bytes: &Bytes,
) -> Result<ConnectionId, WireError> {
    ConnectionId::try_from(&bytes[..])
        .map_err(|_| WireError::wrong(message, field, format_args!("{} bytes long", bytes.len())))
}
