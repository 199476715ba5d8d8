//! The broker with the profile `dist`, which the packages and the image ship.

use std::io;
use std::path::PathBuf;

use posthorn_chaos::build;

const BUILD: &str = "build --locked --profile dist -p posthorn";

/// Builds the binary if cargo started this program. Otherwise it must exist.
pub fn binary() -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let target = own.ancestors().nth(2).ok_or(io::ErrorKind::NotFound)?;
    if std::env::var_os("CARGO").is_some() {
        let status =
            build::cargo().args(BUILD.split(' ')).arg("--target-dir").arg(target).status()?;
        if !status.success() {
            return Err(io::Error::other("cannot build the broker: see the output of cargo above"));
        }
    }
    let binary = target.join("dist/posthorn");
    let path = binary.display();
    if !binary.exists() {
        let advice = format!("run `cargo {BUILD}`, or name a binary with --posthorn");
        return Err(io::Error::other(format!("{path} is missing: {advice}")));
    }
    eprintln!("measuring {path}");
    Ok(binary)
}
