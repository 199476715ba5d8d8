//! `posthorn config`: the effective configuration of a node, and the schema of configurations.

use std::path::PathBuf;

use posthorn_config::Config;
use posthorn_config::output::{effective, schema};

use crate::cli::{Exit, print};

#[derive(clap::Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print a node's effective configuration, including environment variables and defaults, with a
    /// comment for each key.
    ///
    /// The output is YAML that `check` accepts if it is in the same folder, because paths are
    /// relative to the file. Secrets are masked. The contents of `api_files` are not included.
    Print(PrintArguments),
    /// Print the JSON Schema of configuration files, for completion and validation in editors.
    Schema(SchemaArguments),
}

#[derive(clap::Args)]
pub(crate) struct PrintArguments {
    /// The node's configuration file, in YAML.
    #[arg(value_name = "FILE")]
    config: PathBuf,
    /// Print JSON, without comments.
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct SchemaArguments {
    /// Print the schema of the files in `api_files`, which contain only APIs and domain names.
    #[arg(long)]
    api_file: bool,
}

pub(crate) fn run(command: &ConfigCommand) -> Result<(), Exit> {
    match command {
        ConfigCommand::Print(PrintArguments { config, json }) => {
            let effective =
                Config::effective(config).map_err(|errors| print::config_errors(&errors))?;
            if *json { print::json(&effective) } else { print::text(&effective::yaml(&effective)) }
        }
        ConfigCommand::Schema(SchemaArguments { api_file: true }) => {
            print::json(&schema::of_api_file())
        }
        ConfigCommand::Schema(SchemaArguments { api_file: false }) => {
            print::json(&schema::of_node())
        }
    }
}
