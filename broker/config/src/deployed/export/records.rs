//! The parts of an *export* (a backup of deployed APIs and bans) that release 0.8.0 does not have.
//!
//! A *deployment* is one numbered version of an API, and its *document* is the API's definition.
//! Each *stage* (an instance of the API, such as `prod`) serves one deployment. Times count from
//! 1970.

use std::cmp::Ordering;

use posthorn_types::network::Network;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::LAST_MS;

/// Where and when an export was taken.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportOrigin {
    /// The setting `cluster.name`. It is empty if a data directory does not record it.
    pub cluster_name: String,
    pub cluster_id: String,
    /// The setting `cell.id`, or 0 if the cluster is not linked to others.
    pub cell: u32,
    /// The setting `cluster.generation`.
    pub generation: u64,
    /// The moment that the export shows. For a stopped node, it is that of its last write.
    pub taken_at_ms: u64,
    /// The term of the last entry of the replicated log that the export includes. `None` if the
    /// export is from release 0.9.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_term: Option<u64>,
    /// The Raft ID of the leader that has written this entry, as 16 hexadecimal digits. A number
    /// would be rounded by tools that edit JSON.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub log_leader: String,
    /// The index of this entry.
    pub log_index: u64,
}

/// The stored deployments of one API, and the histories of its stages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedApi<D = Value> {
    pub api_id: String,
    /// The deployments, in the order of their numbers. They include the current ones.
    pub deployments: Vec<ExportedDeployment<D>>,
    pub stages: Vec<ExportedHistory>,
    /// `None` if the API was last deployed before protocol version 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub precedence: Option<ExportedPrecedence>,
}

/// One stored deployment. Its document is in the form in which the cluster stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedDeployment<D = Value> {
    pub number: u64,
    pub author: String,
    pub at_ms: u64,
    pub note: String,
    pub document: D,
}

/// The deployments that one stage has served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedHistory {
    pub name: String,
    /// The current deployment comes first. The second is the target of a rollback.
    pub history: Vec<ExportedAssignment>,
}

/// The assignment of a deployment to a stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedAssignment {
    pub deployment: u64,
    pub author: String,
    pub at_ms: u64,
    pub note: String,
}

/// Decides whether a deployed API or an API from a node's files gets a name that both use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedPrecedence {
    /// Whether a file with the same API ID may hide the API.
    pub is_behind_file: bool,
    /// The stages that were deployed before any API from a file had a stage of the same name.
    pub first_stages: Vec<String>,
}

/// A ban, which keeps clients out of one stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedBan {
    pub api_id: String,
    pub stage: String,
    pub kind: BanKind,
    /// A user, or for [`BanKind::Address`] a network such as `192.0.2.0/24`.
    pub subject: String,
    /// When the ban ends. `None` if it holds until it is lifted. The key is required, so that a
    /// misspelled one does not make the ban permanent.
    #[serde(deserialize_with = "Option::deserialize")]
    pub until_s: Option<u64>,
    /// Tokens that were issued before this time are revoked. Only [`BanKind::Tokens`] has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_before_s: Option<u64>,
    pub made_at_s: u64,
    pub made_by: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
}

/// The clients that a ban applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BanKind {
    /// The older tokens of a user.
    Tokens,
    User,
    Address,
}

/// Why a ban in an export cannot be restored.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidBan {
    #[error("subject: must be an address or a network, such as 192.0.2.0/24")]
    NotANetwork,
    #[error("subject: must not be empty")]
    NoUser,
    #[error("issued_before_s: a ban of tokens needs this time, in seconds since 1970")]
    NoIssueTime,
}

impl ExportOrigin {
    /// Compares the logs of two exports of one cluster, as Raft does. The newer one is greater.
    pub(super) fn compare_logs(&self, other: &ExportOrigin) -> Ordering {
        let by_leader = match self.log_term.zip(other.log_term) {
            Some((own, others)) => (own, &self.log_leader).cmp(&(others, &other.log_leader)),
            None => Ordering::Equal,
        };
        by_leader.then(self.log_index.cmp(&other.log_index))
    }
}

impl ExportedBan {
    /// Checks for the mistakes that an edit of the file can cause.
    pub(super) fn validate(&self) -> Result<(), InvalidBan> {
        if self.kind == BanKind::Address && self.subject.parse::<Network>().is_err() {
            return Err(InvalidBan::NotANetwork);
        }
        if self.subject.is_empty() {
            return Err(InvalidBan::NoUser);
        }
        let has_issue_time = self.issued_before_s.is_some_and(|time| time <= LAST_MS / 1000);
        if self.kind == BanKind::Tokens && !has_issue_time {
            return Err(InvalidBan::NoIssueTime);
        }
        Ok(())
    }
}
