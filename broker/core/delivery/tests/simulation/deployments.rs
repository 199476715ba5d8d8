//! Callers race deployments, rollbacks and removals. Meanwhile proposals are lost, repeated and
//! delayed, requests are repeated late, and nodes lag, crash and restart from snapshots.
//!
//! The state machines of the calls and the store of deployments are the real ones. A list stands in
//! for Raft's log.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_cluster::deployments::removal::{self, StageRemoval};
use posthorn_cluster::deployments::rollout::{Rollout, RolloutStep};
use posthorn_cluster::deployments::{
    API_BYTES_MAX, Authorship, DEPLOYMENTS_MAX, Deploy, DeployRejection, DeployRequestId,
    DeploymentAction, DeploymentChange, DocumentSource, StoredDocument,
};
use posthorn_cluster::directory::{Applied, Directory, DirectoryCommand};
use posthorn_types::ids::{DiskId, NodeId, NodeRun};

use crate::chance::Chance;

const APIS: [&str; 2] = ["chat", "shop"];
const STAGES: [&str; 3] = ["dev", "test", "prod"];
const CALLS_MAX: usize = 4;

/// Three nodes, their log, and the calls in progress.
struct DeploymentCluster {
    chance: Chance,
    log: Vec<DirectoryCommand>,
    /// The directory after all committed commands.
    truth: Directory,
    nodes: Vec<DeploymentNode>,
    /// The commands that are proposed. One may stay here for a while after its commit, so it may be
    /// committed again.
    proposals: Vec<DirectoryCommand>,
    requests: Vec<DeployAttempts>,
    calls: Vec<DeploymentCall>,
    documents: Vec<StoredDocument>,
    /// How often each kind of event has happened.
    seen: BTreeMap<&'static str, u32>,
}

/// A node with its replica.
struct DeploymentNode {
    run: NodeRun,
    is_alive: bool,
    replica: Directory,
    /// The number of log entries that the replica has applied.
    applied: usize,
    /// The revision of the deployments that the node serves.
    served: u64,
}

/// A caller's request for a deployment or a rollback. Several calls may attempt it.
struct DeployAttempts {
    api: &'static str,
    /// The revision of its API that the caller has read.
    expected: u64,
    deploy: Deploy,
    /// The number of changes that its API had had when its caller read the revision.
    changes_before: usize,
    /// The revision that the request has made.
    applied_at: Option<u64>,
    attempts: u32,
    is_rejected: bool,
}

/// A call in progress at a run.
struct DeploymentCall {
    run: NodeRun,
    kind: DeploymentCallKind,
}

enum DeploymentCallKind {
    /// A rollout, the index of its request, and the runs that have tried the change. That list is
    /// `None` once the change is proposed.
    Rollout(Box<Rollout>, usize, Option<Vec<NodeRun>>),
    /// A removal, its API and stage, and the revision at its beginning.
    Removal(StageRemoval, [&'static str; 2], u64),
}

#[test]
fn no_confirmed_deployment_is_lost_or_repeated_and_no_late_one_applies() {
    let mut seen = BTreeMap::new();
    for seed in 0..30 {
        println!("seed {seed}");
        let mut cluster = DeploymentCluster::new(seed, seen);
        (0..6000).for_each(|_| cluster.step());
        cluster.settle();
        seen = cluster.seen;
    }
    for event in ["live", "repeated", "aborted", "too large", "removed", "API ended", "snapshot"] {
        assert!(seen.contains_key(event), "no call was {event}: {seen:?}");
    }
}

impl DeploymentCluster {
    fn new(seed: u64, seen: BTreeMap<&'static str, u32>) -> DeploymentCluster {
        let bytes = if seed.is_multiple_of(2) { 10 } else { API_BYTES_MAX / 4 - 50 };
        let document = |number| StoredDocument {
            format: 1,
            text: "x".repeat(bytes + number).into(),
            digest: "".into(),
        };
        let node = |id| DeploymentNode {
            run: NodeRun { node: NodeId(id), incarnation: 0 },
            is_alive: false,
            replica: Directory::default(),
            applied: 0,
            served: 0,
        };
        let mut cluster = DeploymentCluster {
            chance: Chance::new(seed),
            log: Vec::new(),
            truth: Directory::default(),
            nodes: (0..3).map(node).collect(),
            proposals: Vec::new(),
            requests: Vec::new(),
            calls: Vec::new(),
            documents: (0..40).map(document).collect(),
            seen,
        };
        (0..3).for_each(|node| cluster.restart(node));
        cluster
    }

    fn step(&mut self) {
        let node = self.chance.below(3) as usize;
        let DeploymentNode { run, is_alive, .. } = self.nodes[node];
        match self.chance.below(200) {
            0 => self.nodes[node].is_alive = false,
            // The leader may also evict a node that is only slow.
            1 => self.commit(DirectoryCommand::Evict { run }),
            2..12 if !is_alive || !self.truth.is_current(run) => self.restart(node),
            12..24 if self.calls.len() < CALLS_MAX => self.begin_call(run),
            24..64 => self.deliver_proposal(),
            64..110 if is_alive => self.compile(node),
            _ => self.continue_call(),
        }
    }

    /// Checks that all calls end and all replicas agree, if there are no further faults.
    fn settle(&mut self) {
        for _ in 0..2000 {
            for node in 0..3 {
                if !self.nodes[node].is_alive || !self.truth.is_current(self.nodes[node].run) {
                    self.restart(node);
                }
                self.compile(node);
            }
            if self.calls.is_empty() {
                break;
            }
            self.deliver_proposal();
            self.continue_call();
        }
        assert!(self.calls.is_empty(), "a call does not end");
        assert!(
            self.nodes.iter().all(|node| node.replica.deployments() == self.truth.deployments())
        );
    }

    /// Starts a new run of a node, with an empty replica or from a snapshot.
    fn restart(&mut self, index: usize) {
        let mut replica = Directory::default();
        let mut applied = 0;
        if self.chance.one_in(2) {
            replica = Directory::restore(self.truth.header()).expect("it is valid");
            replica.restore_deployments(self.truth.deployments().clone());
            applied = self.log.len();
            self.note("snapshot");
        }
        let mut run = self.nodes[index].run;
        run.incarnation += 1;
        self.nodes[index] = DeploymentNode { run, is_alive: true, replica, applied, served: 0 };
        self.commit(DirectoryCommand::Join {
            run,
            disk: DiskId(index as u64),
            fabric_address: "".into(),
        });
        self.compile(index);
    }

    fn pass_barrier(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        for command in &self.log[node.applied..] {
            node.replica.apply(command);
        }
        node.applied = self.log.len();
    }

    /// Lets a node catch up, and serve the newest deployments.
    fn compile(&mut self, index: usize) {
        self.pass_barrier(index);
        self.nodes[index].served = self.nodes[index].replica.deployments().revision;
    }

    /// Begins a removal, a new request, or another attempt of an earlier request.
    fn begin_call(&mut self, run: NodeRun) {
        let api = self.chance.pick(&APIS).expect("it exists");
        // One API ends often.
        let stages = if api == APIS[0] { &STAGES[..] } else { &STAGES[..1] };
        let stage = self.chance.pick(stages).expect("it exists");
        let deployments = self.truth.deployments();
        let kind = if self.chance.one_in(8) {
            DeploymentCallKind::Removal(
                StageRemoval::new(api.into(), stage.into(), deployments.revision_of(api)),
                [api, stage],
                deployments.revision,
            )
        } else {
            let index = if self.chance.one_in(3) && !self.requests.is_empty() {
                self.chance.below(self.requests.len() as u64) as usize
            } else {
                self.add_request(api, stage)
            };
            let request = &mut self.requests[index];
            request.attempts += 1;
            let rollout =
                Rollout::new(request.api.into(), request.expected, request.deploy.clone());
            DeploymentCallKind::Rollout(Box::new(rollout), index, Some(Vec::new()))
        };
        self.calls.push(DeploymentCall { run, kind });
    }

    /// Adds a request for a new deployment or a rollback, and returns its index.
    fn add_request(&mut self, api: &'static str, stage: &str) -> usize {
        let deployments = self.truth.deployments();
        let source = match deployments
            .stage(api, stage)
            .map(|stage| (stage.previous(), self.chance.one_in(3)))
        {
            Some((Some(previous), true)) => DocumentSource::Stored(previous),
            _ => DocumentSource::New(self.chance.pick(&self.documents).expect("it exists")),
        };
        let index = self.requests.len();
        let deploy = Deploy {
            request: DeployRequestId { id: index as u64, content: 0 },
            source,
            stages: [Arc::from(stage)].into(),
            authorship: Authorship::default(),
            quota: None,
            is_restoring: false,
        };
        let expected = deployments.revision_of(api);
        let changes_before = self.changes_of(api);
        self.requests.push(DeployAttempts {
            api,
            expected,
            deploy,
            changes_before,
            applied_at: None,
            attempts: 0,
            is_rejected: false,
        });
        index
    }

    /// The number of requests for an API that have been applied.
    fn changes_of(&self, api: &str) -> usize {
        self.requests
            .iter()
            .filter(|request| request.api == api && request.applied_at.is_some())
            .count()
    }

    /// Commits a random proposal. It may also be lost, or stay to be committed again.
    fn deliver_proposal(&mut self) {
        let index = self.chance.below(self.proposals.len().max(1) as u64) as usize;
        let Some(command) = self.proposals.get(index).cloned() else { return };
        if !self.chance.one_in(5) {
            self.proposals.swap_remove(index);
        }
        if !self.chance.one_in(5) {
            self.commit(command);
        }
    }

    fn commit(&mut self, command: DirectoryCommand) {
        let before = self.truth.deployments().clone();
        let applied = self.truth.apply(&command);
        match &command {
            DirectoryCommand::ChangeDeployments { change, .. } if applied == Applied::Updated => {
                if let DeploymentAction::Remove(stage) = &change.action {
                    let removed = before.stage(&change.api, stage).expect("it exists");
                    assert!(removed.closing_since.is_some());
                }
                self.check_change(change);
            }
            _ => assert!(*self.truth.deployments() == before, "a rejected change has an effect"),
        }
        self.log.push(command);
    }

    fn check_change(&mut self, change: &DeploymentChange) {
        let deployments = self.truth.deployments();
        let Some(api) = deployments.apis.get(&change.api) else {
            self.note("API ended");
            return;
        };
        assert!(api.deployments.len() <= DEPLOYMENTS_MAX);
        let DeploymentAction::Deploy(deploy) = &change.action else { return };
        let changes = self.changes_of(&change.api);
        let request = &mut self.requests[deploy.request.id as usize];
        assert_eq!(
            request.applied_at.replace(deployments.revision),
            None,
            "a request applies twice"
        );
        assert!(!request.is_rejected, "a rejected request applies");
        assert_eq!(changes, request.changes_before, "a late request undoes another");
        for name in &deploy.stages {
            assert_eq!(Some(api.stages[name].current()), api.number_of(&deploy.source));
        }
    }

    fn continue_call(&mut self) {
        if self.calls.is_empty() {
            return;
        }
        let index = self.chance.below(self.calls.len() as u64) as usize;
        let DeploymentCall { run, mut kind } = self.calls.swap_remove(index);
        if self.responding(&[run], 0).is_empty() || !self.truth.is_current(run) {
            return;
        }
        self.pass_barrier(run.node.0 as usize);
        let goes_on = match &mut kind {
            DeploymentCallKind::Rollout(rollout, request, tried) => {
                self.roll_out(run, rollout, *request, tried)
            }
            DeploymentCallKind::Removal(removal, stage, began) => {
                self.remove(run, removal, *stage, *began)
            }
        };
        if goes_on {
            self.calls.push(DeploymentCall { run, kind });
        }
    }

    /// Performs the next step of a rollout, and returns whether it goes on.
    fn roll_out(
        &mut self,
        run: NodeRun,
        rollout: &mut Rollout,
        index: usize,
        tried: &mut Option<Vec<NodeRun>>,
    ) -> bool {
        let step = rollout.step(&self.nodes[run.node.0 as usize].replica);
        let DeployAttempts { applied_at, attempts, .. } = self.requests[index];
        match step.clone() {
            RolloutStep::Try(runs) => {
                let responding = self.responding(&runs, 0);
                for run in &responding {
                    rollout.on_confirmed(*run);
                }
                tried.as_mut().expect("a refusal would come too late").extend(responding);
            }
            RolloutStep::Propose(change) => {
                if let Some(tried) = tried.take() {
                    assert!(self.truth.current_runs().all(|(run, _)| tried.contains(&run)));
                }
                self.propose(run, change);
            }
            RolloutStep::Await(runs, revision) => {
                for run in self.responding(&runs, revision) {
                    rollout.on_confirmed(run);
                }
            }
            RolloutStep::Live(receipt) => {
                assert_eq!(applied_at, Some(receipt.revision), "a confirmed change is lost");
                self.assert_served(receipt.revision);
                self.note(if attempts > 1 { "repeated" } else { "live" });
            }
            RolloutStep::Rejected(rejection) => {
                assert!(attempts > 1 || applied_at.is_none(), "an applied change is rejected");
                self.requests[index].is_rejected = true;
                if rejection == DeployRejection::TooLarge {
                    assert!(
                        matches!(self.requests[index].deploy.source, DocumentSource::New(_)),
                        "a rollback needs room"
                    );
                    self.note("too large");
                }
                if rejection == DeployRejection::RevisionChanged {
                    self.note("aborted");
                }
            }
            RolloutStep::Unknown => (),
        }
        matches!(step, RolloutStep::Try(_) | RolloutStep::Propose(_) | RolloutStep::Await(..))
    }

    /// Performs the next step of a removal, and returns whether it goes on.
    fn remove(
        &mut self,
        run: NodeRun,
        removal: &mut StageRemoval,
        [api, stage]: [&str; 2],
        began: u64,
    ) -> bool {
        match removal.step(&self.nodes[run.node.0 as usize].replica) {
            removal::RemovalStep::Propose(change) => {
                if let DeploymentAction::Remove(_) = change.action {
                    self.assert_served(change.expected);
                }
                self.propose(run, change);
            }
            removal::RemovalStep::Await(runs, revision) => {
                for run in self.responding(&runs, revision) {
                    removal.on_confirmed(run, false);
                }
            }
            removal::RemovalStep::AwaitDisconnects => panic!("there are no connections"),
            removal::RemovalStep::DeleteHistories => removal.on_histories_deleted(),
            removal::RemovalStep::Done => {
                let is_later = |request: &DeployAttempts| {
                    request.api == api
                        && request.deploy.stages.contains(stage)
                        && request.applied_at > Some(began)
                };
                assert!(
                    self.truth.deployments().stage(api, stage).is_none()
                        || self.requests.iter().any(is_later)
                );
                self.assert_served(began + 1);
                self.note("removed");
                return false;
            }
            removal::RemovalStep::Rejected(_) => return false,
        }
        true
    }

    fn propose(&mut self, run: NodeRun, change: DeploymentChange) {
        let command = DirectoryCommand::ChangeDeployments { run, change: Box::new(change) };
        if !self.proposals.contains(&command) {
            self.proposals.push(command);
        }
    }

    /// Returns those of `runs` that are alive, and serve this revision or a later one.
    fn responding(&self, runs: &[NodeRun], revision: u64) -> Vec<NodeRun> {
        let ready = self.nodes.iter().filter(|node| node.is_alive && node.served >= revision);
        ready.map(|node| node.run).filter(|run| runs.contains(run)).collect()
    }

    fn assert_served(&self, revision: u64) {
        for node in self.nodes.iter().filter(|node| self.truth.is_current(node.run)) {
            assert!(node.served >= revision, "{} serves an earlier deployment", node.run);
        }
    }

    fn note(&mut self, event: &'static str) {
        *self.seen.entry(event).or_default() += 1;
    }
}
