//! The binaries of earlier releases, built from the history of this repository.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use crate::build::cargo;
use crate::process::{Launch, binary};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release {
    pub version: &'static str,
    commit: &'static str,
}

pub const V0_1: Release = Release { version: "0.1.0", commit: "bb0eb1d" };
pub const V0_2: Release = Release { version: "0.2.0", commit: "3a391f6" };
pub const V0_3: Release = Release { version: "0.3.0", commit: "37de7f9" };
pub const ALL: [Release; 3] = [V0_1, V0_2, V0_3];

impl Release {
    /// Starts nodes with the binary of this release. The first call builds it in `target/releases`.
    pub fn launch(self) -> Launch {
        let own = binary();
        let target = own.ancestors().nth(2).expect("the binary is in `target/PROFILE`");
        let folder = target.join("releases").join(self.commit);
        fs::create_dir_all(folder.join("source")).expect("the folder can be created");
        let lock = File::create(folder.join("lock")).expect("the file can be created");
        lock.lock().expect("the file can be locked");
        let built = folder.join("debug/posthorn");
        if !built.exists() {
            self.unpack(&folder);
            build(&folder, target);
        }
        Launch { release: Some(built), ..Launch::default() }
    }

    fn unpack(self, folder: &Path) {
        let archive = folder.join("source.tar");
        let mut git = Command::new("git");
        git.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        git.args(["archive", self.commit, "--output"]).arg(&archive);
        run(&mut git, "this test needs the whole history: `git fetch --unshallow`");
        let mut tar = Command::new("tar");
        run(tar.current_dir(folder.join("source")).arg("-xf").arg(archive), "cannot unpack");
    }
}

/// Shares the compiled dependencies in `target`.
fn build(folder: &Path, target: &Path) {
    // Cargo keeps the workspace's own crates apart for each wrapper. Without one, they would replace today's.
    let wrapper = folder.join("wrapper");
    fs::write(&wrapper, "#!/bin/sh\nexec \"$@\"\n").expect("the file can be written");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("the file is ours");
    let mut command = cargo();
    command.current_dir(folder.join("source"));
    command.env("RUSTC_WORKSPACE_WRAPPER", wrapper).env("CARGO_BUILD_BUILD_DIR", target);
    command.args(["build", "--locked", "-p", "posthorn", "--target-dir"]).arg(folder);
    // Dependencies are shared only if they have today's settings.
    let manifest = include_str!("../../Cargo.toml");
    let profile = &manifest[manifest.find("[profile.dev]").expect("the manifest has a profile")..];
    fs::write(folder.join("profile.toml"), profile).expect("the file can be written");
    command.arg("--config").arg(folder.join("profile.toml"));
    let plain = ["package.'*'.opt-level=0", "package.posthorn-core.opt-level=0"];
    for setting in plain.into_iter().chain(["debug=false", "incremental=false"]) {
        command.arg("--config").arg(format!("profile.dev.{setting}"));
    }
    run(&mut command, "cannot build the release");
}

pub(crate) fn run(command: &mut Command, advice: &str) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{advice}\n{}", String::from_utf8_lossy(&output.stderr));
}
