//! Measures one run of `posthorn`. The kernel reports the peak memory only for all children of a
//! process together, so each run has a parent of its own: this program's scenario `timed`.

use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use posthorn_chaos::process::binary;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub struct Timed {
    pub code: Option<i32>,
    pub stderr: String,
    pub cpu_time: Duration,
    pub peak_kib: u64,
}

/// Runs `posthorn` with these arguments. `configure` sets its folder and its environment.
pub async fn measure(
    arguments: &str,
    configure: impl FnOnce(&mut tokio::process::Command),
) -> io::Result<Timed> {
    let mut parent = tokio::process::Command::new(std::env::current_exe()?);
    parent.args(["timed", "--"]).arg(std::path::absolute(binary())?).args(arguments.split(' '));
    configure(&mut parent);
    let output = parent.stderr(Stdio::inherit()).output().await?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Runs a command as the only child of this process, and prints the result for [`measure`].
pub fn run(command: &[String]) -> io::Result<()> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let output = Command::new(program).args(arguments).stdout(Stdio::null()).output()?;
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let microseconds = (usage.user_time() + usage.system_time()).num_microseconds();
    let timed = Timed {
        code: output.status.code(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        cpu_time: Duration::from_micros(microseconds.unsigned_abs()),
        peak_kib: usage.max_rss().unsigned_abs(),
    };
    Ok(serde_json::to_writer(io::stdout(), &timed)?)
}
