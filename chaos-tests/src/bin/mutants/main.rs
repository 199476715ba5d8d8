//! Plants bugs, one at a time, and checks that the tests detect them.
//!
//! ```console
//! $ cargo bugs           # all bugs
//! $ cargo bugs reuse-id  # by name
//! $ cargo bugs --core    # those that a test of the core finds. `--nodes` plants the others
//! ```
//!
//! Two workers each have a copy of the source tree in `target/mutants`. For each bug, a worker builds only the program
//! that contains it. A bug is caught if its test fails with this program, and passes with the original.

mod programs;
mod tree;

use std::collections::VecDeque;
use std::process::ExitCode;
use std::time::Instant;

use parking_lot::Mutex;
use posthorn_chaos::mutants::{ALL, Mutant, Test};

use programs::{Check, Originals, Outcome};
use tree::Tree;

type Job = (Check, &'static Mutant);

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
fn try_all(asked: &[&'static Mutant]) -> Result<usize, String> {
    let root = Tree::root()?;
    let originals = Originals::build(&root, asked.iter().map(|mutant| mutant.caught_by))?;
    let checks = asked.iter().map(|mutant| Ok((originals.check_of(mutant)?, *mutant)));
    let mut checks = checks.collect::<Result<Vec<_>, String>>()?;
    // The first build of a program takes longest. So the workers begin at opposite ends, and meet in one program only.
    checks.sort_by_key(|(check, mutant)| (check.program, mutant.file));
    let waiting = Mutex::new(VecDeque::from(checks));
    let work = |name, take: fn(&mut VecDeque<Job>) -> Option<Job>| {
        let checks = std::iter::from_fn(|| take(&mut waiting.lock()));
        let tree = root.copy(name)?;
        Ok(checks.filter(|(check, mutant)| report(&tree, &originals, *check, mutant)).count())
    };
    std::thread::scope(|scope| {
        let second = (asked.len() > 1).then(|| scope.spawn(|| work("second", VecDeque::pop_back)));
        let first: Result<usize, String> = work("first", VecDeque::pop_front);
        Ok(first? + second.map_or(Ok(0), |second| second.join().expect("no worker panics"))?)
    })
}

/// Returns whether the bug was caught.
fn report(tree: &Tree, originals: &Originals, check: Check, mutant: &Mutant) -> bool {
    let began = Instant::now();
    let verdict = try_out(tree, originals, check, mutant);
    let text = match &verdict {
        Ok(Verdict::Caught(Some(seed))) => format!("caught by seed {seed}"),
        Ok(Verdict::Caught(None)) => "caught".to_owned(),
        Ok(Verdict::Survived) => format!("SURVIVED {:?}", mutant.caught_by),
        Err(why) => format!("VOID {why}"),
    };
    println!("{:36} {:4} s  {text}", mutant.name, began.elapsed().as_secs());
    matches!(verdict, Ok(Verdict::Caught(_)))
}

/// An error says why the result proves nothing. For example, the bug does not compile.
fn try_out(
    tree: &Tree,
    originals: &Originals,
    check: Check,
    mutant: &Mutant,
) -> Result<Verdict, String> {
    for attempt in check.attempts() {
        let built = tree.with_bug(mutant, || check.program.build(tree, attempt.level))?;
        let Outcome::Failed { seed } = originals.run(check, &built, attempt.seeds)? else {
            continue;
        };
        let seeds = seed.map_or(attempt.seeds.to_owned(), |seed| seed.to_string());
        return match originals.run(check, originals.get(check.program)?, &seeds)? {
            Outcome::Passed => Ok(Verdict::Caught(seed)),
            Outcome::Failed { .. } => Err("the test also fails without the bug".to_owned()),
        };
    }
    Ok(Verdict::Survived)
}
