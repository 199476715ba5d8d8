//! Destroys disks, and follows the runbook.

use std::fs;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use posthorn_chaos::chance::SeededRandom;
use posthorn_chaos::commands::CommandOutput;
use posthorn_chaos::process::binary;
use posthorn_chaos::{eventually, within};
use serde_json::Value;
use tokio::process::Command;

use super::site::Site;
use super::traffic::Traffic;

/// A loss of two or three of a cluster's three disks, and the operator's choices afterwards.
#[derive(Debug)]
pub struct Disaster {
    backup: Backup,
    /// The node that keeps its disk. If all disks are lost, it is the node that was exported.
    survivor: usize,
    /// The node that the restore calls.
    restored_at: usize,
    /// Whether the restore begins only when all nodes are ready.
    awaits_readiness: bool,
    /// Whether the operator runs the restore twice.
    is_repeated: bool,
}

/// The kind of backup that the operator restores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backup {
    /// An export from before the loss of all disks.
    Scheduled,
    /// An export with `--stale` from the survivor, which still runs.
    Stale,
    /// An export with `--data-dir` from the disk of the killed survivor.
    FromDisk,
    /// The survivor's automatic export.
    Automatic,
    /// The data directory of the killed survivor.
    DataDirectory,
}

impl Backup {
    pub const ALL: [Backup; 5] = [
        Backup::Scheduled,
        Backup::Stale,
        Backup::FromDisk,
        Backup::Automatic,
        Backup::DataDirectory,
    ];
}

impl Disaster {
    pub fn new(backup: Backup, random: &mut SeededRandom) -> Disaster {
        Disaster {
            backup,
            survivor: random.pick(&[0, 1, 2]),
            restored_at: random.pick(&[0, 1, 2]),
            awaits_readiness: random.coin(),
            is_repeated: random.coin(),
        }
    }

    /// Returns when the restore has succeeded and all nodes are ready.
    pub async fn strike_and_recover(&self, site: &mut Site, traffic: &Traffic) {
        let backup = self.strike(site).await;
        if self.backup != Backup::Scheduled {
            raise_generation(site);
        }
        for node in 0..site.cluster.len() {
            site.cluster.spawn(node).await;
        }
        if self.awaits_readiness {
            await_readiness(site).await;
            traffic.check(site, self.restored_at).await;
        }
        traffic.keep_checking(site, self.restore(site, &backup)).await;
    }

    async fn restore(&self, site: &Site, backup: &Path) {
        let restore = format!("apis restore {}", backup.display());
        site.output_of(self.restored_at, &restore).await;
        if self.is_repeated {
            site.output_of(self.restored_at, &restore).await;
        }
        await_readiness(site).await;
    }

    /// Kills all nodes, deletes the lost disks, and returns the path of the backup.
    async fn strike(&self, site: &mut Site) -> PathBuf {
        let file = site.path("backup.json");
        let export = format!("apis export --allow-no-stages --output {}", file.display());
        let data_dir = site.cluster.data_dir(self.survivor);
        let all = site.cluster.running();
        let lost: Vec<_> = all.iter().copied().filter(|node| *node != self.survivor).collect();

        let backup = match self.backup {
            Backup::Scheduled => {
                site.output_of(self.survivor, &export).await;
                kill(site, &all).await;
                fs::remove_dir_all(data_dir).unwrap();
                file
            }
            Backup::Stale => {
                kill(site, &lost).await;
                site.output_of(self.survivor, &format!("{export} --stale")).await;
                kill(site, &[self.survivor]).await;
                file
            }
            Backup::FromDisk => {
                kill(site, &all).await;
                let mut command = Command::new(binary());
                command.args(export.split(' ')).arg("--data-dir").arg(data_dir);
                let output =
                    CommandOutput::from(within("the export", command.output()).await.unwrap());
                assert_eq!(output.code, 0, "{output:?}");
                file
            }
            Backup::Automatic => {
                kill(site, &lost).await;
                let file = match site.generation {
                    0 => data_dir.join("deployments.json"),
                    generation => {
                        data_dir.join(format!("generation-{generation}/deployments.json"))
                    }
                };
                await_automatic_export(site, self.survivor, &file).await;
                kill(site, &[self.survivor]).await;
                file
            }
            Backup::DataDirectory => {
                kill(site, &all).await;
                data_dir
            }
        };
        for node in lost {
            fs::remove_dir_all(site.cluster.data_dir(node)).unwrap();
        }
        backup
    }
}

/// Kills these nodes at the same moment.
async fn kill(site: &mut Site, nodes: &[usize]) {
    join_all(nodes.iter().map(|node| site.cluster.take(*node).kill())).await;
}

/// Waits until a node's automatic export is up to date. It may lag behind by a second, or longer on
/// a slow disk, and must catch up without a quorum.
async fn await_automatic_export(site: &Site, node: usize, file: &Path) {
    let current: Value = site.output_of(node, "apis export --stale").await.parse().unwrap();
    eventually("the automatic export", || async {
        let saved: Value = fs::read_to_string(file).ok()?.parse().unwrap();
        ["revision", "bans"].iter().all(|field| saved[field] == current[field]).then_some(())
    })
    .await;
}

fn raise_generation(site: &mut Site) {
    site.generation += 1;
    let setting = format!("generation: {}", site.generation);
    for node in 0..site.cluster.len() {
        let config = site.cluster.config(node).replace("generation: 0", &setting);
        site.cluster.write_config(node, &config);
    }
}

async fn await_readiness(site: &Site) {
    for node in site.cluster.running() {
        site.cluster.wait_ready(node).await;
    }
}
