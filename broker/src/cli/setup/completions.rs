//! `posthorn completions`: scripts for the completion of command lines.

use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::cli::{Arguments, Exit, print};

pub(crate) fn completions(shell: Shell) -> Result<(), Exit> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "posthorn", &mut script);
    print::text(&String::from_utf8_lossy(&script))
}
