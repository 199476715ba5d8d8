//! Measures commands and calls with an input of the usual size, and with ten times that.
//!
//! The cost of a step is the CPU time of the nodes and of the command, less what they take without
//! work. So it depends little on the machine's load.

mod files;
mod scene;
mod table;
pub mod timed;

use std::io;
use std::time::Duration;

use crate::growth::scene::{Cost, Scene};
use crate::growth::table::{INPUTS, Input, Step};
use crate::report::{Figure, count};
use crate::size;

/// How often a step that changes nothing is measured. The lowest cost counts.
const REPETITIONS: usize = 3;
/// A step is not repeated after it has taken this long.
const REPEATED_MAX: Duration = Duration::from_secs(1);
/// Shorter times are mostly noise, so a factor takes them as this long.
const TIME_MIN: Duration = Duration::from_millis(2);

#[derive(clap::Args)]
pub struct Growth {
    /// Limits `growth` to the rows whose names contain one of these texts.
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    rows: Vec<String>,
    /// The command of `timed`.
    #[arg(last = true, hide = true)]
    pub command: Vec<String>,
}

pub async fn run(growth: &Growth, figures: &mut Vec<Figure>) -> io::Result<()> {
    for input in INPUTS {
        let is_chosen = |step: &Step| {
            let name = row_name(input, step);
            growth.rows.is_empty() || growth.rows.iter().any(|text| name.contains(text))
        };
        let Some(last) = input.steps.iter().rposition(is_chosen) else { continue };
        // Later steps depend on the changes before them.
        let is_needed = |step: &&Step| is_chosen(step) || matches!(step, Step::Once(_));
        let steps: Vec<_> = input.steps[..=last].iter().filter(is_needed).collect();

        let size = size::pick(input.size, 2);
        let small = measure(input, &steps, size).await?;
        let large = measure(input, &steps, 10 * size).await?;
        for ((step, small), large) in steps.into_iter().zip(small).zip(large) {
            if is_chosen(step) {
                let figure = figure(row_name(input, step), size, small, large);
                // A run that is interrupted prints no table.
                eprintln!("{}  {}  {}", figure.what, figure.value, figure.limit);
                figures.push(figure);
            }
        }
    }
    if figures.is_empty() {
        return Err(io::Error::other("--rows matches no row"));
    }
    Ok(())
}

async fn measure(input: &Input, steps: &[&Step], size: usize) -> io::Result<Vec<Cost>> {
    eprintln!("{size} {} ...", input.name);
    let mut scene = Scene::prepare(input, size).await?;
    let mut costs = Vec::new();
    for step in steps {
        let (Step::Once(action) | Step::Repeated(action)) = step;
        let idle_share = scene.idle_share().await;
        let mut best = scene.measure(action, idle_share).await?;
        for _ in 1..size::pick(REPETITIONS, 1) {
            if matches!(step, Step::Repeated(_)) && best.time < REPEATED_MAX {
                best = best.min(scene.measure(action, idle_share).await?);
            }
        }
        costs.push(best);
    }
    Ok(costs)
}

fn row_name(input: &Input, step: &Step) -> String {
    let (Step::Once(action) | Step::Repeated(action)) = step;
    format!("{}: {action}", input.name)
}

fn figure(what: String, size: usize, small: Cost, large: Cost) -> Figure {
    let factor = large.time.max(TIME_MIN).div_duration_f64(small.time.max(TIME_MIN));
    let sizes = format!("{} and {}", count(size as u64), count(10 * size as u64));
    let [small_ms, large_ms] = [small, large].map(|cost| count(cost.time.as_millis() as u64));
    let mut limit = format!("{sizes}: {small_ms} and {large_ms} ms");
    if let Some((small, large)) = small.peak_kib.zip(large.peak_kib) {
        let factor = large as f64 / small as f64;
        limit += &format!(", {} and {} MiB (× {factor:.1})", small / 1024, large / 1024);
    }
    Figure { what, value: format!("× {factor:.1}"), limit }
}
