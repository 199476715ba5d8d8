//! Measures Posthorn beside Centrifugo, with the same clients. Rounds are interleaved, and results are medians.

mod centrifugo;
mod deployment;
pub mod history;
mod http;
mod posthorn;
mod process;
mod publishes;
mod readers;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::report::Figure;
use crate::{LoadError, peers};

/// The options of the scenarios `peers` and `history`.
#[derive(Args)]
pub struct Comparison {
    /// Measures only these rows of `peers` or `history`.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Rows>,
    /// A binary to measure in `peers` or `history`, instead of the current one. Name two to compare them.
    #[arg(long, value_name = "PATH")]
    posthorn: Vec<PathBuf>,
    /// How often `peers` and `history` measure each row.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How long a round of a rate takes in `peers` and `history`.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    seconds: u8,
    /// How many messages `history` stores at first. Then it stores ten times as many.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1000..=200_000))]
    stored: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Rows {
    /// `peers`: messages to one group of 3,000 members. The other options do not apply to these rows.
    FanOut,
    /// `peers`: publishes by HTTP to groups with one member.
    Publishes,
    /// `peers`: unary `PostToConnection` by gRPC and HTTP.
    Posts,
    /// `peers`: processor time of a leader that has no part in the publishes.
    Leader,
    /// `peers`: processor time with idle clients.
    Idle,
    /// `history`: 1,000 streams at once.
    Streams,
    /// `history`: 10,000 readers that resume together.
    Resume,
    /// `history`: memory for stored messages.
    Memory,
}

/// One value of each round.
#[derive(Clone, Default)]
struct Samples(Vec<f64>);

pub async fn run(comparison: &Comparison, figures: &mut Vec<Figure>) -> Result<(), LoadError> {
    if comparison.has(Rows::FanOut) {
        figures.extend(peers::run().await?);
    }
    publishes::run(comparison, figures).await
}

impl Comparison {
    fn has(&self, rows: Rows) -> bool {
        self.only.is_empty() || self.only.contains(&rows)
    }

    fn measured(&self) -> Duration {
        Duration::from_secs(self.seconds.into())
    }

    /// The name and the path of each binary. Without a path, it is the one next to this program.
    fn binaries(&self) -> Vec<(String, Option<PathBuf>)> {
        if self.posthorn.is_empty() {
            return vec![("Posthorn".to_owned(), None)];
        }
        self.posthorn.iter().map(|path| (path.display().to_string(), Some(path.clone()))).collect()
    }
}

impl Samples {
    fn add(&mut self, value: f64) {
        self.0.insert(self.0.partition_point(|other| *other < value), value);
    }

    fn median(&self) -> f64 {
        (self.0[self.0.len() / 2] + self.0[(self.0.len() - 1) / 2]) / 2.0
    }

    fn range(&self, decimals: usize) -> String {
        format!("{:.decimals$} to {:.decimals$}", self.0[0], self.0[self.0.len() - 1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_a_median_and_a_range() {
        let mut samples = Samples::default();
        [9.0, 1.0, 2.0].into_iter().for_each(|value| samples.add(value));
        assert_eq!((samples.median(), samples.range(1)), (2.0, "1.0 to 9.0".to_owned()));
        samples.add(4.0);
        assert_eq!(samples.median(), 3.0);
    }
}
