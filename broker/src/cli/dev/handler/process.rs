//! One run of a program's interpreter. Its standard input is a socket, which carries lines of JSON.
//!
//! The runner first sends the outcome of loading the code, and then one outcome for each call. It
//! exits when the socket closes, so it also ends if `posthorn dev` is killed.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use posthorn_runtime::telemetry::Streams;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::Child;
use tokio::time::timeout;

use super::program::Program;
use crate::cli::print;

/// Longer lines of output are split.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Twice Lambda's limit, because the outcome escapes the result again.
const OUTCOME_BYTES_MAX: u64 = 12 << 20;
/// As at Lambda, loading does not count towards a call's timeout.
const LOAD_TIMEOUT: Duration = Duration::from_secs(29);
/// How long a process that has crashed may take to print its error.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Process {
    child: Child,
    /// It outlives the child if the function has started other programs.
    group: Option<Pid>,
    socket: BufReader<UnixStream>,
    version: u64,
    is_loaded: bool,
}

/// The result of a call. A string is the body of the response.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Returned(String),
    Failed(String),
    /// The call failed, and the process cannot run another.
    Crashed(String),
    /// The function did not run, because a file that the process has loaded has changed.
    Outdated(String),
    /// There is no such function. The string lists those that exist.
    Unknown(String),
    /// The function did not run, because all processes were busy.
    Throttled,
}

impl Process {
    pub(super) fn start(program: &Program) -> io::Result<Process> {
        let version = program.code.version();
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let socket = BufReader::new(UnixStream::from_std(ours)?);
        let (writer, output) = pipe::pipe()?;
        let writer = writer.into_blocking_fd()?;
        let mut command = program.command();
        command.stdin(OwnedFd::from(theirs)).stdout(writer.try_clone()?).stderr(writer);
        // Ctrl-C must not reach it, because the nodes still call `$disconnect`.
        let child = command.process_group(0).spawn().map_err(|error| {
            let name = command.as_std().get_program().display();
            io::Error::other(format!("cannot start `{name}`, which must be in the PATH: {error}"))
        })?;
        tokio::spawn(print_output(output, program.code.name.clone()));
        let group = child.id().map(|id| Pid::from_raw(id.cast_signed()));
        Ok(Process { child, group, socket, version, is_loaded: false })
    }

    /// Whether it is alive, and has the program's current code.
    pub(super) fn is_current(&mut self, program: &Program) -> bool {
        matches!(self.child.try_wait(), Ok(None)) && self.version == program.code.version()
    }

    pub(super) async fn invoke(&mut self, function: &str, event: &str, limit: Duration) -> Outcome {
        if !self.is_loaded {
            match timeout(LOAD_TIMEOUT, self.receive()).await {
                Ok(Outcome::Returned(_)) => self.is_loaded = true,
                Ok(failure) => return failure,
                Err(_) => {
                    return Outcome::crash("Sandbox.Timedout", "the code did not load in time");
                }
            }
        }
        let line = print::json_line(&json!([function, event, limit.as_secs()]));
        // Recent releases of Node.js also end a line at these characters.
        let line = line.replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029");
        let exchange = async {
            // If the process has ended, `receive` reports it.
            let _ = self.socket.write_all(line.as_bytes()).await;
            self.receive().await
        };
        timeout(limit, exchange).await.unwrap_or_else(|_| {
            let remedy = "the limit is set by --env AWS_LAMBDA_FUNCTION_TIMEOUT=SECONDS";
            let message = format!("Task timed out after {}.00 seconds: {remedy}", limit.as_secs());
            // The node has usually given up by now, and logs only its own timeout.
            print::warning(&format!("{function}: {message}"));
            Outcome::crash("Sandbox.Timedout", &message)
        })
    }

    async fn receive(&mut self) -> Outcome {
        let mut line = Vec::new();
        let mut limited = (&mut self.socket).take(OUTCOME_BYTES_MAX);
        // After an error, the line is incomplete, as it is after an exit.
        let _ = limited.read_until(b'\n', &mut line).await;
        if limited.limit() == 0 {
            return Outcome::crash("Function.ResponseSizeTooLarge", "the result exceeds 6 MiB");
        }
        let last_outcome = match serde_json::from_slice(&line) {
            Ok(crash @ Outcome::Crashed(_)) => Some(crash),
            Ok(outcome) => return outcome,
            Err(_) => None,
        };
        let status = timeout(EXIT_TIMEOUT, self.child.wait()).await.ok().and_then(Result::ok);
        last_outcome.unwrap_or_else(|| {
            let status = status.map_or_else(|| "killed".to_owned(), |status| status.to_string());
            let text = format!("the handler stopped ({status}): see the output of `posthorn dev`");
            Outcome::crash("Runtime.ExitError", &text)
        })
    }
}

/// Also kills the programs that the function has started.
impl Drop for Process {
    fn drop(&mut self) {
        if let Some(group) = self.group {
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

impl Outcome {
    pub(super) fn crash(kind: &str, message: &str) -> Outcome {
        Outcome::Crashed(json!({ "errorType": kind, "errorMessage": message }).to_string())
    }
}

/// Prints to standard error, because standard output may be JSON.
async fn print_output(output: pipe::Receiver, name: String) {
    let Some(streams) = Streams::get() else { return };
    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    while let Ok(1..) = (&mut output).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await {
        let text = format!("{name} | {}", String::from_utf8_lossy(&line)).replace('\t', "    ");
        streams.print_error(&(print::plain(text.trim_end()) + "\n"));
        line.clear();
    }
}
