//! The part of `posthorn init` that lets a team deploy APIs. It writes a *grant*, which says what
//! these APIs may call and read, and a principal for the team.
//!
//! Without `--grant`, the parts that concern deployments are empty.

use std::path::Path;

use posthorn_types::hash::Sha256;
use posthorn_types::ids::ClusterName;
use serde_json::json;

use super::{InitError, display_path, random, read_or_create};

/// The file with the team's token.
pub(super) const TOKEN: &str = "secrets/deployer.token";
/// The folder with the secrets of deployed APIs. They can read every file in it, so it has none of
/// the node's own secrets.
pub(super) const SECRETS: &str = "secrets/deployed";

#[derive(Default, clap::Args)]
pub(super) struct GrantArguments {
    /// Allow `posthorn deploy` for the API with this ID or a prefix such as 'preview-*', and write
    /// a token for it. The operator's token can then deploy and roll back, too.
    #[arg(long = "grant", value_name = "API", value_parser = parse_apis)]
    pub(super) apis: Option<String>,
    /// An address that deployed APIs may call, such as 'http://*.chat.svc:8080'. Can be repeated.
    #[arg(long = "grant-backend", value_name = "URL", value_parser = parse_backend, requires = "apis")]
    backends: Vec<String>,
    /// A Lambda function that deployed APIs may call, such as 'chat-*'. Can be repeated.
    #[arg(long = "grant-function", value_name = "NAME", requires = "apis")]
    functions: Vec<String>,
}

impl GrantArguments {
    /// Whether the grant covers the API that has the cluster's name. Then no file may define that
    /// API, because nodes would serve the file instead of the deployments.
    pub(super) fn covers(&self, name: &ClusterName) -> bool {
        let Some(apis) = self.apis.as_deref().map(str::to_lowercase) else { return false };
        let name = name.to_string();
        match apis.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == apis,
        }
    }

    /// Returns the entries of the backend's `permissions`.
    pub(super) fn backend_permissions(&self, name: &ClusterName) -> String {
        let mut patterns = Vec::new();
        if !self.covers(name) {
            patterns.push(name.to_string());
        }
        patterns.extend(self.apis.clone());
        let permissions: Vec<_> = patterns.iter().map(|apis| format!("\"{apis}/*/*\"")).collect();
        permissions.join(", ")
    }

    /// Returns the entries of the operator's `permissions`. They include `deploy` for all APIs,
    /// because the operator must be able to roll back, and to back up teams that are added later.
    pub(super) fn operator_permissions(&self) -> String {
        let deploy = if self.apis.is_some() { ", \"*/*/deploy\"" } else { "" };
        format!("\"*/*/admin\", \"*/*/*\"{deploy}")
    }

    /// Returns the line for the team's token in the list of secret files.
    pub(super) fn token_line(&self, folder: &Path) -> String {
        if self.apis.is_none() {
            return String::new();
        }
        format!("{}  the token of the team or pipeline that deploys\n", display_path(folder, TOKEN))
    }

    /// Creates the team's token in `folder`, and returns its entry of `principals`.
    pub(super) fn principal(&self, folder: &Path) -> Result<String, InitError> {
        let Some(apis) = &self.apis else { return Ok(String::new()) };
        let token = read_or_create(&folder.join(TOKEN), 0o600, random)?;
        let hash = Sha256::digest(token.trim().as_bytes());
        Ok(format!(
            "  deployer:
    permissions: [\"{apis}/*/deploy\", \"{apis}/*/operate\"]
    token_sha256: [\"{hash}\"]
"
        ))
    }

    /// Returns the section `deployed_apis`, as YAML.
    pub(super) fn section(&self, secrets_folder: &str) -> String {
        let Some(apis) = &self.apis else { return String::new() };
        let backends = json!(self.backends);
        let functions = json!(self.functions);
        format!(
            "# Deployed APIs may call and read only this. Nodes reload it.
deployed_apis:
  \"{apis}\":
    backends: {backends}
    functions: {functions}
    secrets_folder: {secrets_folder}
"
        )
    }

    /// Returns the instructions for a first deployment.
    pub(super) fn advice(&self, folder: &Path) -> String {
        if self.apis.is_none() {
            return String::new();
        }
        let token = display_path(folder, TOKEN);
        format!(
            "Then deploy an API:\n  posthorn deploy FILE --api HOST:8081 --token-file {token}\n"
        )
    }
}

fn parse_apis(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if !text.strip_suffix('*').unwrap_or(text).chars().all(is_allowed) {
        return Err("expected the ID of an API, or a prefix and *");
    }
    Ok(text.to_owned())
}

fn parse_backend(text: &str) -> Result<String, &'static str> {
    let address = text.strip_prefix("http://").or(text.strip_prefix("https://"));
    if address.is_none_or(|address| address.is_empty() || address.contains(['/', ' '])) {
        return Err("expected a URL without a path, such as http://backend:9000");
    }
    Ok(text.to_owned())
}
