//! Converts APIs of AWS API Gateway to Posthorn's API definitions. The input is CloudFormation
//! templates, or the output of `terraform show -json` or `pulumi stack export`.
//!
//! All three formats describe the same resources with the same names. The modules `cloudformation`,
//! `terraform` and `pulumi` convert them to a common form, `Resource`. Then `definition` creates
//! API definitions from those resources. The Lambda functions are read too, so that `posthorn dev`
//! can run the application locally. This crate does no I/O.

mod api_ids;
mod cloudformation;
mod code_location;
mod cookies;
mod definition;
mod dev_command;
mod functions;
mod gaps;
mod integration;
mod lambda;
mod nesting;
mod omissions;
mod parameters;
mod pulumi;
mod references;
mod resource_index;
mod serverless;
mod shell;
mod stand_ins;
mod template_parser;
mod terraform;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

pub use crate::code_location::{JAVA_CLIENT_VERSION, java_client_command};
pub use crate::dev_command::{Application, DevCommand};
use crate::omissions::OmittedConnect;
pub use crate::parameters::{Parameter, Parameters};
use crate::template_parser::ParsedValue;

/// A file to convert.
pub struct InputFile {
    pub name: String,
    pub text: String,
    /// The values that the user has supplied for this file's references.
    pub parameters: Parameters,
}

/// An input file after parsing.
struct ParsedFile {
    /// The name of the file for notes, or `None` if only one file is converted.
    name: Option<String>,
    /// The folder of the file.
    folder: PathBuf,
    content: Value,
    /// The paths of keys that occur more than once.
    repeated_keys: BTreeSet<String>,
    parameters: Parameters,
}

/// The result of a successful conversion.
#[derive(Debug)]
pub struct Conversion {
    /// An API definition file: `apis` and `domain_names`.
    pub definition: Value,
    /// Settings that were not converted, or that require further steps.
    pub notes: Vec<Note>,
    /// The Lambda functions and other parts that `posthorn dev` needs to run the API.
    pub application: Application,
}

/// A message about a property of a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The resource's name in the file: a logical ID, or an address of Terraform.
    pub resource: String,
    /// The property's name in snake case. It is empty if the note is about the whole resource.
    pub property: String,
    pub text: String,
}

/// The warnings and errors of a conversion. If there is any error, no definition is created.
#[derive(Default)]
struct Notes {
    warnings: Vec<Note>,
    errors: Vec<Note>,
    /// Possible causes of errors. They are shown after the errors, if there are any.
    causes: Vec<Note>,
    /// `$connect` routes that were left out. Losing one could open an API to everyone, so they are
    /// reported if an API has no `$connect`.
    omitted: Vec<OmittedConnect>,
}

/// The reason why files could not be converted.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file with this index has no known format.
    #[error("{why}")]
    Unreadable { index: usize, why: String },
    #[error("has no WebSocket API (AWS::ApiGatewayV2::Api with the protocol type WEBSOCKET)")]
    NoApi(Vec<Note>),
    /// The definition needs values that the file does not contain.
    #[error("lacks values that the definition needs")]
    Unresolved(Vec<Note>),
}

/// A resource of API Gateway.
#[derive(Debug, Clone)]
struct Resource {
    /// The resource's name in the file.
    address: String,
    kind: ResourceKind,
    /// The ID by which other resources refer to it.
    id: String,
    /// The name under which the resource appears in the API definition.
    key: String,
    /// Properties by their names in snake case, as in API definitions.
    properties: Map<String, Value>,
}

/// The type of a resource of API Gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ResourceKind {
    Api,
    ApiMapping,
    Authorizer,
    Deployment,
    DomainName,
    Integration,
    IntegrationResponse,
    Model,
    Route,
    RouteResponse,
    Stage,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.property.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}: {}", self.resource, self.property, self.text)
    }
}

impl Note {
    fn new(resource: &str, property: &str, text: impl Into<String>) -> Note {
        Note { resource: resource.to_owned(), property: property.to_owned(), text: text.into() }
    }
}

impl Notes {
    /// Adds a warning about a possible cause of errors. Unlike other warnings, it is also shown if
    /// there are errors.
    fn warn_of_cause(&mut self, note: Note) {
        self.causes.push(note.clone());
        self.warnings.push(note);
    }
}

impl ResourceKind {
    /// Returns the kind that has this name in snake case.
    fn from_name(name: &str) -> Option<ResourceKind> {
        Some(match name {
            "api" => ResourceKind::Api,
            "api_mapping" => ResourceKind::ApiMapping,
            "authorizer" => ResourceKind::Authorizer,
            "deployment" => ResourceKind::Deployment,
            "domain_name" => ResourceKind::DomainName,
            "integration" => ResourceKind::Integration,
            "integration_response" => ResourceKind::IntegrationResponse,
            "model" => ResourceKind::Model,
            "route" => ResourceKind::Route,
            "route_response" => ResourceKind::RouteResponse,
            "stage" => ResourceKind::Stage,
            _ => return None,
        })
    }

    /// Returns the property by which such a resource names its parent, and the parent's kind.
    fn parent(self) -> (&'static str, ResourceKind) {
        match self {
            ResourceKind::IntegrationResponse => ("integration_id", ResourceKind::Integration),
            ResourceKind::RouteResponse => ("route_id", ResourceKind::Route),
            _ => ("api_id", ResourceKind::Api),
        }
    }
}

impl Resource {
    /// Returns the value of a property if it is a string.
    fn text(&self, property: &str) -> Option<&str> {
        self.properties.get(property).and_then(Value::as_str)
    }
}

impl ParsedFile {
    /// Returns the name by which notes refer to one of this file's resources.
    fn address(&self, name: &str) -> String {
        match &self.name {
            Some(file) => format!("{file}: {name}"),
            None => name.to_owned(),
        }
    }

    /// Returns a warning for each key that occurs more than once.
    fn repeated_key_warnings(&self) -> impl Iterator<Item = Note> {
        self.repeated_keys.iter().map(|path| {
            let address = self.address(path.trim_start_matches('.'));
            Note::new(&address, "", "this key is repeated, and only its last value is used")
        })
    }
}

/// Converts files to one API definition file. The files may refer to each other's resources.
pub fn convert(files: &[InputFile]) -> Result<Conversion, ImportError> {
    let parsed_files = parse_files(files)?;
    let mut notes = Notes::default();
    notes.warnings.extend(parsed_files.iter().flat_map(ParsedFile::repeated_key_warnings));

    let (templates, others): (Vec<_>, Vec<_>) =
        parsed_files.iter().partition(|file| is_template(&file.content));
    let mut functions = Vec::new();
    let mut resources = cloudformation::resources(&templates, &mut functions, &mut notes);
    for file in others {
        let ParsedFile { content, parameters, .. } = file;
        let found = if let Some(values) = values_of_terraform(content) {
            functions.extend(lambda::from_terraform(file, values));
            terraform::resources(content, values, parameters, &mut notes)
        } else {
            let exported = resources_of_pulumi(content).unwrap_or_default();
            functions.extend(lambda::from_pulumi(file, exported));
            pulumi::resources(exported, &mut notes)
        };
        for resource in found {
            resources.push(Resource { address: file.address(&resource.address), ..resource });
        }
    }

    // Replace the API IDs that Posthorn reserves.
    api_ids::make_deployable(&mut resources, &mut notes);
    make_keys_unique_and_check_api_ids(&mut resources, &mut notes);

    let mut parameters = Parameters::default();
    for (name, parameter) in files.iter().flat_map(|file| file.parameters.iter()) {
        parameters.insert(name, parameter.clone());
    }
    let websocket_apis = resources.iter().filter(|resource| api_ids::is_websocket_api(resource));
    let application = Application {
        functions,
        local_api_ids: websocket_apis.map(|api| (api.id.clone(), api.key.clone())).collect(),
        parameters,
    };
    let mut conversion = definition::convert(&resources, application, notes)?;
    conversion.notes.extend(cookies::warnings(&conversion.definition));
    Ok(conversion)
}

/// Makes the keys unique within each kind of resource, and reports an error for each API whose ID
/// an earlier API has.
fn make_keys_unique_and_check_api_ids(resources: &mut [Resource], notes: &mut Notes) {
    let mut taken = BTreeMap::<ResourceKind, BTreeSet<String>>::new();
    let mut api_ids_seen = BTreeSet::new();
    for resource in resources {
        resource.key = unique_key(&resource.key, taken.entry(resource.kind).or_default());
        if resource.kind == ResourceKind::Api {
            let is_new = api_ids_seen.insert(resource.id.clone());
            if !is_new {
                let text = "another file has an API with the same ID: import them separately";
                notes.errors.push(Note::new(&resource.address, "", text));
            }
        }
    }
}

/// Parses the files, and expands the shorthand resources of AWS SAM in them.
fn parse_files(files: &[InputFile]) -> Result<Vec<ParsedFile>, ImportError> {
    let mut parsed_files = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let ParsedValue { value: mut content, repeated_keys } =
            parse_known_format(&file.text).map_err(|why| ImportError::Unreadable { index, why })?;
        serverless::expand(&mut content);

        let name = if files.len() > 1 { Some(file.name.clone()) } else { None };
        parsed_files.push(ParsedFile {
            name,
            folder: Path::new(&file.name).with_file_name(""),
            content,
            repeated_keys,
            parameters: file.parameters.clone(),
        });
    }
    Ok(parsed_files)
}

/// Whether a text has one of the formats that [`convert`] reads.
pub fn is_convertible(text: &str) -> bool {
    parse_known_format(text).is_ok()
}

/// Parses a text in one of the known formats. The error says what is wrong, and what to do.
fn parse_known_format(text: &str) -> Result<ParsedValue, String> {
    let why = match template_parser::read(text) {
        Ok(ParsedValue { value: Value::Null, .. }) => "is empty, or has only comments".to_owned(),
        Ok(parsed) if has_known_format(&parsed.value) => return Ok(parsed),
        Ok(parsed) if parsed.value.get("service").and(parsed.value.get("provider")).is_some() => {
            "is a file of the Serverless Framework: run `serverless package`, and import \
             .serverless/cloudformation-template-update-stack.json"
                .to_owned()
        }
        Ok(parsed) if parsed.value.get("format_version").is_some() => {
            "is an empty Terraform state: run `terraform plan -out plan`, and import the output of \
             `terraform show -json plan`"
                .to_owned()
        }
        Ok(_) => "is neither a CloudFormation template nor the output of `terraform show -json` or `pulumi stack export`: \
                  it has no `Resources`, `values`, `planned_values` or `deployment`"
            .to_owned(),
        Err(error) => format!("is neither JSON nor YAML: {error}"),
    };
    Err(why)
}

fn has_known_format(content: &Value) -> bool {
    is_template(content)
        || values_of_terraform(content).is_some()
        || resources_of_pulumi(content).is_some()
}

/// Whether a file is a CloudFormation template.
fn is_template(content: &Value) -> bool {
    content["Resources"].is_object()
}

/// Returns the resource tree of a Terraform plan or state, or `None` for other formats.
fn values_of_terraform(content: &Value) -> Option<&Value> {
    content.get("planned_values").or(content.get("values"))
}

/// Returns the resources of a Pulumi export, or of the file in which Pulumi keeps a stack.
fn resources_of_pulumi(content: &Value) -> Option<&[Value]> {
    let candidates = [&content["deployment"], &content["checkpoint"]["latest"], &content["latest"]];
    let stack = candidates.into_iter().find(|candidate| candidate.is_object())?;
    Some(stack["resources"].as_array().map_or(&[], Vec::as_slice))
}

/// Returns `key` with as many suffixes as make it unique, and adds the result to `taken`.
fn unique_key(key: &str, taken: &mut BTreeSet<String>) -> String {
    let mut key = key.to_owned();
    while !taken.insert(key.clone()) {
        key.push_str("-2");
    }
    key
}

/// Reads the output of `aws cloudformation describe-stack-resources` for a deployed stack. Returns
/// the names of its resources, its region and its account as parameters.
pub fn parameters_of_stack(text: &str) -> Result<Parameters, String> {
    let document: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let resources = document
        .get("StackResources")
        .or(document.get("StackResourceSummaries"))
        .and_then(Value::as_array)
        .ok_or("is not the output of `aws cloudformation describe-stack-resources`")?;

    let mut parameters = Parameters::default();
    for resource in resources {
        let text = |name: &str| resource[name].as_str();
        if let (Some(id), Some(name)) = (text("LogicalResourceId"), text("PhysicalResourceId")) {
            parameters.insert(id, Parameter::new(name));
        }

        // arn:aws:cloudformation:eu-west-1:123456789012:stack/chat/…
        let stack: Vec<_> = text("StackId").unwrap_or_default().split([':', '/']).collect();
        if let ["arn", partition, "cloudformation", region, account, "stack", name, ..] = stack[..]
        {
            for (parameter, value) in [
                ("AWS::Partition", partition),
                ("AWS::Region", region),
                ("AWS::AccountId", account),
                ("AWS::StackName", name),
            ] {
                parameters.insert(parameter, Parameter::new(value));
            }
        }
    }
    Ok(parameters)
}

/// Converts a name to snake case: `IntegrationUri` becomes `integration_uri`.
fn snake_case(name: &str) -> String {
    let mut snake = String::with_capacity(name.len() + 4);
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
