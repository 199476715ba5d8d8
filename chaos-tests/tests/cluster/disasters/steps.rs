//! The random changes that both clusters get: deployments, bans and API files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::LazyLock;

use posthorn_chaos::chance::SeededRandom;
use posthorn_chaos::commands::CommandOutput;
use posthorn_chaos::eventually;
use posthorn_chaos::management::now_ms;
use serde_json::Value;

use super::site::{APIS, STAGES, Site, api_file};

// Exit codes.
const GONE: i32 = 4;
const OUTCOME_UNKNOWN: i32 = 5;

/// The number of deployments that a cluster keeps of one API.
const DEPLOYMENTS_MAX: usize = 25;

/// When the oldest token of a client was issued. Revocations cover tokens of up to two seconds
/// later.
pub static FIRST_LOGIN_S: LazyLock<u64> = LazyLock::new(|| now_ms() / 1000 - 60);

/// One change to a cluster.
pub enum Step {
    /// Deploys a new version of an API, which has this reply.
    Deploy {
        api: &'static str,
        reply: String,
        stages: Vec<&'static str>,
        flags: &'static str,
    },
    Promote {
        api: &'static str,
        from: &'static str,
        to: &'static str,
        flags: &'static str,
    },
    /// Rolls a stage back to an entry of its history, or to the oldest if there are fewer. The step
    /// cannot name a deployment's number, because a restore may assign new ones.
    RollBackTo {
        path: StagePath,
        entry: usize,
        flags: &'static str,
    },
    Remove(StagePath),
    /// Runs `bans` with these words. `lift` has the words that end the ban.
    Ban {
        words: String,
        lift: String,
    },
    Lift(String),
    /// Runs a command that creates and removes neither stages nor bans.
    Command(String),
    /// Replaces all API files. Each has one API, whose ID is the key.
    Files(BTreeMap<&'static str, TeamFile>),
}

#[derive(Debug, Clone)]
pub struct TeamFile {
    reply: String,
    stages: Vec<&'static str>,
}

/// A stage of an API, such as `chat/prod`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StagePath {
    api: &'static str,
    stage: &'static str,
}

/// Chooses steps. It tracks which stages and bans exist, so that most steps succeed.
pub struct StepGenerator {
    /// The API that has had more deployments than a cluster keeps.
    pub overflowed_api: Option<&'static str>,
    random: SeededRandom,
    /// The number of unique words so far.
    word_count: u32,
    deployed: BTreeSet<StagePath>,
    files: BTreeMap<&'static str, TeamFile>,
    /// For each ban, the words that end it.
    lifts: BTreeSet<String>,
}

impl Step {
    pub async fn perform(&self, site: &Site) -> CommandOutput {
        let words = match self {
            Step::Deploy { api, reply, stages, flags } => {
                let file = site.path("deployed.yaml");
                std::fs::write(&file, api_file(api, reply, &STAGES)).unwrap();
                let stages = stages.join(" --stage ");
                format!("deploy {} --stage {stages} --note {reply} {flags}", file.display())
            }
            Step::RollBackTo { path, entry, flags } => {
                format!("rollback {path} --to {} {flags}", number_at(site, *path, *entry).await)
            }
            Step::Files(files) => {
                let texts = files
                    .iter()
                    .map(|(api, file)| (*api, api_file(api, &file.reply, &file.stages)));
                site.set_files(&texts.collect()).await;
                return CommandOutput { code: 0, stdout: String::new(), stderr: String::new() };
            }
            Step::Ban { .. } | Step::Lift(_) => return change_ban(site, &self.to_string()).await,
            Step::Promote { .. } | Step::Remove(_) | Step::Command(_) => self.to_string(),
        };
        site.run(0, &words).await
    }
}

/// Runs a command of `bans` until its outcome is known. These commands do not retry by themselves.
async fn change_ban(site: &Site, words: &str) -> CommandOutput {
    let mut output = site.run(0, words).await;
    if output.code == OUTCOME_UNKNOWN {
        output = eventually("a known outcome", || async {
            Some(site.run(0, words).await).filter(|output| output.code != OUTCOME_UNKNOWN)
        })
        .await;
        // An earlier attempt has lifted the ban.
        if output.code == GONE {
            output.code = 0;
        }
    }
    output
}

/// Returns the number of the deployment in an entry of a stage's history.
async fn number_at(site: &Site, path: StagePath, entry: usize) -> u64 {
    let list = site.output_of(0, &format!("apis list {} --json", path.api)).await;
    let mut stages = list.lines().map(|line| line.parse::<Value>().unwrap());
    let stage = stages.find(|stage| stage["stage"] == path.stage).expect("the stage is deployed");
    let history = stage["history"].as_array().unwrap().iter();
    let mut numbers: Vec<_> = history.map(|entry| entry["deployment"].as_u64().unwrap()).collect();
    // A restore merges adjacent entries of the same deployment.
    numbers.dedup();
    numbers[entry.min(numbers.len() - 1)]
}

/// Prints the step's command, or a description if the command depends on the cluster.
impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Deploy { api, reply, stages, flags } => {
                write!(formatter, "deploy {reply} to {api}/{} {flags}", stages.join(","))
            }
            Step::Promote { api, from, to, flags } => {
                write!(formatter, "deploy --promote {api}/{from} --stage {to} {flags}")
            }
            Step::RollBackTo { path, entry, flags } => {
                write!(formatter, "rollback {path} to entry {entry} {flags}")
            }
            Step::Remove(path) => write!(formatter, "apis remove {path}"),
            Step::Ban { words, .. } => write!(formatter, "bans {words}"),
            Step::Lift(words) => write!(formatter, "bans lift {words}"),
            Step::Command(words) => formatter.write_str(words),
            Step::Files(files) => write!(formatter, "files {files:?}"),
        }
    }
}

impl fmt::Display for StagePath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.api, self.stage)
    }
}

impl StepGenerator {
    pub fn new(random: SeededRandom) -> StepGenerator {
        StepGenerator {
            overflowed_api: None,
            random,
            word_count: 0,
            deployed: BTreeSet::new(),
            files: BTreeMap::new(),
            lifts: BTreeSet::new(),
        }
    }

    pub fn on_succeeded(&mut self, step: &Step) {
        match step {
            Step::Deploy { api, stages, .. } => {
                self.deployed.extend(stages.iter().map(|stage| StagePath { api, stage }));
            }
            Step::Promote { api, to, .. } => _ = self.deployed.insert(StagePath { api, stage: to }),
            Step::Remove(path) => _ = self.deployed.remove(path),
            Step::Ban { lift, .. } => _ = self.lifts.insert(lift.clone()),
            Step::Lift(words) => _ = self.lifts.remove(words),
            Step::RollBackTo { .. } | Step::Command(_) | Step::Files(_) => (),
        }
    }

    pub fn deployed_stages(&self) -> Vec<StagePath> {
        self.deployed.iter().copied().collect()
    }

    pub fn any_step(&mut self) -> Step {
        if self.random.below(5) == 0 { self.change_file() } else { self.any_command() }
    }

    /// Returns a step that changes the cluster's stored state, unless it is rejected.
    pub fn any_command(&mut self) -> Step {
        if self.deployed.is_empty() {
            return self.deploy();
        }
        let path = self.random.pick(&self.deployed_stages());
        let flags = self.flags(path.api);
        match self.random.below(18) {
            0..2 => self.deploy(),
            2..5 => Step::Deploy {
                api: path.api,
                reply: self.word("v"),
                stages: vec![path.stage],
                flags,
            },
            5..7 => {
                let others: Vec<_> =
                    STAGES.into_iter().filter(|stage| *stage != path.stage).collect();
                let to = self.random.pick(&others);
                Step::Promote { api: path.api, from: path.stage, to, flags }
            }
            7..9 => Step::Command(format!("rollback {path} {flags}")),
            9 => {
                Step::RollBackTo { path, entry: self.random.pick(&[2, 3, DEPLOYMENTS_MAX]), flags }
            }
            10 => Step::Remove(path),
            11..13 if !self.lifts.is_empty() => {
                let lifts: Vec<_> = self.lifts.iter().collect();
                Step::Lift(self.random.pick(&lifts).clone())
            }
            _ => self.ban(),
        }
    }

    /// Returns so many deployments of one stage that its API cannot keep them all.
    pub fn overflow(&mut self) -> Vec<Step> {
        let api = self.random.pick(&APIS[..2]);
        self.overflowed_api = Some(api);
        let stage = self.random.pick(&STAGES);
        // No file may make a deployment fail.
        let flags = if self.files.contains_key(api) { "--behind-file --force" } else { "" };
        let mut steps = Vec::new();
        for _ in 0..=DEPLOYMENTS_MAX {
            steps.push(Step::Deploy { api, reply: self.word("v"), stages: vec![stage], flags });
        }
        steps
    }

    /// Returns two sets of files. The first competes only for the names of stages, and the second
    /// for the IDs of the deployed APIs.
    pub fn probing_files(&mut self) -> [Step; 2] {
        [&APIS[2..], &APIS[..2]].map(|apis| {
            let mut files = BTreeMap::new();
            for api in apis {
                files.insert(*api, TeamFile { reply: self.word("file"), stages: STAGES.to_vec() });
            }
            Step::Files(files)
        })
    }

    pub fn current_files(&self) -> Step {
        Step::Files(self.files.clone())
    }

    /// Adds, replaces or removes one file.
    fn change_file(&mut self) -> Step {
        let api = self.random.pick(&APIS);
        if self.files.remove(api).is_none() || self.random.below(4) == 0 {
            let file = TeamFile { reply: self.word("file"), stages: self.stages() };
            self.files.insert(api, file);
        }
        self.current_files()
    }

    fn deploy(&mut self) -> Step {
        let api = self.random.pick(&APIS[..2]);
        Step::Deploy { api, reply: self.word("v"), stages: self.stages(), flags: self.flags(api) }
    }

    /// Bans a user or an address from a stage, which is deployed or in a file.
    fn ban(&mut self) -> Step {
        let mut paths = self.deployed_stages();
        for (api, file) in &self.files {
            paths.extend(file.stages.iter().map(|stage| StagePath { api, stage }));
        }
        let StagePath { api, stage } = self.random.pick(&paths);
        let place = format!("--api-id {api} --stage {stage}");
        let note = self.word("ban");

        if self.random.below(3) == 0 {
            let issued_before_s = *FIRST_LOGIN_S + self.random.pick(&[1, 2]);
            let limits = format!("--for 2h --issued-before-s {issued_before_s}");
            return Step::Ban {
                words: format!("revoke {place} --user ann {limits} --note {note}"),
                lift: format!("{place} --tokens-of ann"),
            };
        }
        let subject = self.random.pick(&[
            "--user ann",
            "--user bob",
            "--address 127.0.0.2",
            "--address 127.0.0.2/31",
        ]);
        let duration = self.random.pick(&["", "--for 7d"]);
        Step::Ban {
            words: format!("block {place} {subject} {duration} --note {note}"),
            lift: format!("{place} {subject}"),
        }
    }

    /// Returns the names of one or two stages.
    fn stages(&mut self) -> Vec<&'static str> {
        let mut stages = vec![self.random.pick(&STAGES)];
        if self.random.below(3) == 0 {
            stages.push(self.random.pick(&STAGES));
        }
        stages.dedup();
        stages
    }

    fn flags(&mut self, api: &str) -> &'static str {
        if self.files.contains_key(api) {
            return self.random.pick(&["", "", "--behind-file", "--behind-file --force"]);
        }
        self.random.pick(&["", "", "", "--behind-file"])
    }

    /// Returns a word that no other step has.
    fn word(&mut self, prefix: &str) -> String {
        self.word_count += 1;
        format!("{prefix}-{}", self.word_count)
    }
}
