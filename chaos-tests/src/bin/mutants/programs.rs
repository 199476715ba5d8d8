//! Builds the programs that contain a bug or its test, and runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use posthorn_chaos::mutants::{Mutant, Test};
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

/// A test, and the program that must be built with the bug.
#[derive(Clone, Copy)]
pub struct Check {
    pub test: Test,
    pub program: Program,
}

/// One build and run of a test.
pub struct Attempt {
    /// The optimization level of the core.
    pub level: u8,
    /// Only for the simulation and the swarm, which end at the first seed that fails.
    pub seeds: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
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

/// The programs without a bug.
pub struct Originals {
    root: PathBuf,
    executables: Executables,
}

/// By the name of the target, and whether it is a test.
struct Executables(BTreeMap<(String, bool), PathBuf>);

impl Check {
    /// A bug survives if all of them pass. Most bugs show in the first seeds, and optimizing takes as long as a dozen.
    pub fn attempts(self) -> &'static [Attempt] {
        match self.test {
            Test::Simulation => {
                &[Attempt { level: 0, seeds: "0..10" }, Attempt { level: 1, seeds: "0..300" }]
            }
            Test::Swarm(_) => &[Attempt { level: 0, seeds: "0..8" }],
            Test::Unit(_) | Test::File(..) | Test::Row(_) => &[Attempt { level: 0, seeds: "" }],
        }
    }
}

impl Program {
    /// Each selection of packages has the features of the whole workspace, so no dependency is built again.
    pub fn build(self, tree: &Tree, level: u8) -> Result<PathBuf, String> {
        let selection = match self {
            Program::UnitTests(name) => {
                &format!("test --no-run -p posthorn-{name} -p posthorn-benches --lib")
            }
            Program::CoreTest(name) => &format!("test --no-run --test {name}"),
            Program::Broker => "build -p posthorn",
        };
        let mut command = tree.cargo();
        command.args(selection.split(' ')).env("CARGO_INCREMENTAL", "1");
        for name in ["cluster", "delivery", "session"] {
            command
                .arg("--config")
                .arg(format!("profile.dev.package.posthorn-{name}.opt-level={level}"));
        }
        Ok(self.find(&Executables::build(command)?)?.to_owned())
    }

    fn find(self, built: &Executables) -> Result<&Path, String> {
        match self {
            Program::UnitTests(name) => {
                built.get((&format!("posthorn_{}", name.replace('-', "_")), true))
            }
            Program::CoreTest(name) => built.get((name, true)),
            Program::Broker => built.get(("posthorn", false)),
        }
    }
}

impl Originals {
    /// After `cargo test`, there is nothing left to build.
    pub fn build(root: &Tree, tests: impl Iterator<Item = Test>) -> Result<Originals, String> {
        // Cargo builds the binaries of each package that has one of the tests.
        let targets = tests.flat_map(|test| match test {
            Test::Simulation => vec!["--test=simulation".to_owned()],
            Test::Unit(_) => vec!["--lib".to_owned()],
            Test::File(name, _) => vec![format!("--test={name}"), "--test=tidy".to_owned()],
            Test::Row(_) | Test::Swarm(_) => {
                ["--test=cluster", "--test=tidy", "--features=posthorn-chaos/programs"]
                    .map(str::to_owned)
                    .to_vec()
            }
        });
        let mut command = root.cargo();
        command.args(["test", "--no-run"]).args(targets.collect::<BTreeSet<_>>());
        Ok(Originals { root: root.source.clone(), executables: Executables::build(command)? })
    }

    pub fn get(&self, program: Program) -> Result<&Path, String> {
        program.find(&self.executables)
    }

    pub fn check_of(&self, mutant: &Mutant) -> Result<Check, String> {
        let is_of_core = |name: &str| {
            let path = self.root.join(CORE).join("delivery/tests").join(name);
            path.is_dir() || path.with_extension("rs").exists()
        };
        let program = match mutant.caught_by {
            Test::Simulation => Program::CoreTest("simulation"),
            Test::Unit(_) => {
                let folder = mutant.file.split('/').take_while(|part| *part != "src").last();
                Program::UnitTests(folder.ok_or("the bug is in no crate")?)
            }
            Test::File(name, _) if is_of_core(name) => Program::CoreTest(name),
            Test::File(..) | Test::Row(_) | Test::Swarm(_) => Program::Broker,
        };
        Ok(Check { test: mutant.caught_by, program })
    }

    /// Runs the test with this build of its program.
    pub fn run(&self, check: Check, built: &Path, seeds: &str) -> Result<Outcome, String> {
        let mut command = Command::new("timeout");
        command.arg(TIME_MAX_S);
        match (check.test, check.program) {
            (Test::Simulation, _) => {
                command = Command::new("prlimit");
                command.arg(format!("--cpu={SIMULATION_CPU_MAX_S}:"));
                // It gives way to the other worker's nodes.
                command.args(["nice", "-n19"]).arg(built).args(["--nocapture", "seeds", seeds])
            }
            (Test::File(name, filter), Program::Broker) => {
                command.arg(self.executables.get((name, true))?).arg(filter)
            }
            (Test::Unit(filter) | Test::File(_, filter), _) => command.arg(built).arg(filter),
            (Test::Row(name), _) => command.arg(self.executables.get(("chaos", false))?).arg(name),
            (Test::Swarm(_), _) => {
                command.arg(self.executables.get(("swarm", false))?).arg(seeds).args(SWARM_OPTIONS)
            }
        };
        // Without `CARGO`, `chaos` does not build the broker.
        command.env("POSTHORN_UNDER_TEST", built).env_remove("CARGO").env("RUST_BACKTRACE", "0");
        let output = command.stdin(Stdio::null()).output();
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
        if let Test::Swarm(checker) = check.test {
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
