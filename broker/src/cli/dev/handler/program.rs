//! The handler's code, and the command and environment that run it.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use tokio::process::Command;

/// Limits the search for changed code, which precedes each call.
const ENTRIES_MAX: usize = 2000;
const SKIPPED_FOLDERS: [&str; 3] = ["node_modules", "site-packages", "target"];
/// The authorities of Debian, Red Hat and macOS. `AWS_CA_BUNDLE` replaces those of boto3.
const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

static LANGUAGES: [Language; 2] = [
    Language {
        extensions: &["mjs", "cjs", "js"],
        interpreter: "node",
        runner: include_str!("runner.mjs"),
        bundle_variable: "NODE_EXTRA_CA_CERTS",
    },
    Language {
        extensions: &["py"],
        interpreter: "python3",
        runner: include_str!("runner.py"),
        bundle_variable: "AWS_CA_BUNDLE",
    },
];

pub(in crate::cli::dev) struct Program {
    file: PathBuf,
    language: &'static Language,
    runner: PathBuf,
    /// The certificate authorities that it trusts.
    bundle: PathBuf,
    nodes_ip: IpAddr,
}

struct Language {
    /// The first is the runner's.
    extensions: &'static [&'static str],
    interpreter: &'static str,
    runner: &'static str,
    bundle_variable: &'static str,
}

impl Program {
    /// Writes the runner into the cluster's `folder`, which must already have `ca.pem`.
    pub(in crate::cli::dev) fn prepare(
        file: &Path,
        folder: &Path,
        nodes_ip: IpAddr,
    ) -> io::Result<Program> {
        let file = file.canonicalize()?;
        let language = LANGUAGES.iter().find(|language| language.owns(&file) && file.is_file());
        let rule = "--handler must be a .js, .cjs, .mjs or .py file";
        let language = language.ok_or_else(|| io::Error::other(rule))?;
        let folder = folder.canonicalize()?;
        let runner = folder.join("posthorn-runner").with_extension(language.extensions[0]);
        fs::write(&runner, language.runner)?;
        let own = variable(language.bundle_variable);
        let mut others = own.as_deref().into_iter().chain(SYSTEM_BUNDLES);
        let others = others.find_map(|path| fs::read(path).ok()).unwrap_or_default();
        let bundle = folder.join("handler-ca.pem");
        fs::write(&bundle, [fs::read(folder.join("ca.pem"))?, others].concat())?;
        Ok(Program { file, language, runner, bundle, nodes_ip })
    }

    pub(super) fn name(&self) -> String {
        self.file.file_name().unwrap_or_default().display().to_string()
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(self.language.interpreter);
        command.arg(&self.runner).arg(&self.file);
        command.env(self.language.bundle_variable, &self.bundle);
        // Python's cache misses a second change within one second.
        command.env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONUNBUFFERED", "1");
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = region.as_deref().unwrap_or("us-east-1");
        command.env("AWS_REGION", region).env("AWS_DEFAULT_REGION", region);
        // Nodes accept any key. This one also keeps the SDKs from using the default profile unasked.
        if variable("AWS_ACCESS_KEY_ID").is_none() && variable("AWS_PROFILE").is_none() {
            command.env("AWS_ACCESS_KEY_ID", "posthorn-dev");
            command.env("AWS_SECRET_ACCESS_KEY", "posthorn-dev");
        }
        command.env("AWS_SDK_JS_NODE_VERSION_SUPPORT_WARNING_DISABLED", "true");
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command.env_remove("AWS_CONTAINER_CREDENTIALS_FULL_URI");
        command.env_remove("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let direct = variable("no_proxy").or_else(|| variable("NO_PROXY")).unwrap_or_default();
        if direct != "*" {
            command.env("no_proxy", format!("localhost,127.0.0.1,{},{direct}", self.nodes_ip));
        }
        command
    }

    /// Changes with the file, and with the code in and below its folder.
    pub(super) fn version(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        fs::read(&self.file).ok().hash(&mut hasher);
        let mut folders = VecDeque::from_iter(self.file.parent().map(Path::to_owned));
        let mut budget = ENTRIES_MAX;
        while let Some(folder) = folders.pop_front() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten().take(budget) {
                budget -= 1;
                let name = entry.file_name().display().to_string();
                if name.starts_with('.') || SKIPPED_FOLDERS.contains(&&*name) {
                    continue;
                }
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    folders.push_back(entry.path());
                } else if self.language.owns(&entry.path()) {
                    entry.metadata().and_then(|file| file.modified()).ok().hash(&mut hasher);
                }
            }
        }
        hasher.finish()
    }
}

impl Language {
    fn owns(&self, file: &Path) -> bool {
        file.extension().is_some_and(|own| self.extensions.iter().any(|known| own == *known))
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
