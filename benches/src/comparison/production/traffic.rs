//! Runs the Go program `benches/traffic`, which plays the clients and the backend of one cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::comparison::credentials::Credentials;

/// Dropping it ends the process.
pub struct Traffic {
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

/// Builds the program next to this one, and returns its path.
pub async fn build() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?.with_file_name("posthorn-traffic");
    let mut go = Command::new("go");
    go.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("traffic")).kill_on_drop(true);
    match go.args(["build", "-buildvcs=false", "-o"]).arg(&program).status().await {
        Ok(status) if status.success() => Ok(program),
        Ok(status) => Err(io::Error::other(format!("could not build benches/traffic: {status}"))),
        Err(error) => Err(io::Error::other(format!("the production rows need Go: {error}"))),
    }
}

impl Traffic {
    pub fn start(program: &Path, credentials: &Credentials) -> io::Result<Traffic> {
        let mut command = Command::new(program);
        command.arg("-authority").arg(&credentials.authority_file);
        command.arg("-certificate").arg(&credentials.certificate_file);
        command.arg("-key").arg(&credentials.key_file);
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let input = process.stdin.take().expect("stdin is piped");
        let output = BufReader::new(process.stdout.take().expect("stdout is piped")).lines();
        Ok(Traffic { _process: process, input, output })
    }

    /// Sends a target or a job. Returns the number of clients or of operations.
    pub async fn ask(&mut self, request: &Value) -> io::Result<u64> {
        self.input.write_all(format!("{request}\n").as_bytes()).await?;
        self.read().await
    }

    pub async fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let line = self.output.next_line().await?;
        let line =
            line.ok_or_else(|| io::Error::other("the traffic failed: see its error above"))?;
        Ok(serde_json::from_str(&line)?)
    }
}
