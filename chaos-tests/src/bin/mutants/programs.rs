//! Builds the programs that contain a bug or its test, and runs them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use posthorn_chaos::mutants::{Mutant, SWITCH, Test};
use serde_json::Value;

use crate::tree::Tree;

/// A test that takes longer proves nothing, because a busy machine has the same effect as a bug.
const TIME_MAX_S: &str = "900";
/// The exit code of `timeout` after that time.
const TIMED_OUT: i32 = 124;
/// The simulation runs only when a processor is free, so its limit is in processor time. It then gets `SIGXCPU`.
const SIMULATION_CPU_MAX_S: u32 = 3600;
/// Each seed has one restart and one crash.
const SWARM_OPTIONS: [&str; 4] =
    ["--with=main-path", "--without=last-release", "--rounds=2", "--failures-max=1"];
pub const CORE: &str = "broker/core";

/// A program that contains bugs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Program {
    /// Of the crate in the folder with this name.
    UnitTests(&'static str),
    /// An integration test of the core.
    CoreTest(&'static str),
    /// The binary that tests of real nodes start. These tests are not built again.
    Broker,
}

pub enum Outcome {
    Passed,
    Failed { seed: Option<u64> },
}

/// All that the tests of some bugs need.
pub struct Programs {
    /// The program that contains a bug, by the bug's name.
    faulty: BTreeMap<&'static str, (Program, PathBuf)>,
    /// The programs that start real nodes. They have no bugs.
    drivers: Executables,
}

/// By the name of the target, and whether it is a test.
#[derive(Default)]
struct Executables(BTreeMap<(String, bool), PathBuf>);

impl Program {
    fn containing(mutant: &Mutant, root: &Tree) -> Result<Program, String> {
        let is_of_core = |name: &str| {
            let path = root.source.join(CORE).join("delivery/tests").join(name);
            path.is_dir() || path.with_extension("rs").exists()
        };
        Ok(match mutant.caught_by {
            Test::Simulation => Program::CoreTest("simulation"),
            Test::Unit(_) => {
                let folder = mutant.file.split('/').take_while(|part| *part != "src").last();
                Program::UnitTests(folder.ok_or("the bug is in no crate")?)
            }
            Test::File(name, _) if is_of_core(name) => Program::CoreTest(name),
            Test::File(..) | Test::Row(_) | Test::Swarm(_) => Program::Broker,
        })
    }

    /// Each selection of packages has the features of the whole workspace, so no dependency is
    /// built again.
    fn build(self, tree: &Tree) -> Result<PathBuf, String> {
        let (selection, target) = match self {
            Program::UnitTests(name) => (
                format!("test --no-run -p posthorn-{name} -p posthorn-benches --lib"),
                format!("posthorn_{}", name.replace('-', "_")),
            ),
            Program::CoreTest(name) => (format!("test --no-run --test {name}"), name.to_owned()),
            Program::Broker => ("build -p posthorn".to_owned(), "posthorn".to_owned()),
        };
        let mut command = tree.cargo();
        command.args(selection.split(' '));
        Ok(Executables::build(command)?.get((&target, self != Program::Broker))?.to_owned())
    }
}

impl Programs {
    /// Plants the bugs in a copy of `root`, and builds their programs there.
    pub fn build(root: &Tree, bugs: &[&Mutant]) -> Result<Programs, String> {
        let copy = root.copy_with(bugs)?;
        let mut built = BTreeMap::new();
        let mut faulty = BTreeMap::new();
        let mut drivers = BTreeSet::new();
        for bug in bugs {
            let program = Program::containing(bug, root)?;
            let path = match built.entry(program) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(program.build(&copy)?),
            };
            faulty.insert(bug.name, (program, path.clone()));
            if program == Program::Broker {
                drivers.insert(if let Test::File(name, _) = bug.caught_by {
                    name
                } else {
                    "cluster"
                });
            }
        }

        // Cargo builds the binaries of each package that has one of these tests.
        let mut command = root.cargo();
        command.args(["test", "--no-run", "--features=posthorn-chaos/programs", "--test=tidy"]);
        command.args(drivers.iter().map(|name| format!("--test={name}")));
        let drivers =
            if drivers.is_empty() { Executables::default() } else { Executables::build(command)? };
        Ok(Programs { faulty, drivers })
    }

    /// Runs the test of a bug, with the bug `switched_on`.
    pub fn run(&self, bug: &Mutant, switched_on: &str, seeds: &str) -> Result<Outcome, String> {
        let (program, built) = &self.faulty[bug.name];
        let mut command = Command::new("timeout");
        command.arg(TIME_MAX_S);
        match (bug.caught_by, program) {
            (Test::Simulation, _) => {
                command = Command::new("prlimit");
                command.arg(format!("--cpu={SIMULATION_CPU_MAX_S}:"));
                // It gives way to the other worker's nodes.
                command.args(["nice", "-n19"]).arg(built).args(["--nocapture", "seeds", seeds])
            }
            (Test::File(name, filter), Program::Broker) => {
                command.arg(self.drivers.get((name, true))?).arg(filter)
            }
            (Test::Unit(filter) | Test::File(_, filter), _) => command.arg(built).arg(filter),
            (Test::Row(name), _) => command.arg(self.drivers.get(("chaos", false))?).arg(name),
            (Test::Swarm(_), _) => {
                command.arg(self.drivers.get(("swarm", false))?).arg(seeds).args(SWARM_OPTIONS)
            }
        };
        // Without `CARGO`, `chaos` does not build the broker.
        command.env("POSTHORN_UNDER_TEST", built).env_remove("CARGO").env("RUST_BACKTRACE", "0");
        let output = command.env(SWITCH, switched_on).stdin(Stdio::null()).output();
        let output = output.map_err(|error| format!("cannot run {command:?}: {error}"))?;
        if output.status.success() {
            return Ok(Outcome::Passed);
        }
        if output.status.code() == Some(TIMED_OUT) {
            return Err(format!("the test did not end within {TIME_MAX_S} s"));
        }
        if output.status.signal() == Some(Signal::SIGXCPU as i32) {
            return Err(format!("the test took over {SIMULATION_CPU_MAX_S} s of processor time"));
        }
        if let Test::Swarm(checker) = bug.caught_by {
            return failure_of_swarm(checker, &String::from_utf8_lossy(&output.stdout));
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        let seed_in = |line: &str| line.split_once("replay: cargo sim ")?.1.parse().ok();
        Ok(Outcome::Failed { seed: errors.lines().find_map(seed_in) })
    }
}

impl Executables {
    fn build(mut cargo: Command) -> Result<Executables, String> {
        let output = cargo.args(["--locked", "--message-format=json-render-diagnostics"]).output();
        let output = output.map_err(|error| format!("cannot run cargo: {error}"))?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            let lines: Vec<_> = errors.lines().collect();
            return Err(lines[lines.len().saturating_sub(20)..].join("\n"));
        }
        let executable = |line: &str| {
            let message: Value = serde_json::from_str(line).ok()?;
            let name = message["target"]["name"].as_str()?.to_owned();
            let path = PathBuf::from(message["executable"].as_str()?);
            Some(((name, message["profile"]["test"] == true), path))
        };
        let messages = String::from_utf8_lossy(&output.stdout);
        Ok(Executables(messages.lines().filter_map(executable).collect()))
    }

    fn get(&self, (name, is_test): (&str, bool)) -> Result<&Path, String> {
        let path = self.0.get(&(name.to_owned(), is_test)).map(PathBuf::as_path);
        path.ok_or_else(|| format!("cargo has not built `{name}`"))
    }
}

fn failure_of_swarm(checker: &str, output: &str) -> Result<Outcome, String> {
    if !output.contains(&format!("\n* {checker}: ")) {
        return Err(format!("the swarm has failed, but not in the checker `{checker}`"));
    }
    let seed_in =
        |line: &str| line.strip_prefix("failed seeds: [")?.strip_suffix(']')?.parse().ok();
    Ok(Outcome::Failed { seed: output.lines().find_map(seed_in) })
}
