//! `posthorn secret` prints a new secret for signed events.

use std::io;

use posthorn_auth::webhook;

use crate::cli::{Exit, print};

pub(crate) fn secret() -> Result<(), Exit> {
    let secret = generate()
        .map_err(|error| print::fail(Exit::Failed, &format!("no random numbers: {error}"), None))?;
    print::line(&secret)
}

/// Generates a random signing secret.
pub(crate) fn generate() -> io::Result<String> {
    let mut bits = [0; 32];
    getrandom::fill(&mut bits)?;
    Ok(webhook::format_secret(bits))
}
