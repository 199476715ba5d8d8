//! `posthorn import`: converts an API of API Gateway to an API definition file.

use std::io::{self, Write as _};
use std::path::Path;

use posthorn_base::text_file;
use posthorn_config::check_definitions;
use posthorn_import::{
    Conversion, DevCommand, ImportError, InputFile, Note, Parameter, Parameters, convert,
    is_convertible, parameters_of_stack,
};
use serde_json::Value;

use crate::cli::{Exit, ImportArguments, print};

/// The size limit of an input. CloudFormation accepts templates of up to 1 MB, but Terraform states
/// can be larger.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The name and the value of one `--parameter`.
type GivenParameter<'a> = (&'a str, Parameter);

/// Converts the files and prints the definition, or else reports why they cannot be converted.
pub(in crate::cli) fn import(arguments: &ImportArguments) -> Result<(), Exit> {
    let given: Vec<_> =
        arguments.parameters.iter().map(|(name, value)| (&**name, Parameter::new(value))).collect();
    let files =
        read_all(arguments, &given).map_err(|error| print::fail(Exit::Usage, &error, None))?;

    let error = match convert(&files) {
        Ok(converted) => return print_converted(&converted, &given, arguments.json),
        Err(error) => error,
    };
    if !matches!(error, ImportError::Unreadable { .. }) {
        warn_of_unused(given.iter().filter(|(name, _)| !DevCommand::may_use(name)));
    }

    let names: Vec<_> = files.iter().map(|file| &*file.name).collect();
    let file_names = match error {
        ImportError::Unreadable { index, .. } => names[index].to_owned(),
        ImportError::NoApi(_) | ImportError::Unresolved(_) => names.join(", "),
    };
    print::failure(&format!("{file_names}: {error}"), None);
    match &error {
        ImportError::NoApi(notes) => print_notes(notes),
        ImportError::Unresolved(errors) => {
            for error in errors {
                print::failure(&error.to_string(), None);
            }
        }
        ImportError::Unreadable { .. } => (),
    }
    Err(Exit::Usage)
}

/// Whether a file has a format that the command converts.
pub(crate) fn can_read(file: &Path) -> bool {
    read(file).is_ok_and(|text| is_convertible(&text))
}

/// Reads the files, each with the parameters that apply to it. Those from the command line override
/// those of the deployed stack.
fn read_all(
    arguments: &ImportArguments,
    given: &[GivenParameter<'_>],
) -> Result<Vec<InputFile>, String> {
    let ImportArguments { files, resources, .. } = arguments;
    if !resources.is_empty() && resources.len() != files.len() {
        return Err("give --resources once for each file, in the same order".to_owned());
    }

    let mut inputs = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let name = file.display().to_string();
        // `--resources` names a file that describes this template's deployed CloudFormation stack.
        let mut file_parameters = match resources.get(index) {
            Some(resources_file) => read(resources_file)
                .and_then(|text| parameters_of_stack(&text))
                .map_err(|error| format!("{}: {error}", resources_file.display()))?,
            None => parameters_of_serverless(file),
        };
        for (key, parameter) in given {
            file_parameters.insert(key, parameter.clone());
        }
        // `FILE:NAME=VALUE` applies only to that file, and overrides `NAME=VALUE`.
        for (key, parameter) in given {
            if let Some(key) = key.strip_prefix(&name).and_then(|rest| rest.strip_prefix(':')) {
                file_parameters.insert(key, parameter.clone());
            }
        }
        let text = read(file).map_err(|error| format!("{name}: {error}"))?;
        inputs.push(InputFile { name, text, parameters: file_parameters });
    }
    Ok(inputs)
}

/// Returns the region as a parameter. A template of the Serverless Framework lacks it, but the
/// framework saves it in a file beside the template.
fn parameters_of_serverless(template: &Path) -> Parameters {
    let mut parameters = Parameters::default();
    if let Ok(text) = read(&template.with_file_name("serverless-state.json"))
        && let Ok(state) = serde_json::from_str::<Value>(&text)
        && let Some(region) = state["service"]["provider"]["region"].as_str()
    {
        parameters.insert("AWS::Region", Parameter::new(region));
    }
    parameters
}

/// Warns of parameters that nothing has used. If a name is misspelt, a default stays in effect.
fn warn_of_unused<'a>(given: impl IntoIterator<Item = &'a GivenParameter<'a>>) {
    for (name, _) in given.into_iter().filter(|(_, parameter)| !parameter.is_used()) {
        print::warning(&format!(
            "--parameter: `{name}` has no effect: the API and its functions do not use this name, \
             or another --parameter overrides it"
        ));
    }
}

/// Prints the definition, and then validates it as `posthorn check` does.
fn print_converted(
    converted: &Conversion,
    given: &[GivenParameter<'_>],
    is_json: bool,
) -> Result<(), Exit> {
    let Conversion { definition, notes, application } = converted;
    print_notes(notes);
    let text = yaml(definition)
        .map_err(|error| print::fail(Exit::Failed, &format!("cannot write YAML: {error}"), None))?;
    if is_json {
        print::json(definition)?;
    } else {
        print::text(&text)?;
    }

    match check_definitions(Path::new("standard output"), &text) {
        Ok(warnings) => {
            for warning in warnings {
                print::warning(&format!("{}: {}", warning.key, warning.rule));
            }
            print_dev_command(&DevCommand::new(application, definition, &Path::exists), given);
            print::hint(
                "Deploy the output with `posthorn deploy FILE`, or list it in `api_files`.",
            );
            Ok(())
        }
        Err(errors) => {
            warn_of_unused(given.iter().filter(|(name, _)| !DevCommand::may_use(name)));
            print::config_errors(&errors);
            let suggestion = "it was printed anyway: correct it before you use it";
            Err(print::fail(Exit::Failed, "the converted definition is invalid", Some(suggestion)))
        }
    }
}

/// Prints the `posthorn dev` command that runs the API and its Lambda functions locally. It uses
/// standard error even with `--json`, because standard output must remain a valid API file.
fn print_dev_command(command: &DevCommand<'_>, given: &[GivenParameter<'_>]) {
    for warning in command.warnings() {
        print::warning(&print::plain(&warning));
    }

    // Find the file to which the output is redirected, so that the command can name it. On macOS,
    // the path only resolves to one below `/dev/fd`, which is of no use.
    let output = Path::new("/dev/stdout").canonicalize().ok();
    let output = output.filter(|file| file.is_file() && !file.starts_with("/dev/fd"));
    let text = command.text(output.as_deref().unwrap_or(Path::new("api.yaml")));
    // The command is the last user of parameters.
    warn_of_unused(given);
    let Some(text) = text else { return };
    let save = if output.is_some() { "" } else { "Save the output as api.yaml. " };
    let lines: Vec<_> = text.lines().map(print::plain).collect();
    let _ = writeln!(
        io::stderr(),
        "{save}This command runs the application locally. If it uses other AWS services, add \
         --aws-endpoint with the URL of an emulator.\n\n{}\n",
        lines.join("\n")
    );
}

fn print_notes(notes: &[Note]) {
    for note in notes {
        print::warning(&note.to_string());
    }
}

/// Formats a definition as YAML.
pub(crate) fn yaml(definition: &Value) -> Result<String, serde_saphyr::SerializeError> {
    // Do not fold the long lines of templates.
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    serde_saphyr::to_string_with_options(definition, options)
}

fn read(file: &Path) -> Result<String, String> {
    text_file::read(file, FILE_BYTES_MAX).map_err(|error| error.to_string())
}

/// Parses `NAME=VALUE`.
pub(crate) fn parse_parameter(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
