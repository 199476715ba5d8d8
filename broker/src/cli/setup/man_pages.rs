//! `posthorn man-pages`: one manual page per command, from the definition of the command line.

use std::fs;
use std::path::Path;

use clap::CommandFactory as _;

use crate::cli::{Arguments, Exit, print};

pub(crate) fn man_pages(folder: &Path) -> Result<(), Exit> {
    fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(Arguments::command(), folder))
        .map_err(|error| print::fail(Exit::Failed, &format!("{}: {error}", folder.display()), None))
}
