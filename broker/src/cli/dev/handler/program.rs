//! The command and the environment that run a handler's code.
//!
//! The environment has layers: inherited variables, defaults, the cluster's variables, `--env` and
//! `--function-env`. A later layer overrides an earlier one.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use tokio::process::Command;

use super::arguments::Variable;
use super::code::Code;
use super::{HandlerArguments, HandlerError, Surroundings};

/// The authorities of Debian, Red Hat and macOS. `AWS_CA_BUNDLE` replaces those of boto3.
const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
/// Lambda's maximum. It is also the default, because an integration may wait longer than 29 s.
const TIMEOUT_MAX_S: u64 = 900;
/// A layer that sets one of the first two replaces them all. SDKs disagree on which would win.
const CREDENTIALS: [&str; 6] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_PROFILE",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_SECURITY_TOKEN",
    "AWS_DEFAULT_PROFILE",
];
const REGIONS: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];
const DEFAULTS: [(&str, &str); 8] = [
    ("AWS_LAMBDA_FUNCTION_VERSION", "$LATEST"),
    ("AWS_LAMBDA_FUNCTION_MEMORY_SIZE", "128"),
    ("AWS_LAMBDA_INITIALIZATION_TYPE", "on-demand"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("AWS_SDK_JS_NODE_VERSION_SUPPORT_WARNING_DISABLED", "true"),
    // Python's cache misses a second change within one second.
    ("PYTHONDONTWRITEBYTECODE", "1"),
    ("PYTHONUNBUFFERED", "1"),
    ("TZ", "UTC"),
];

pub(super) struct Program {
    pub code: Code,
    pub timeout: Duration,
    runner: PathBuf,
    environment: Environment,
}

struct Environment(BTreeMap<OsString, OsString>);

impl Program {
    /// Writes the runner and the trusted certificates into the cluster's folder.
    pub(super) fn prepare(
        code: Code,
        arguments: &HandlerArguments,
        surroundings: &Surroundings<'_>,
    ) -> Result<Program, HandlerError> {
        let language = code.language;
        let folder = surroundings.folder.canonicalize()?;
        let runner = folder.join("posthorn-runner").with_extension(language.extensions[0]);
        fs::write(&runner, language.runner)?;

        let mut environment = Environment::with_defaults(&code, surroundings);
        let own = environment.get(language.bundle_variable);
        let others = own.into_iter().chain(SYSTEM_BUNDLES).find_map(|path| fs::read(path).ok());
        let others = others.unwrap_or_default();
        let bundle = folder.join(format!("handler-ca-{}.pem", language.interpreter));
        fs::write(&bundle, [fs::read(folder.join("ca.pem"))?, others].concat())?;
        environment.set(language.bundle_variable, bundle);
        environment.apply(&surroundings.variables);
        environment.apply(&arguments.env);
        environment.apply(&arguments.variables_of(&code.name));

        let default = TIMEOUT_MAX_S.to_string();
        let text = environment.get("AWS_LAMBDA_FUNCTION_TIMEOUT").unwrap_or(&default);
        let seconds = text.parse().ok().filter(|seconds| (1..=TIMEOUT_MAX_S).contains(seconds));
        let seconds = seconds.ok_or_else(|| HandlerError::Timeout(text.to_owned()))?;
        Ok(Program { code, timeout: Duration::from_secs(seconds), runner, environment })
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(self.code.language.interpreter);
        command.arg(&self.runner).arg(&self.code.file).args(&self.code.handler);
        command.env_clear().envs(&self.environment.0);
        command
    }
}

impl Environment {
    fn with_defaults(code: &Code, surroundings: &Surroundings<'_>) -> Environment {
        let mut own = Environment(env::vars_os().collect());
        own.remove(|key| key.starts_with("AWS_CONTAINER_CREDENTIALS_"));
        let region = REGIONS.iter().find_map(|key| own.get(key)).unwrap_or("us-east-1").to_owned();
        own.apply(&[("AWS_REGION".to_owned(), region)]);
        own.0.extend(DEFAULTS.map(|(key, value)| (key.into(), value.into())));
        own.set("AWS_LAMBDA_FUNCTION_NAME", &code.name);
        own.set("LAMBDA_TASK_ROOT", &code.root);
        let packages = own.get("NODE_PATH").unwrap_or_default();
        own.set("NODE_PATH", format!("{packages}:{}", code.root.display()).trim_start_matches(':'));
        // Nodes accept any key. This one also keeps the SDKs from using the default profile unasked.
        if CREDENTIALS[..2].iter().all(|key| own.get(key).is_none()) {
            own.set("AWS_ACCESS_KEY_ID", "posthorn-dev");
            own.set("AWS_SECRET_ACCESS_KEY", "posthorn-dev");
        }
        let direct = own.get("no_proxy").or_else(|| own.get("NO_PROXY")).unwrap_or_default();
        if direct != "*" {
            own.set("no_proxy", format!("localhost,127.0.0.1,{},{direct}", surroundings.ip));
        }
        own
    }

    /// Also removes the earlier variables that an SDK would prefer to those of the layer.
    fn apply(&mut self, layer: &[Variable]) {
        // An empty key only hides the dummy key, so that the user's profile applies.
        for (key, value) in layer.iter().filter(|(_, value)| !value.is_empty()) {
            if CREDENTIALS[..2].contains(&&**key) {
                self.remove(|key| CREDENTIALS.contains(&key));
            } else if key == "AWS_ENDPOINT_URL" {
                self.remove(|key| key.starts_with("AWS_ENDPOINT_URL_"));
                self.remove(|key| key == "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS");
            } else if REGIONS.contains(&&**key) {
                self.0.extend(REGIONS.map(|key| (key.into(), value.into())));
            }
        }
        self.0.extend(layer.iter().map(|(key, value)| (key.into(), value.into())));
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(OsStr::new(key))?.to_str().filter(|value| !value.is_empty())
    }

    fn set(&mut self, key: &str, value: impl Into<OsString>) {
        self.0.insert(key.into(), value.into());
    }

    fn remove(&mut self, matches: impl Fn(&str) -> bool) {
        self.0.retain(|key, _| !key.to_str().is_some_and(&matches));
    }
}
