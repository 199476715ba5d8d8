//! Limits what a definition may read and call. Validation gets every path from here, and checks
//! every address and function here, after stage variables are filled in.

use std::path::{Path, PathBuf};

use hyper::Uri;
use posthorn_auth::policy_pattern::Pattern;

use crate::error::Fault;
use crate::grants::Grant;

#[derive(Debug, Clone, Copy)]
pub(super) enum Fence<'a> {
    /// The operator's file in this folder, which has the rights of the node.
    File(&'a Path),
    /// A deployment. `functions` begins the ARN of a function in the nodes' region and account.
    Deployed { grant: &'a Grant, functions: &'a str },
}

impl<'a> Fence<'a> {
    /// The folder for a setting that a deployment cannot have. `remedy` says what to do instead.
    pub(super) fn only_in_files(self, key: &str, remedy: &str) -> Result<&'a Path, Fault> {
        match self {
            Fence::File(folder) => Ok(folder),
            Fence::Deployed { .. } => Err(Fault::new(key, format!("a deployment {remedy}"))),
        }
    }

    /// The path of a secret or a key.
    pub(super) fn secret(self, key: &str, file: &Path) -> Result<PathBuf, Fault> {
        let grant = match self {
            Fence::File(folder) => return Ok(folder.join(file)),
            Fence::Deployed { grant, .. } => grant,
        };
        let Some(folder) = &grant.secrets_folder else {
            return Err(Fault::new(key, "the grant of this API has no secrets_folder"));
        };
        let name = file.to_string_lossy();
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\\']) {
            let rule = "must be a file name in the secrets_folder of the grant, without a slash or leading dot";
            return Err(Fault::new(key, rule));
        }
        Ok(folder.join(file))
    }

    pub(super) fn check_backend(self, key: &str, uri: &Uri) -> Result<(), Fault> {
        let Fence::Deployed { grant, .. } = self else { return Ok(()) };
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let origin = format!("{}://{authority}", uri.scheme_str().unwrap_or_default());
        require(grant.allows_backend(&origin), key, "backends", &origin)
    }

    pub(super) fn check_function(self, key: &str, name: &str) -> Result<(), Fault> {
        let Fence::Deployed { grant, functions } = self else { return Ok(()) };
        let Some(arn) = arn_of(name, functions) else {
            return Err(Fault::new(key, "must be the name or the whole ARN of a Lambda function"));
        };
        let unqualified = arn.split(':').take(7).collect::<Vec<_>>().join(":");
        let allows = |text: &String| {
            let start = if text == "*" || text.starts_with("arn:") { "" } else { functions };
            let pattern = Pattern::new(&format!("{start}{text}"));
            pattern.matches(&arn) || pattern.matches(&unqualified)
        };
        require(grant.functions.iter().any(allows), key, "functions", &arn)
    }

    pub(super) fn check_service(self, key: &str, name: &str) -> Result<(), Fault> {
        let Fence::Deployed { grant, .. } = self else { return Ok(()) };
        require(grant.aws_services.iter().any(|own| own == name), key, "aws_services", name)
    }

    /// A deployment cannot take more of a node than the default.
    pub(super) fn check_limit(self, key: &str, value: usize, default: usize) -> Result<(), Fault> {
        if value > default {
            self.only_in_files(key, &format!("cannot exceed the default of {default}"))?;
        }
        Ok(())
    }
}

fn require(is_granted: bool, key: &str, list: &str, wanted: &str) -> Result<(), Fault> {
    let rule = || format!("the {list} of the grant in deployed_apis do not include `{wanted}`");
    if is_granted { Ok(()) } else { Err(Fault::new(key, rule())) }
}

/// `None` for a partial ARN that could be read in two ways.
fn arn_of(name: &str, functions: &str) -> Option<String> {
    let is_account = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    match name.split(':').collect::<Vec<_>>()[..] {
        [first, _] if is_account(first) || first.ends_with("function") => None,
        [_] | [_, _] => Some(format!("{functions}{name}")),
        [account, "function", _] | [account, "function", _, _] if is_account(account) => {
            Some(format!("{}:{name}", functions.rsplitn(4, ':').last()?))
        }
        ["arn", _, "lambda", _, account, "function", _, ref qualifier @ ..]
            if is_account(account) && qualifier.len() <= 1 =>
        {
            Some(name.to_owned())
        }
        _ => None,
    }
}
