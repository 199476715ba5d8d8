//! Prints figures and failed checks as they become known, and keeps them for the end of the run.

use std::fmt::Display;
use std::io;
use std::time::{Duration, Instant};

use super::bystanders::{Attempts, Latencies};
use super::observer::PRECISION;
use super::publishers::Outcomes;
use super::stages::Stages;
use crate::report::{Figure, count};

/// The number of places that are shown for polls, for locks, and for serial stages.
const SITES_MAX: usize = 3;

pub struct Results<'a> {
    started: Instant,
    figures: &'a mut Vec<Figure>,
    failures: Vec<String>,
}

impl Results<'_> {
    pub fn new(figures: &mut Vec<Figure>) -> Results<'_> {
        Results { started: Instant::now(), figures, failures: Vec::new() }
    }

    pub fn print(&self, line: impl Display) {
        eprintln!("{:7.1} s  {line}", self.started.elapsed().as_secs_f64());
    }

    pub fn add(&mut self, what: impl Display, value: impl Display, limit: impl Display) {
        self.print(format_args!("{what}: {value}  {limit}"));
        let (what, value, limit) = (what.to_string(), value.to_string(), limit.to_string());
        self.figures.push(Figure { what, value, limit });
    }

    pub fn add_latencies(&mut self, Latencies { posts, visits }: Latencies) {
        for (what, attempts) in [("  a post, until received", posts), ("  a connect", visits)] {
            let Attempts { times, failed, last_error } = attempts;
            let (all, longest) = (count(times.count() + failed), times.longest());
            let error = last_error.map(|error| format!(": {error}")).unwrap_or_default();
            let error = error.lines().next().unwrap_or_default();
            self.add(
                what,
                times,
                format!("at most {longest:.1?}; {failed} of {all} failed{error}"),
            );
        }
    }

    pub fn add_outcomes(&mut self, outcomes: &Outcomes) {
        let kinds =
            outcomes.by_kind.iter().map(|(kind, calls)| format!("{} {kind}", count(*calls)));
        self.add(
            "  a broadcast, until answered",
            &outcomes.times,
            kinds.collect::<Vec<_>>().join(", "),
        );
        if outcomes.accepted == 0 {
            self.fail("no broadcast was accepted".to_owned());
        }
    }

    pub fn add_longest(&mut self, what: &str, mut sites: Vec<(Duration, String)>) {
        sites.sort_unstable();
        if sites.is_empty() {
            self.add(what, format!("under {PRECISION:?}"), "");
        }
        for (place, (time, site)) in sites.iter().rev().take(SITES_MAX).enumerate() {
            let what = if place == 0 { what } else { "    next" };
            self.add(what, format!("{:.2} ms", time.as_secs_f64() * 1e3), site);
        }
    }

    pub fn add_cores(&mut self, node: usize, Stages { total, busiest }: &Stages) {
        let Some((most, _)) = busiest.first() else { return };
        let share = |(time, name): &(Duration, String)| {
            format!("{:.1} % {name}", 100.0 * time.div_duration_f64(*total))
        };
        let shares: Vec<_> = busiest.iter().take(SITES_MAX).map(share).collect();
        self.add(
            format!("  cores that node {node} could use"),
            format!("{:.1}", total.div_duration_f64(*most)),
            format!("of {total:.2?}: {}", shares.join(", ")),
        );
    }

    /// Fails the run at its end unless the number is 0.
    pub fn expect_none(&mut self, number: u64, what: impl Display) {
        if number > 0 {
            self.fail(format!("{} {what}", count(number)));
        }
    }

    pub fn fail(&mut self, failure: String) {
        if !self.failures.contains(&failure) {
            self.print(format_args!("FAILED: {failure}"));
            self.failures.push(failure);
        }
    }

    pub fn verdict(&self) -> io::Result<()> {
        if self.failures.is_empty() {
            Ok(())
        } else {
            Err(io::Error::other(self.failures.join("; ")))
        }
    }
}
