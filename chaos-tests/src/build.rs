//! Builds the broker from the current sources, since `cargo run` builds only the program that it runs.

use std::process::Command;

/// Builds the broker next to this program if cargo started it. Otherwise the existing binary is used.
///
/// # Panics
///
/// If the broker cannot be built.
pub fn broker() {
    if std::env::var_os("CARGO").is_none() {
        return;
    }
    let own = std::env::current_exe().expect("the path of the executable is known");
    let mut folders = own.ancestors().skip(1).take(2);
    let (Some(profile), Some(target)) = (folders.next(), folders.next()) else {
        panic!("the executable is in `target/PROFILE`")
    };
    let profile = profile.file_name().expect("a profile has a name");
    let mut command = cargo();
    command.args(["build", "--locked", "-p", "posthorn", "--target-dir"]).arg(target);
    command.arg("--profile").arg(if profile == "debug" { "dev".as_ref() } else { profile });
    let status = command.status().expect("cargo can be run");
    assert!(status.success(), "cannot build the broker: see the output of cargo above");
}

/// A command for the cargo that has started this program.
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    // Cargo sets these variables for the program that it runs. Remove them: otherwise build scripts
    // that depend on them run again, and everything after them is rebuilt. The same holds for that of `.ci/run-test`.
    command.env_remove("RUSTC_BOOTSTRAP");
    for (name, _) in std::env::vars_os() {
        let is_of_package =
            |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        if name == "OUT_DIR" || name.to_str().is_some_and(is_of_package) {
            command.env_remove(name);
        }
    }
    command
}
