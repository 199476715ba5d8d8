//! One run of the handler's interpreter. Its standard input is a socket, which carries calls and replies as lines of JSON.
//! The runner exits when that socket closes, so it also ends if `posthorn dev` is killed.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use posthorn_runtime::telemetry::Streams;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::Child;
use tokio::sync::{mpsc, oneshot};

use super::program::Program;
use crate::cli::print;

/// Longer lines of output are split.
const LINE_BYTES_MAX: u64 = 64 << 10;

pub(super) struct Process {
    child: tokio::sync::Mutex<Child>,
    calls: mpsc::Sender<Call>,
    version: u64,
}

struct Call {
    function: String,
    event: String,
    reply: oneshot::Sender<Outcome>,
}

/// Each variant has the body of the response.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Returned(String),
    Failed(String),
    /// The file has no such function.
    Unknown(String),
}

impl Process {
    pub(super) fn start(program: &Program) -> io::Result<Process> {
        let version = program.version();
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let (writer, output) = pipe::pipe()?;
        let writer = writer.into_blocking_fd()?;
        let mut command = program.command();
        command.stdin(OwnedFd::from(theirs)).stdout(writer.try_clone()?).stderr(writer);
        // Ctrl-C must not reach it, because the nodes still call `$disconnect`.
        let child = command.process_group(0).kill_on_drop(true).spawn().map_err(|error| {
            let name = command.as_std().get_program().display();
            io::Error::other(format!("cannot start `{name}`, which must be in the PATH: {error}"))
        })?;
        let (calls, queue) = mpsc::channel(1);
        tokio::spawn(exchange(UnixStream::from_std(ours)?, queue));
        tokio::spawn(print_output(output, program.name()));
        Ok(Process { child: child.into(), calls, version })
    }

    /// Whether it is alive, and has the program's current code.
    pub(super) fn is_running(&self, program: &Program) -> bool {
        !self.calls.is_closed() && self.version == program.version()
    }

    pub(super) async fn call(&self, function: &str, event: String) -> oneshot::Receiver<Outcome> {
        let (reply, outcome) = oneshot::channel();
        // If the process has ended, `wait_for` reports it.
        let _ = self.calls.send(Call { function: function.to_owned(), event, reply }).await;
        outcome
    }

    pub(super) async fn wait_for(&self, outcome: oneshot::Receiver<Outcome>) -> Outcome {
        if let Ok(outcome) = outcome.await {
            return outcome;
        }
        let status = self.child.lock().await.wait().await;
        let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        let message = format!("the handler stopped ({status}): see the output of `posthorn dev`");
        let error = json!({ "errorType": "Runtime.ExitError", "errorMessage": message });
        Outcome::Failed(error.to_string())
    }
}

/// Ends with the process. The nodes' `concurrency_max` limits the calls that wait.
async fn exchange(mut socket: UnixStream, mut queue: mpsc::Receiver<Call>) -> io::Result<()> {
    let (reader, mut writer) = socket.split();
    let waiting = Mutex::new(HashMap::<u64, oneshot::Sender<Outcome>>::new());
    let send = async {
        let mut id = 0;
        while let Some(Call { function, event, reply }) = queue.recv().await {
            id += 1;
            waiting.lock().retain(|_, reply| !reply.is_closed());
            waiting.lock().insert(id, reply);
            let line = print::json_line(&json!([id, function, event]));
            // Recent releases of Node.js also end a line at these characters.
            let line = line.replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029");
            writer.write_all(line.as_bytes()).await?;
        }
        Ok(())
    };
    let receive = async {
        let mut lines = BufReader::new(reader).lines();
        while let Some(line) = lines.next_line().await? {
            let (id, outcome): (u64, Outcome) = serde_json::from_str(&line)?;
            if let Some(reply) = waiting.lock().remove(&id) {
                // The node may have timed out.
                let _ = reply.send(outcome);
            }
        }
        Ok(())
    };
    tokio::select! {
        result = send => result,
        result = receive => result,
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
