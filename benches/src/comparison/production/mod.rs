//! The production rows of `peers`: TLS on every hop, credentials, JSON, and a millisecond between nodes.
//!
//! A figure is the CPU time of all server processes for one operation, less their idle time. A round
//! measures each load at one server after the other, and ratios are taken within a round.

mod load;
mod relay;
mod servers;
mod traffic;

use std::fmt::Write as _;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::PossibleValuesParser;

use self::load::{CLIENTS, Call, LOADS, Load};
use self::servers::{Product, Servers};
use self::traffic::Traffic;
use super::credentials::{Credentials, SECRET};
use super::{Comparison, Part, Samples, in_turn};
use crate::report::{Figure, count};
use crate::size::{self, Size};
use crate::usage::cpu_time;

/// With fewer rounds, noise looks like a difference.
const ROUNDS: u8 = 9;
const SECONDS: u8 = 1;
/// Opens the connections of callers and to the backend before each measurement.
const WARM_UP: Duration = Duration::from_millis(100);
const IDLE_MEASURED: Size<Duration> = size::seconds(1);

#[derive(Args)]
pub struct Production {
    /// Measures only these of the production rows of `peers`.
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(LOADS.iter().map(|load| load.name)))]
    row: Vec<String>,
    /// The largest IP packet between Posthorn's nodes in the production rows. Jumbo frames on AWS have 9001.
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u16).range(1280..))]
    mtu: u16,
}

/// A cluster with its clients.
struct Subject {
    name: String,
    product: Product,
    /// Ends before the servers, or it would report its closed connections.
    traffic: Traffic,
    servers: Servers,
    idle_cores: Samples,
}

struct Row {
    load: &'static Load,
    /// The place among the subjects.
    subject: usize,
    rounds: Vec<Round>,
}

struct Round {
    /// Operations per second.
    rate: f64,
    cores: f64,
}

pub async fn run(comparison: &Comparison) -> io::Result<Vec<Figure>> {
    let program = traffic::build().await?;
    let credentials = Credentials::new().await?;
    let mut subjects = Vec::new();
    for (name, product) in products(comparison) {
        subjects.push(Box::pin(Subject::start(name, product, &program, &credentials)).await?);
    }
    let mut rows = Vec::new();
    for load in comparison.production.loads() {
        let offering = (0..subjects.len()).filter(|place| offers(&subjects[*place].product, load));
        rows.extend(offering.map(|subject| Row { load, subject, rounds: Vec::new() }));
    }
    let rounds = comparison.rounds.unwrap_or(ROUNDS);
    let duration = size::seconds(comparison.seconds.unwrap_or(SECONDS).into()).get();
    for (turn, place) in in_turn(rounds, rows.len()).enumerate() {
        if turn.is_multiple_of(rows.len()) {
            measure_idle(&mut subjects).await;
            eprintln!("production: round {} of {rounds}", turn / rows.len() + 1);
        }
        let row = &mut rows[place];
        let subject = &mut subjects[row.subject];
        let round = subject.round(row.load, duration).await.map_err(|error| {
            io::Error::other(format!("{}: {}: {error}", subject.name, row.load.name))
        })?;
        row.rounds.push(round);
    }
    Ok(rows.iter().map(|row| row.figure(&rows, &subjects)).collect())
}

fn products(comparison: &Comparison) -> Vec<(String, Product)> {
    let options = &comparison.production;
    let posthorn = |(name, binary)| (name, Product::Posthorn { binary, mtu: options.mtu });
    let mut products: Vec<_> = comparison.binaries().into_iter().map(posthorn).collect();
    if !comparison.skips(Part::Peers) {
        products.push(("Centrifugo".to_owned(), Product::Centrifugo));
        products.push(("NATS".to_owned(), Product::Nats));
    }
    products.retain(|(_, product)| options.loads().any(|load| offers(product, load)));
    products
}

fn offers(product: &Product, load: &Load) -> bool {
    match product {
        Product::Posthorn { .. } => true,
        // Its parallel batches do not keep the order of one client's messages.
        Product::Centrifugo => load.depth == 1,
        Product::Nats => load.call == Call::Stream,
    }
}

/// Measures all subjects during the same time, after a pause in which they finish earlier work.
async fn measure_idle(subjects: &mut [Subject]) {
    tokio::time::sleep(IDLE_MEASURED.get() / 2).await;
    let before: Vec<_> = subjects.iter().map(Subject::cpu_time).collect();
    let began = Instant::now();
    tokio::time::sleep(IDLE_MEASURED.get()).await;
    for (subject, before) in subjects.iter_mut().zip(before) {
        let used = subject.cpu_time().saturating_sub(before);
        subject.idle_cores.add(used.div_duration_f64(began.elapsed()));
    }
}

impl Production {
    fn loads(&self) -> impl Iterator<Item = &'static Load> {
        LOADS
            .iter()
            .filter(|load| self.row.is_empty() || self.row.iter().any(|row| row == load.name))
    }
}

impl Subject {
    /// Prints the process IDs, so that a profiler can be attached.
    async fn start(
        name: String,
        product: Product,
        program: &Path,
        credentials: &Credentials,
    ) -> io::Result<Subject> {
        let mut servers = Servers::default();
        let mut traffic = Traffic::start(program, credentials)?;
        let backend: String = traffic.read().await?;
        let mut target = Box::pin(servers.start(&product, credentials, &backend)).await?;
        let processes: Vec<_> = servers.processes().iter().map(u32::to_string).collect();
        eprintln!("{name}: processes {}", processes.join(","));
        let token = |number| credentials.token(&format!("user-{number}"));
        target["tokens"] = (0..CLIENTS.get()).map(token).collect();
        target["secret"] = SECRET.into();
        traffic.ask(&target).await?;
        Ok(Subject { name, product, traffic, servers, idle_cores: Samples::default() })
    }

    async fn round(&mut self, load: &Load, duration: Duration) -> io::Result<Round> {
        self.traffic.ask(&load.job(WARM_UP)).await?;
        let before = self.cpu_time();
        let began = Instant::now();
        let operations = self.traffic.ask(&load.job(duration)).await?;
        let used = self.cpu_time().saturating_sub(before);
        let seconds = began.elapsed().as_secs_f64();
        Ok(Round { rate: operations as f64 / seconds, cores: used.as_secs_f64() / seconds })
    }

    fn cpu_time(&self) -> Duration {
        self.servers.processes().into_iter().map(cpu_time).sum()
    }

    fn is_peer(&self) -> bool {
        !matches!(self.product, Product::Posthorn { .. })
    }
}

impl Row {
    fn figure(&self, rows: &[Row], subjects: &[Subject]) -> Figure {
        let costs: Samples = self.costs_us(subjects).collect();
        let rates: Samples = self.rounds.iter().map(|round| round.rate).collect();
        let mut limit = format!("({}); {} /s", costs.range(1), count(rates.median() as u64));
        for other in rows.iter().filter(|other| self.is_compared_with(other, subjects)) {
            let pairs = self.costs_us(subjects).zip(other.costs_us(subjects));
            let ratios: Samples = pairs.map(|(own, other)| own / other).collect();
            let name = &subjects[other.subject].name;
            let _ = write!(limit, "; {:.2} × {name} ({})", ratios.median(), ratios.range(2));
        }
        Figure {
            what: format!("production, {}: {}", self.load.name, subjects[self.subject].name),
            value: format!("{:.1} µs", costs.median()),
            limit,
        }
    }

    /// A binary of Posthorn is compared with the peers, and with the binaries before it.
    fn is_compared_with(&self, other: &Row, subjects: &[Subject]) -> bool {
        self.load.name == other.load.name
            && !subjects[self.subject].is_peer()
            && (subjects[other.subject].is_peer() || other.subject < self.subject)
    }

    fn costs_us(&self, subjects: &[Subject]) -> impl Iterator<Item = f64> {
        let idle = subjects[self.subject].idle_cores.median();
        self.rounds.iter().map(move |round| (round.cores - idle) * 1e6 / round.rate)
    }
}
