//! Measures single calls beside Centrifugo and bare servers, and the processor time of idle servers.
//!
//! The deployments without TLS end before those with TLS start, since idle servers take processor time, too.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::caller::{Call, Load};
use super::counters::SystemCalls;
use super::credentials::Credentials;
use super::deployment::{Deployment, Protocol, Purpose, Server, Setup};
use super::row::Row;
use super::subject::{Plan, Round, Subject};
use super::{Callers, Comparison, Part, Rows, Samples, Security, in_turn};
use crate::report::Figure;
use crate::size::{self, Size};

const WARM_UP: Plan = Plan { duration: Duration::from_millis(250), counts_system_calls: false };
const COUNTED: Plan = Plan { duration: Duration::from_millis(500), counts_system_calls: true };
const SLOW: Load =
    Load { call: Call::HubPublish, callers: 1, interval: Some(Duration::from_millis(20)) };
/// Both servers ping each client once in this time.
const IDLE_MEASURED: Size<Duration> = size::seconds(25);

pub async fn run(comparison: &Comparison, figures: &mut Vec<Figure>) -> io::Result<()> {
    let counts_system_calls = can_count_system_calls(comparison).await;
    for security in &comparison.security {
        let credentials = match security {
            Security::Plain => None,
            Security::Tls => Some(Arc::new(Credentials::new().await?)),
        };
        let setup = Setup { nodes: 3, purpose: Purpose::Calls, credentials };
        let subjects = start(comparison, &setup).await?.into_iter().map(Subject::new).collect();
        let mut table = Table { comparison, subjects, counts_system_calls };
        table.with_members(figures).await?;
        table.without_members(figures).await?;
    }
    Ok(())
}

/// The deployments that are measured together.
struct Table<'a> {
    comparison: &'a Comparison,
    subjects: Vec<Subject>,
    counts_system_calls: bool,
}

async fn can_count_system_calls(comparison: &Comparison) -> bool {
    if comparison.skips(Part::SystemCalls) || !comparison.has_any(&Rows::CALLS) {
        return false;
    }
    let probed = SystemCalls::probe().await;
    probed.inspect_err(|error| eprintln!("perf cannot count system calls: {error}")).is_ok()
}

/// Starts the deployments that the selected rows need.
async fn start(comparison: &Comparison, three: &Setup) -> io::Result<Vec<Deployment>> {
    let has_deliveries = comparison.has_any(&[Rows::Posts, Rows::Publishes]);
    let has_idle = comparison.has(Rows::Idle);
    let mut deployments = Vec::new();
    if has_idle || comparison.has_any(&Rows::CALLS) {
        deployments.extend(Deployment::all(comparison, three).await?);
    } else if comparison.has(Rows::Leader) {
        deployments.extend(Deployment::posthorns(comparison, three).await?);
    }
    if (has_deliveries || has_idle) && !comparison.skips(Part::Extras) {
        deployments
            .extend(Deployment::all(comparison, &Setup { nodes: 1, ..three.clone() }).await?);
    }
    if has_deliveries && !comparison.skips(Part::Floor) {
        deployments.push(Deployment::floor(three).await?);
    }
    Ok(deployments)
}

impl Table<'_> {
    async fn with_members(&mut self, figures: &mut Vec<Figure>) -> io::Result<()> {
        let comparison = self.comparison;
        if !comparison.has_any(&[Rows::Posts, Rows::Publishes, Rows::Idle, Rows::Leader]) {
            return Ok(());
        }
        for subject in &mut self.subjects {
            subject.connect_members().await?;
        }
        let mut posts = vec![Call::GrpcPost];
        if !comparison.skips(Part::Extras) {
            posts.push(Call::HttpPost);
        }
        figures.extend(self.costs(Rows::Posts, &posts).await?);
        figures.extend(self.costs(Rows::Publishes, &[Call::Publish, Call::HubPublish]).await?);
        self.subjects.retain(|subject| !matches!(subject.deployment.server, Server::Floor(_)));
        if comparison.has(Rows::Idle) {
            figures.extend(self.idle().await);
        }
        self.subjects.retain(|subject| subject.deployment.nodes > 1);
        if comparison.has(Rows::Leader) {
            let rows = self.measure(&[SLOW, Call::HubPublish.together()]).await?;
            figures.extend(rows.iter().map(|row| row.leader(&self.subjects)));
        }
        Ok(())
    }

    async fn without_members(&mut self, figures: &mut Vec<Figure>) -> io::Result<()> {
        if !self.comparison.has_any(&[Rows::Requests, Rows::Connects]) {
            return Ok(());
        }
        for subject in &mut self.subjects {
            subject.close_members().await;
        }
        let requests = [Protocol::Http, Protocol::Grpc].map(Call::Request);
        figures.extend(self.costs(Rows::Requests, &requests).await?);
        figures.extend(self.costs(Rows::Connects, &[Call::Connect]).await?);
        Ok(())
    }

    /// Measures the calls, if their rows are selected.
    async fn costs(&mut self, rows: Rows, calls: &[Call]) -> io::Result<Vec<Figure>> {
        if !self.comparison.has(rows) {
            return Ok(Vec::new());
        }
        let loads = calls.iter().flat_map(|call| {
            self.comparison.callers.iter().map(|callers| match callers {
                Callers::One => call.alone(),
                Callers::Many => call.together(),
            })
        });
        let mut rows = self.measure(&loads.collect::<Vec<_>>()).await?;
        if self.counts_system_calls {
            for row in &mut rows {
                row.system_calls = self.round(row, COUNTED).await?.system_calls;
            }
        }
        Ok(rows.iter().map(|row| row.costs(&rows, &self.subjects)).collect())
    }

    async fn measure(&mut self, loads: &[Load]) -> io::Result<Vec<Row>> {
        let mut rows = Vec::new();
        for &load in loads {
            for subject in 0..self.subjects.len() {
                if self.subjects[subject].offers(load.call).await? {
                    let row = Row { subject, load, rounds: Vec::new(), system_calls: None };
                    if !size::is_smoke() {
                        self.round(&row, WARM_UP).await?;
                    }
                    rows.push(row);
                }
            }
        }
        let plan = Plan { duration: self.comparison.measured(), counts_system_calls: false };
        for place in in_turn(self.comparison.rounds(), rows.len()) {
            let round = self.round(&rows[place], plan).await?;
            rows[place].rounds.push(round);
        }
        Ok(rows)
    }

    async fn round(&mut self, row: &Row, plan: Plan) -> io::Result<Round> {
        let subject = &mut self.subjects[row.subject];
        Box::pin(subject.round(row.load, plan)).await.map_err(|error| {
            let (name, call) = (&subject.deployment.name, row.load.call.name());
            io::Error::new(error.kind(), format!("{name}: {call}: {error}"))
        })
    }

    /// Measures all deployments during the same time.
    async fn idle(&self) -> Vec<Figure> {
        let subjects = &self.subjects;
        let used =
            || subjects.iter().map(|subject| subject.deployment.cpu_time()).collect::<Vec<_>>();
        let mut usages = vec![Samples::default(); subjects.len()];
        for _ in 0..self.comparison.rounds() {
            let (before, began) = (used(), Instant::now());
            tokio::time::sleep(IDLE_MEASURED.get()).await;
            for ((after, before), usage) in used().into_iter().zip(before).zip(&mut usages) {
                usage.add(100.0 * (after - before).div_duration_f64(began.elapsed()));
            }
        }
        let figure = |(subject, usage): (&Subject, Samples)| Figure {
            what: format!("{}: idle", subject.deployment.name),
            value: format!("{:.2} % of a core", usage.median()),
            limit: usage.range(2),
        };
        subjects.iter().zip(usages).map(figure).collect()
    }
}
