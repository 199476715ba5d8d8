//! `posthorn deploy`, `rollback` and `apis`: change the APIs of a running cluster.
//!
//! These commands call only the gRPC service `DeploymentService`, so the permission `API/*/deploy`
//! is enough.

mod arguments;
mod change;
mod deploy;
mod export;
mod restore;
mod service;
mod stages;

use self::arguments::ApisCommand;
pub(super) use self::arguments::DeploymentCommand;
use crate::cli::{Exit, print};

pub(super) async fn run(command: DeploymentCommand) -> Result<(), Exit> {
    match command {
        DeploymentCommand::Deploy(arguments) => Box::pin(deploy::deploy(&arguments)).await,
        DeploymentCommand::Rollback(arguments) => Box::pin(deploy::rollback(&arguments)).await,
        DeploymentCommand::Apis(command) => Box::pin(apis(command)).await,
    }
}

async fn apis(command: ApisCommand) -> Result<(), Exit> {
    match command {
        ApisCommand::List(arguments) => stages::list(&arguments).await,
        ApisCommand::Get(arguments) => stages::get(&arguments).await,
        ApisCommand::Remove(arguments) => stages::remove(&arguments).await,
        ApisCommand::Export(arguments) => export::export(&arguments).await,
        ApisCommand::Restore(arguments) => restore::restore(&arguments).await,
    }
}

/// Prints an error, and returns `exit`. `next` suggests what to do. The error may quote an API's
/// definition, so control characters are replaced.
fn fail(exit: Exit, what: &str, next: Option<&str>) -> Exit {
    print::fail(exit, &print::plain(what), next)
}

/// Prints the errors of a file, and returns the exit code for them.
fn invalid_file(errors: &posthorn_config::ConfigErrors) -> Exit {
    for error in &errors.0 {
        fail(Exit::Usage, &error.to_string(), None);
    }
    Exit::Usage
}

/// Prints a warning. It may quote an API's definition, so control characters are replaced.
fn warn(what: &str) {
    print::warning(&print::plain(what));
}

/// Prints a line about a change. Errors are ignored, because a closed pipe must not end the command
/// before it has made all its changes.
fn report(line: &str) {
    let _ = print::line(&print::plain(line));
}

/// Like [`report`], for JSON.
fn report_json(value: &serde_json::Value) {
    let _ = print::json(value);
}
