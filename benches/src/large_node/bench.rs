//! The running cluster with its clients and backends, and the ways to wait for it and to check it.

use std::io;
use std::time::{Duration, Instant};

use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::deployments::deployer_principal;
use posthorn_chaos::process::Launch;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::bystanders::Bystanders;
use super::crowd::ledger::Fault;
use super::dialer::Counts;
use super::gauges::{self, Gauges};
use super::hosts::{Census, Hosts};
use super::observer::Longest;
use super::options::LargeNode;
use super::publishers::Publishers;
use super::results::Results;
use super::stages::Stages;
use super::{LARGE, NODES, deployments, hub};
use crate::report::{Figure, count};
use crate::usage::{cpu_time, process, resident_bytes};

const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const DIAL_INTERVAL: Duration = Duration::from_millis(5);
const PRINT_INTERVAL: Duration = Duration::from_secs(5);

/// Dropping it kills the nodes, and keeps their logs unless the run has passed.
pub struct Bench<'a> {
    pub options: LargeNode,
    pub results: Results<'a>,
    pub has_passed: bool,
    pub hosts: Hosts,
    pub publishers: Publishers,
    pub bystanders: Bystanders,
    gauges: [watch::Receiver<Gauges>; 3],
    /// Of all nodes, in the current phase.
    longest: Longest,
    stages: [Stages; 3],
    dialing: JoinSet<()>,
    pub cluster: Cluster,
}

/// The state of something that the run waits for.
pub enum Progress {
    Done,
    /// The number grows while the cluster makes progress.
    At(u64),
}

impl Progress {
    pub fn of(reached: u64, goal: u64) -> Progress {
        if reached >= goal { Progress::Done } else { Progress::At(reached) }
    }
}

impl<'a> Bench<'a> {
    pub async fn start(options: LargeNode, figures: &'a mut Vec<Figure>) -> io::Result<Bench<'a>> {
        let results = Results::new(figures);
        let cluster = start_cluster(options).await?;
        let (processes, folder) =
            (NODES.map(|node| process(&cluster, node)), cluster.folder().display());
        results.print(format!(
            "the nodes have the PIDs {processes:?}, and their logs are in {folder}"
        ));
        Ok(Bench {
            options,
            results,
            has_passed: false,
            hosts: Hosts::connect(&cluster, options).await?,
            publishers: Publishers::new(options.shape()),
            bystanders: Bystanders::connect(&cluster, options.bystanders).await?,
            gauges: NODES.map(|node| gauges::follow(cluster.node(node).at("admin"))),
            longest: Longest::default(),
            stages: Default::default(),
            dialing: JoinSet::new(),
            cluster,
        })
    }

    pub fn begin_dialing(&mut self) {
        let dialer = self.hosts.dialer.clone();
        self.dialing.spawn(async move {
            loop {
                dialer.lock().dial();
                sleep(DIAL_INTERVAL).await;
            }
        });
    }

    pub fn counts(&self) -> Counts {
        self.hosts.dialer.lock().counts.clone()
    }

    /// Clients that still have their connection.
    pub fn remaining(&self) -> u64 {
        u64::from(self.options.clients) - self.counts().all_lost()
    }

    pub fn census(&self) -> io::Result<Census> {
        self.hosts.census(&self.publishers.last_accepted())
    }

    pub fn gauges(&self, node: usize) -> Gauges {
        *self.gauges[node].borrow()
    }

    pub fn processor_times(&self) -> [Duration; 3] {
        self.of_nodes(|node| cpu_time(process(&self.cluster, node)))
    }

    pub fn resident_bytes(&self) -> [u64; 3] {
        self.of_nodes(|node| resident_bytes(process(&self.cluster, node)).unwrap_or_default())
    }

    /// Fails if a node exits, or if there is no progress for `--stall-s`.
    pub async fn wait(
        &self,
        what: &str,
        mut check: impl FnMut() -> io::Result<Progress>,
    ) -> io::Result<()> {
        let (mut best, mut advanced_at, mut printed_at) = (0, Instant::now(), Instant::now());
        loop {
            self.hosts.check_running()?;
            let now = Instant::now();
            let Progress::At(reached) = check()? else { return Ok(()) };
            // An expensive check is made less often.
            let pause = (now.elapsed() * 10).clamp(CHECK_INTERVAL, PRINT_INTERVAL / 10);
            if reached > best {
                (best, advanced_at) = (reached, now);
            } else if (now - advanced_at).as_secs() >= self.options.stall_s {
                let status = self.status()?;
                return Err(io::Error::other(format!("no progress while {what}: {status}")));
            }
            if now - printed_at >= PRINT_INTERVAL {
                printed_at = now;
                self.results.print(format!("{what}: {}", self.status()?));
            }
            sleep(pause).await;
        }
    }

    pub async fn spend(&self, what: &str, time: Duration) -> io::Result<()> {
        let (began, goal) = (Instant::now(), time.as_millis() as u64);
        self.wait(what, || Ok(Progress::of(began.elapsed().as_millis() as u64, goal))).await
    }

    /// Stops the publishers, and waits until all clients have the last accepted messages.
    pub async fn finish_broadcasts(&self) -> io::Result<()> {
        self.publishers.stop_at(&NODES);
        let check = || {
            let is_quiet = self.publishers.running() == 0
                && self.counts().open.iter().sum::<u64>() == self.remaining();
            let Census { messages, behind, .. } = self.census()?;
            Ok(if is_quiet && behind == 0 { Progress::Done } else { Progress::At(messages) })
        };
        self.wait("delivering", check).await
    }

    /// Waits for metrics that are newer than this call.
    pub async fn refresh_gauges(&self) -> io::Result<()> {
        let (now, nodes) = (Some(Instant::now()), self.cluster.running());
        let fresh = || nodes.iter().filter(|node| self.gauges(**node).asked_at > now).count();
        self.wait("reading metrics", || Ok(Progress::of(fresh() as u64, nodes.len() as u64))).await
    }

    pub async fn collect_longest(&mut self, node: usize) -> io::Result<()> {
        let longest = self.hosts.take_longest(node).await?;
        let named = |(time, site): &(Duration, String)| (*time, format!("node {node}, {site}"));
        self.longest.polls.extend(longest.polls.iter().map(named));
        self.longest.locks.extend(longest.locks.iter().map(named));
        self.stages[node] = longest.stages.clone();
        Ok(())
    }

    /// Ends a phase for the probes, and returns its times.
    pub async fn take_longest(&mut self) -> io::Result<Longest> {
        for node in self.cluster.running() {
            self.collect_longest(node).await?;
        }
        Ok(std::mem::take(&mut self.longest))
    }

    pub async fn report_longest(&mut self) -> io::Result<()> {
        let Longest { polls, locks, .. } = self.take_longest().await?;
        if !self.options.no_probes {
            self.results.add_longest("  longest poll", polls);
            self.results.add_longest("  longest hold of a lock", locks);
            for node in self.cluster.running() {
                self.results.add_cores(node, &self.stages[node]);
            }
        }
        Ok(())
    }

    /// Checks the promises that hold until the large node ends.
    pub fn check_undisturbed(&mut self) {
        let (dropped, interruptions) =
            (self.gauges(LARGE).copies_dropped, self.counts().interruptions);
        self.results.expect_none(dropped, "copies were dropped before the ending");
        self.results.expect_none(interruptions, "clients lost their stream before the ending");
        // A copy may be lost and replaced between two readings of the gauge.
        let warnings = self.cluster.node(LARGE).log().matches("lost their standby").count();
        self.results.expect_none(warnings as u64, "warnings about lost copies before the ending");
        self.check_node(LARGE);
    }

    pub fn check_node(&mut self, node: usize) {
        let (pauses, closed) = (self.gauges(node).pauses, self.bystanders.closed_at(node));
        self.results.expect_none(pauses, format!("pauses of node {node}"));
        self.results.expect_none(closed.into(), format!("bystanders were closed at node {node}"));
    }

    pub fn check_clients(&mut self) -> io::Result<()> {
        for (code, lost) in self.counts().lost {
            self.results.expect_none(lost, format!("connections ended with the code {code}"));
        }
        for (clients, fault) in self.census()?.faults.into_iter().zip(Fault::ALL) {
            self.results.expect_none(clients, format!("clients {}", fault.description()));
        }
        Ok(())
    }

    fn of_nodes<T: Default>(&self, read: impl Fn(usize) -> T) -> [T; 3] {
        NODES.map(|node| if self.cluster.runs(node) { read(node) } else { T::default() })
    }

    fn status(&self) -> io::Result<String> {
        let (counts, census) = (self.counts(), self.census()?);
        Ok(format!(
            "open {:?}, protected {:?}, MiB {:?}, {} failed attempts, {} lost, {} broadcasts, {} deliveries, {} clients behind, {} faults",
            counts.open,
            self.of_nodes(|node| self.gauges(node).protected),
            self.resident_bytes().map(|bytes| bytes >> 20),
            count(counts.failed_attempts),
            count(counts.all_lost()),
            count(self.publishers.accepted()),
            count(census.messages),
            count(census.behind),
            count(census.faults.iter().sum()),
        ))
    }

    fn keep_logs(&self) -> io::Result<()> {
        let folder = tempfile::TempDir::with_prefix("posthorn-logs-")?.keep();
        for node in NODES {
            let log = self.cluster.config_path(node).with_extension("log");
            std::fs::copy(log, folder.join(format!("node-{node}.log")))?;
        }
        self.results.print(format!("the logs are kept in {}", folder.display()));
        Ok(())
    }
}

impl Drop for Bench<'_> {
    fn drop(&mut self) {
        if !self.has_passed
            && let Err(error) = self.keep_logs()
        {
            self.results.print(format!("cannot keep the logs: {error}"));
        }
    }
}

async fn start_cluster(options: LargeNode) -> io::Result<Cluster> {
    let is_deployed = options.deployments > 0;
    let apis = if is_deployed { deployments::GRANT.to_owned() } else { hub::api(options.copies()) };
    let settings = options.settings() + hub::PRINCIPALS + &deployer_principal();
    let workers =
        options.workers.map(|count| ("TOKIO_WORKER_THREADS".to_owned(), count.to_string()));
    let launch = Launch {
        release: Some(std::env::current_exe()?),
        arguments: vec!["--crowd".to_owned(), serde_json::to_string(&options.shape())?],
        environment: workers.into_iter().collect(),
        ..Launch::default()
    };
    let cluster =
        Cluster::of(NODES.len()).apis(apis).settings(settings).launch(launch).start().await;
    if is_deployed {
        deployments::deploy(&cluster, options, 0).await?;
    }
    Ok(cluster)
}
