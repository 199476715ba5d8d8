//! Plants bugs, and checks that the tests detect each of them.
//!
//! ```console
//! $ cargo bugs           # all bugs
//! $ cargo bugs reuse-id  # by name
//! $ cargo bugs --core    # those that a test of the core finds. `--nodes` plants the others
//! ```
//!
//! The bugs are planted in a copy of the source tree in `target/mutants`, so each program is built
//! once. A bug is caught if its test fails while it is switched on, and passes otherwise.

mod programs;
mod tree;

use std::process::ExitCode;
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_chaos::mutants::{ALL, Mutant, Test};

use programs::{Outcome, Programs};
use tree::Tree;

enum Verdict {
    /// With the seed that shows the bug, if the test is the simulation or the swarm.
    Caught(Option<u64>),
    Survived,
}

fn main() -> ExitCode {
    let names: Vec<_> = std::env::args().skip(1).collect();
    let selects = |name: &str, mutant: &Mutant| match name {
        "--core" => is_for_the_core(mutant),
        "--nodes" => !is_for_the_core(mutant),
        name => name == mutant.name,
    };
    let is_asked_for =
        |mutant: &&Mutant| names.is_empty() || names.iter().any(|name| selects(name, mutant));
    let asked: Vec<_> = ALL.iter().filter(is_asked_for).collect();
    if !names.iter().all(|name| ALL.iter().any(|mutant| selects(name, mutant))) {
        let names: Vec<_> = ALL.iter().map(|mutant| mutant.name).collect();
        eprintln!("mutants: unknown name; expected --core, --nodes or any of {}", names.join(", "));
        return ExitCode::from(2);
    }
    match try_all(&asked) {
        Ok(caught) => {
            println!("{caught} of {} bugs were caught", asked.len());
            ExitCode::from(u8::from(caught < asked.len()))
        }
        Err(error) => {
            eprintln!("mutants: {error}");
            ExitCode::from(2)
        }
    }
}

/// Whether the result depends only on the crates of the core.
fn is_for_the_core(mutant: &Mutant) -> bool {
    match mutant.caught_by {
        Test::Simulation => true,
        Test::Unit(_) => mutant.file.starts_with(programs::CORE),
        Test::File(..) | Test::Row(_) | Test::Swarm(_) => false,
    }
}

/// Returns the number of bugs that were caught.
fn try_all(asked: &[&Mutant]) -> Result<usize, String> {
    let root = Tree::root()?;
    let programs = Programs::build(&root, asked)?;
    // The two workers begin at opposite ends, so that one simulates while the other has real nodes.
    let mut waiting = asked.to_vec();
    waiting.sort_by_key(|mutant| mutant.caught_by);
    let waiting = Mutex::new(waiting.into_iter());
    let work = |from_end: bool| {
        let take = || if from_end { waiting.lock().next_back() } else { waiting.lock().next() };
        std::iter::from_fn(take).filter(|mutant| report(&programs, mutant)).count()
    };
    Ok(std::thread::scope(|scope| {
        let second = scope.spawn(|| work(true));
        work(false) + second.join().expect("no worker panics")
    }))
}

/// Returns whether the bug was caught.
fn report(programs: &Programs, mutant: &Mutant) -> bool {
    let began = Instant::now();
    let verdict = try_out(programs, mutant);
    let text = match &verdict {
        Ok(Verdict::Caught(Some(seed))) => format!("caught by seed {seed}"),
        Ok(Verdict::Caught(None)) => "caught".to_owned(),
        Ok(Verdict::Survived) => format!("SURVIVED {:?}", mutant.caught_by),
        Err(why) => format!("VOID {why}"),
    };
    println!("{:36} {:4} s  {text}", mutant.name, began.elapsed().as_secs());
    matches!(verdict, Ok(Verdict::Caught(_)))
}

/// An error says why the result proves nothing.
fn try_out(programs: &Programs, mutant: &Mutant) -> Result<Verdict, String> {
    // The simulation and the swarm end at the first seed that fails. Other tests have no seeds.
    let seeds = if mutant.caught_by == Test::Simulation { "0..300" } else { "0..8" };
    let Outcome::Failed { seed } = programs.run(mutant, mutant.name, seeds)? else {
        return Ok(Verdict::Survived);
    };
    let seeds = seed.map_or(seeds.to_owned(), |seed| seed.to_string());
    match programs.run(mutant, "no bug", &seeds)? {
        Outcome::Passed => Ok(Verdict::Caught(seed)),
        Outcome::Failed { .. } => Err("the test also fails without the bug".to_owned()),
    }
}
