//! A cluster that is restored after a disaster behaves as if nothing had happened.
//!
//! Two clusters get the same random deployments, bans and API files. The *victim* loses a majority
//! or all of its disks twice, and is restored as the runbook says. The *control* has no disaster,
//! so the expected results do not depend on a backup. Each command must have the same exit code in
//! both clusters, and users must observe the same. Clients and backends go on during the restore,
//! and none may reach another API than in the control.

mod observation;
mod runbook;
mod site;
mod steps;
mod traffic;

use std::collections::BTreeSet;

use posthorn_chaos::chance::SeededRandom;

use self::observation::{await_problems, observe};
use self::runbook::{Backup, Disaster};
use self::site::Site;
use self::steps::{Step, StepGenerator};
use self::traffic::Traffic;

/// This seed restores a data directory, and then an export after the loss of all disks.
const QUICK_SEED: u64 = 4;
/// The number of random steps in a row.
const STEP_COUNT: usize = 15;

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_behaves_like_one_without_a_disaster() {
    run(QUICK_SEED).await;
}

/// `RESTORE_SEEDS` selects other seeds, such as `17` or `25..100`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn each_pair_of_backups_restores_a_cluster() {
    let seeds = std::env::var("RESTORE_SEEDS").unwrap_or("0..25".to_owned());
    let number = |text: &str| text.parse::<u64>().expect("RESTORE_SEEDS is a number or a range");
    let seeds = match seeds.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&seeds)..number(&seeds) + 1,
    };
    for seed in seeds {
        run(seed).await;
    }
}

async fn run(seed: u64) {
    println!("seed {seed}");
    let mut random = SeededRandom::new(seed);
    let mut drill = Box::pin(Drill::start(seed, random.fork())).await;

    drill.perform_random_steps().await;
    if seed.is_multiple_of(3) {
        drill.overflow_deployments().await;
    }

    // Any 25 consecutive seeds have each pair of backups.
    let kinds = Backup::ALL.len();
    let backups = [seed as usize, seed as usize / kinds].map(|index| Backup::ALL[index % kinds]);
    let sudden_round = random.pick(&[0, 1]);
    for (round, backup) in backups.into_iter().enumerate() {
        drill.perform_random_steps().await;
        drill.compare(&[0], "before the disaster").await;

        let disaster = Disaster::new(backup, &mut random);
        if round == sudden_round {
            drill.strike_after_a_change(&disaster).await;
        } else {
            drill.strike_at_rest(&disaster).await;
        }
        drill.compare(&[0, 1, 2], "after the restore").await;
        drill.try_other_files().await;
        drill.roll_back_each_stage().await;
    }
}

fn default_api(seed: u64) -> Option<&'static str> {
    seed.is_multiple_of(2).then_some("chat")
}

/// The two clusters of one seed.
struct Drill {
    seed: u64,
    victim: Site,
    control: Site,
    generator: StepGenerator,
}

impl Drill {
    async fn start(seed: u64, random: SeededRandom) -> Drill {
        let settings = default_api(seed).map(|api| format!("default_api: {api}\n"));
        let settings = settings.as_deref().unwrap_or_default();
        let (victim, control) = tokio::join!(Site::start(3, settings), Site::start(1, settings));
        Drill { seed, victim, control, generator: StepGenerator::new(random) }
    }

    /// Performs a step in both clusters, and returns whether it has succeeded.
    async fn perform(&mut self, step: &Step) -> bool {
        let (actual, expected) =
            tokio::join!(step.perform(&self.victim), step.perform(&self.control));
        println!("{step}: exit code {}", expected.code);
        assert_eq!(actual.code, expected.code, "seed {}: {step}: {actual:?}", self.seed);
        // Higher codes mean that a cluster is unavailable, or that a ban to lift is missing.
        assert!(expected.code <= 2, "seed {}: {step}: {expected:?}", self.seed);
        if expected.code == 0 {
            self.generator.on_succeeded(step);
        }
        expected.code == 0
    }

    async fn perform_random_steps(&mut self) {
        for _ in 0..STEP_COUNT {
            let step = self.generator.any_step();
            self.perform(&step).await;
        }
    }

    /// Deploys one stage so often that the clusters drop old deployments of its API.
    async fn overflow_deployments(&mut self) {
        for step in self.generator.overflow() {
            assert!(self.perform(&step).await);
        }
    }

    /// Lets the disaster begin as soon as the victim has acknowledged a change.
    async fn strike_after_a_change(&mut self, disaster: &Disaster) {
        let step = loop {
            let step = self.generator.any_command();
            if step.perform(&self.control).await.code == 0 {
                break step;
            }
        };
        println!("{step}, and at once {disaster:?}");
        self.generator.on_succeeded(&step);
        let traffic = Traffic::like_in(&self.control, default_api(self.seed)).await;
        let output = step.perform(&self.victim).await;
        assert_eq!(output.code, 0, "seed {}: {step}: {output:?}", self.seed);
        disaster.strike_and_recover(&mut self.victim, &traffic).await;
    }

    /// Also checks the times of the bans, which differ from those in the control.
    async fn strike_at_rest(&mut self, disaster: &Disaster) {
        println!("{disaster:?}");
        let traffic = Traffic::like_in(&self.control, default_api(self.seed)).await;
        let before = self.victim.output_of(0, "bans list --json").await;
        disaster.strike_and_recover(&mut self.victim, &traffic).await;
        let after = self.victim.output_of(0, "bans list --json").await;
        assert_eq!(after, before, "seed {}: the bans have changed", self.seed);
    }

    /// Replaces the API files for a while. A deployment's precedence shows only while a file
    /// competes with it, and a hidden deployment only without its file.
    async fn try_other_files(&mut self) {
        for step in self.generator.probing_files() {
            self.perform(&step).await;
            self.compare(&[1], "with other files").await;
        }
        self.perform(&self.generator.current_files()).await;
    }

    async fn roll_back_each_stage(&mut self) {
        for path in self.generator.deployed_stages() {
            if !self.perform(&Step::Command(format!("rollback {path}"))).await {
                // A file may hide the API.
                self.perform(&Step::Command(format!("rollback {path} --behind-file"))).await;
            }
        }
        self.compare(&[2], "after the rollbacks").await;
    }

    /// Fails unless users observe the same at these nodes of the victim as in the control.
    async fn compare(&self, nodes: &[usize], moment: &str) {
        let renumbered_api = self.generator.overflowed_api;
        let expected = observe(&self.control, 0, renumbered_api).await;
        for &node in nodes {
            await_problems(&self.victim, node, &expected).await;
            let actual = observe(&self.victim, node, renumbered_api).await;
            let mut differences = String::new();
            for key in expected.keys().chain(actual.keys()).collect::<BTreeSet<_>>() {
                let [wanted, found] = [&expected, &actual]
                    .map(|side| side.get(key).map_or("nothing", String::as_str));
                if wanted != found {
                    differences += &format!("\n{key}\n  control: {wanted}\n  victim:  {found}");
                }
            }
            assert!(
                differences.is_empty(),
                "seed {}, node {node}, {moment}:{differences}",
                self.seed
            );
        }
    }
}
