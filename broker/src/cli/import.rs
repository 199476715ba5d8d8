//! `posthorn import`: converts an API of API Gateway to an API definition file.

use std::path::Path;

use serde_json::Value;

use crate::cli::{Exit, ImportArguments, print};
use crate::config::check_definitions;
use crate::import::{Converted, ImportError, Note, Parameters, convert, parameters_of_stack};
use crate::text_file;

/// CloudFormation accepts templates of up to 1 MB. Terraform states can be larger.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

pub(super) fn import(arguments: ImportArguments) -> Exit {
    let ImportArguments { file, parameters, resources, json } = arguments;
    let fail = |file: &Path, error: String| {
        print::failure(&format!("{}: {error}", file.display()), None);
        Exit::Usage
    };
    let mut given = Parameters::new();
    if let Some(resources) = resources {
        match read(&resources).and_then(|text| parameters_of_stack(&text)) {
            Ok(found) => given = found,
            Err(error) => return fail(&resources, error),
        }
    }
    given.extend(parameters);
    let text = match read(&file) {
        Ok(text) => text,
        Err(error) => return fail(&file, error),
    };
    match convert(&text, &given) {
        Ok(converted) => print_converted(&converted, json),
        Err(error) => {
            let exit = fail(&file, error.to_string());
            match &error {
                ImportError::NoApi(notes) => print_notes(notes),
                ImportError::Unresolved(errors) => {
                    errors.iter().for_each(|error| print::failure(&error.to_string(), None));
                }
                ImportError::Syntax(_) | ImportError::Format => (),
            }
            exit
        }
    }
}

/// Prints the definition, after the same validation as `posthorn check`.
fn print_converted(converted: &Converted, is_json: bool) -> Exit {
    let Converted { definition, notes } = converted;
    print_notes(notes);
    let text = match yaml(definition) {
        Ok(text) => text,
        Err(error) => {
            print::failure(&format!("cannot write YAML: {error}"), None);
            return Exit::Failed;
        }
    };
    let printed = if is_json { print::json(definition) } else { print::text(&text) };
    if let Err(exit) = printed {
        return exit;
    }
    match check_definitions(Path::new("standard output"), &text) {
        Ok(_) => Exit::Success,
        Err(errors) => {
            print::config_errors(&errors);
            let next = "it was printed anyway: correct it before you use it";
            print::failure("the converted definition is invalid", Some(next));
            Exit::Failed
        }
    }
}

fn print_notes(notes: &[Note]) {
    notes.iter().for_each(|note| print::warning(&note.to_string()));
}

fn yaml(definition: &Value) -> Result<String, serde_saphyr::SerializeError> {
    // Do not fold the long lines of templates.
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    serde_saphyr::to_string_with_options(definition, options)
}

fn read(file: &Path) -> Result<String, String> {
    text_file::read(file, FILE_BYTES_MAX).map_err(|error| error.to_string())
}

/// Parses `NAME=VALUE`.
pub(super) fn parameter(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
