//! Makes an *export*, the backup of the deployed APIs and the bans, from the *directory*, the state
//! that Raft replicates to all nodes.
//!
//! All three kinds of export use the conversion in this file: the response to a call, the file that
//! each node keeps (`automatic`), and the export of a stopped node's data directory (`disk`).

mod automatic;
mod disk;

use posthorn_base::clock::epoch_ms;
use posthorn_cluster::bans::{Ban, BanKey, BanSubject, Bans, NEVER};
use posthorn_cluster::deployments::restore::PLACEHOLDER_STAGE;
use posthorn_cluster::deployments::{Authorship, DeployedApi, DeployedStage, Deployments};
use posthorn_cluster::directory::Directory;
use posthorn_config::Config;
use posthorn_config::deployed::{
    BanKind, Export, ExportOrigin, ExportedApi, ExportedAssignment, ExportedBan,
    ExportedDeployment, ExportedHistory, ExportedPrecedence, ExportedStage,
};
use posthorn_consensus::{Consensus, LogPosition};

pub(super) use self::automatic::AutomaticExport;
pub use self::disk::{DiskExportError, read_data_dir, read_earlier_generations, read_stopped_node};
use crate::deployments::{DeployError, Deployer};

/// The parts of the directory that an export has, at one moment. It shares their memory with the
/// directory, so it is cheap to create.
pub struct ExportSource {
    origin: ExportOrigin,
    pub deployments: Deployments,
    bans: Bans,
}

impl Deployer {
    /// Returns the source of an export with all changes that were committed before the call.
    pub async fn export_source(&self) -> Result<ExportSource, DeployError> {
        self.consensus.barrier().await.or(Err(DeployError::NoQuorum))?;
        Ok(ExportSource::of_replica(&self.consensus, &self.serving().config()))
    }

    /// Returns the source of an export with the changes that this node has. It needs no quorum.
    pub async fn stale_export_source(&self) -> std::io::Result<ExportSource> {
        let salvaged = self.consensus.salvage().await?;
        let origin = origin_of(&self.serving().config(), salvaged.cluster_id, salvaged.position);
        Ok(ExportSource::new(origin, &salvaged.directory))
    }
}

impl ExportSource {
    fn new(origin: ExportOrigin, directory: &Directory) -> ExportSource {
        let deployments = directory.deployments().clone();
        ExportSource { origin, deployments, bans: directory.bans().clone() }
    }

    /// Returns the current state of this node's replica.
    fn of_replica(consensus: &Consensus, config: &Config) -> ExportSource {
        let replica = consensus.replica();
        // Read the position first, so that the export includes at least this entry.
        let position = replica.applied_position();
        let origin = origin_of(config, consensus.cluster_id().unwrap_or_default(), position);
        replica.read(|directory| ExportSource::new(origin, directory))
    }

    /// Builds the export. `parse` turns the text of a stored document into a `D`. Of the bans that
    /// have not ended, the export has those that `includes_ban` accepts.
    ///
    /// This visits every ban, so do not call it on an async thread.
    pub fn to_export<'a, D>(
        &'a self,
        parse: impl Fn(&'a str) -> serde_json::Result<D>,
        mut includes_ban: impl FnMut(&BanKey) -> bool,
    ) -> serde_json::Result<Export<D>> {
        let revision = format!("{}-{}", self.origin.cluster_id, self.deployments.revision);
        let mut export = Export::of_stages(revision, Vec::new());
        export.origin = Some(self.origin.clone());

        for (id, api) in &self.deployments.apis {
            export.omissions.extend(unfinished_restores(id, api));
            if !api.stages.values().any(is_exported) {
                continue;
            }
            for (name, stage, deployment) in api.current_deployments() {
                if !is_exported(stage) {
                    continue;
                }
                let note = stage.history.first().map(|(_, authorship)| authorship.note.to_string());
                export.stages.push(ExportedStage {
                    api_id: id.to_string(),
                    stage: name.to_string(),
                    deployment: stage.current(),
                    note: note.unwrap_or_default(),
                    document: parse(&deployment.document.text)?,
                });
            }
            export.apis.push(export_api(id, api, &parse)?);
        }

        let now_s = epoch_ms() / 1000;
        for (key, ban) in self.bans.iter() {
            if now_s < ban.until_s && includes_ban(key) {
                export.bans.push(export_ban(key, ban));
            }
        }
        Ok(export)
    }
}

/// Returns the origin of an export that a running node takes now.
fn origin_of(config: &Config, cluster_id: [u8; 16], position: LogPosition) -> ExportOrigin {
    ExportOrigin {
        cluster_name: config.cluster.name.to_string(),
        cell: config.cell.as_ref().map_or(0, |cell| cell.id.number()),
        generation: config.cluster.generation.into(),
        taken_at_ms: epoch_ms(),
        ..origin_in_log(cluster_id, position)
    }
}

/// Returns the part of an origin that the log knows.
fn origin_in_log(cluster_id: [u8; 16], position: LogPosition) -> ExportOrigin {
    ExportOrigin {
        cluster_id: cluster_id_text(cluster_id),
        log_term: Some(position.term),
        log_leader: format!("{:016x}", position.leader),
        log_index: position.index,
        ..ExportOrigin::default()
    }
}

/// Returns a cluster's ID as it appears in revisions.
fn cluster_id_text(id: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(id))
}

/// Whether exports have the stage. They lack a stage that is being removed, or whose restore has
/// not finished.
fn is_exported(stage: &DeployedStage) -> bool {
    stage.closing_since.is_none() && !stage.is_restoring
}

/// Returns a sentence for each stage of an API whose restore has not finished.
fn unfinished_restores(id: &str, api: &DeployedApi) -> Vec<String> {
    let mut sentences = Vec::new();
    for (name, stage) in &api.stages {
        let subject = match &**name {
            _ if !stage.is_restoring => continue,
            // Beside a stage in service, the placeholder waits for one that has not come back.
            PLACEHOLDER_STAGE if api.stages.values().any(is_exported) => format!("a stage of {id}"),
            PLACEHOLDER_STAGE if api.stages.len() > 1 => continue,
            PLACEHOLDER_STAGE => id.to_owned(),
            name => format!("{id}/{name}"),
        };
        sentences.push(format!("{subject} is left out: its restore has not finished"));
    }
    sentences
}

fn export_api<'a, D>(
    id: &str,
    api: &'a DeployedApi,
    parse: impl Fn(&'a str) -> serde_json::Result<D>,
) -> serde_json::Result<ExportedApi<D>> {
    let mut deployments = Vec::new();
    for (number, deployment) in &api.deployments {
        let Authorship { author, at_ms, note } = &deployment.authorship;
        deployments.push(ExportedDeployment {
            number: *number,
            author: author.to_string(),
            at_ms: *at_ms,
            note: note.to_string(),
            document: parse(&deployment.document.text)?,
        });
    }

    let mut stages = Vec::new();
    for (name, stage) in api.stages.iter().filter(|(_, stage)| is_exported(stage)) {
        let history = stage.history.iter().map(|(number, authorship)| ExportedAssignment {
            deployment: *number,
            author: authorship.author.to_string(),
            at_ms: authorship.at_ms,
            note: authorship.note.to_string(),
        });
        stages.push(ExportedHistory { name: name.to_string(), history: history.collect() });
    }

    let precedence = api.precedence.as_ref().map(|precedence| ExportedPrecedence {
        is_behind_file: precedence.is_behind_file,
        first_stages: precedence.first_stages.iter().map(ToString::to_string).collect(),
    });
    Ok(ExportedApi { api_id: id.to_owned(), deployments, stages, precedence })
}

fn export_ban(key: &BanKey, ban: &Ban) -> ExportedBan {
    let (kind, subject) = match &key.subject {
        BanSubject::Tokens(user) => (BanKind::Tokens, user.to_string()),
        BanSubject::User(user) => (BanKind::User, user.to_string()),
        BanSubject::Network(network) => (BanKind::Address, network.to_string()),
    };
    ExportedBan {
        api_id: key.api.to_string(),
        stage: key.stage.to_string(),
        kind,
        subject,
        until_s: (ban.until_s != NEVER).then_some(ban.until_s),
        issued_before_s: (kind == BanKind::Tokens).then_some(ban.issued_before_s),
        made_at_s: ban.made_at_s,
        made_by: ban.made_by.to_string(),
        note: ban.note.to_string(),
    }
}
