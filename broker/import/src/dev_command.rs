//! Builds the `posthorn dev` command that runs an imported application on this machine: a local
//! cluster, and the application's Lambda functions with their environment variables.
//!
//! Addresses and IDs of the API in these variables are replaced by the local ones. Variables that
//! are secret or unknown are left out, with a warning. An unknown value is called a *gap*.
//!
//! Invariant: if the files name any code, each function that a stage invokes is in the command or
//! in a warning. So is each variable of a function in the command. The nodes and the functions get
//! the same region, account and API IDs.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

use crate::code_location::{CodeLocation, locate};
use crate::functions::text_of;
use crate::gaps::gap_reason;
use crate::lambda::ImportedFunction;
use crate::shell::{quoted, shortened};
use crate::{Parameters, stand_ins};

/// The default base port of `posthorn dev`.
const BASE_PORT: &str = "8080";
/// The beginning of a reference to a stage's variable.
const STAGE_VARIABLE: &str = "${stageVariables.";
/// The positions of the region and the account in an ARN, which is
/// `arn:partition:service:region:account:resource`.
const ARN_REGION: usize = 3;
const ARN_ACCOUNT: usize = 4;
/// Words that mark a variable's name as a secret. A template does not mark all secrets, and the
/// command may end up in a pipeline's log. The name gets a final `_` before the search, so `KEY_`
/// matches both `API_KEY` and `KEY_ID`.
const SECRET_WORDS: [&str; 6] = ["SECRET", "PASSWORD", "PASS_", "PWD_", "TOKEN_", "KEY_"];
/// Endings of names that are no secrets after all, because they only say where something is stored.
const NON_SECRET_ENDINGS: [&str; 6] =
    ["_TABLE_", "_TABLE_NAME_", "_ARN_", "PARTITION_KEY_", "PRIMARY_KEY_", "SORT_KEY_"];

/// The parts of the imported files that are not in the API definition, but that `posthorn dev`
/// needs.
#[derive(Debug, Default)]
pub struct Application {
    pub(super) functions: Vec<ImportedFunction>,
    /// Maps the ID of each WebSocket API in the imported files to its ID in the definition.
    pub(super) local_api_ids: BTreeMap<String, String>,
    pub(super) parameters: Parameters,
}

/// Builds the command for one definition.
pub struct DevCommand<'a> {
    application: &'a Application,
    definition: &'a Value,
    /// The functions that can run, by name.
    functions: BTreeMap<&'a str, FunctionOptions>,
    /// The names of the affected functions, by the warning's text.
    warnings: BTreeMap<String, Vec<String>>,
    /// Whether a variable contains a node's address, so that the command must fix the port.
    uses_node_address: bool,
}

/// The values of one function's options, without its name.
struct FunctionOptions {
    /// The code as `FOLDER:HANDLER`.
    code: String,
    /// The environment variables, each as `KEY=VALUE`.
    variables: BTreeSet<String>,
    layers: Vec<String>,
}

impl<'a> DevCommand<'a> {
    /// Finds the code of each function that the definition invokes. `exists` tells whether a path
    /// exists.
    pub fn new(
        application: &'a Application,
        definition: &'a Value,
        exists: &dyn Fn(&Path) -> bool,
    ) -> DevCommand<'a> {
        let mut command = DevCommand {
            application,
            definition,
            functions: BTreeMap::new(),
            warnings: BTreeMap::new(),
            uses_node_address: false,
        };

        // An image or a custom runtime (`provided…`) has code even without a handler.
        let names_any_code = application.functions.iter().any(|function| {
            !function.handler.is_empty()
                || function.is_image
                || function.runtime.starts_with("provided")
        });
        if !names_any_code {
            return command;
        }

        // Of functions with the same name, the first counts.
        let by_name = application.functions.iter().rev().map(|function| (&function.name, function));
        let by_name: BTreeMap<_, _> = by_name.collect();
        for name in &invoked_by(definition) {
            let Some(function) = by_name.get(name) else {
                command.warn(name, "cannot run locally: the files do not define it".to_owned());
                continue;
            };
            match locate(function, exists) {
                Ok(location) => {
                    let layers = command.find_layers(function, exists);
                    command.add_function(function, location, layers);
                }
                Err(why) => command.warn(name, format!("cannot run locally: {why}")),
            }
        }
        command
    }

    /// Whether a parameter with this name may be meant for the command. It is then still unused
    /// after the conversion.
    pub fn may_use(parameter: &str) -> bool {
        [".Code", "AWS::Region", "AWS::AccountId"].iter().any(|end| parameter.ends_with(end))
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().map(|(text, names)| format!("{}: {text}", names.join(", ")))
    }

    /// Returns the command for a POSIX shell, or `None` if no function can run.
    pub fn text(&self, api_file: &Path) -> Option<String> {
        // The variables that all functions have in common are written only once.
        let variables = self.functions.values().map(|function| function.variables.clone());
        let common = variables.reduce(|common, next| &common & &next)?;

        let option = |name: &str, value: &str| format!("--{name} {}", quoted(value));
        let mut lines = vec![format!("posthorn dev {}", option("api-file", &shortened(api_file)))];
        if self.uses_node_address {
            lines.push(option("base-port", BASE_PORT));
        }
        if let Some(region) = self.region_or_account("AWS::Region", ARN_REGION, stand_ins::REGION) {
            lines.push(option("region", region));
        }
        if let Some(account_id) =
            self.region_or_account("AWS::AccountId", ARN_ACCOUNT, stand_ins::ACCOUNT_ID)
        {
            lines.push(option("account-id", account_id));
        }
        lines.extend(common.iter().map(|variable| option("env", variable)));

        for (name, FunctionOptions { code, variables, layers }) in &self.functions {
            lines.push(option("function", &format!("{name}={code}")));
            lines.extend(layers.iter().map(|layer| option("layer", &format!("{name}={layer}"))));
            for variable in variables.difference(&common) {
                lines.push(option("function-env", &format!("{name}:{variable}")));
            }
        }
        Some(lines.join(" \\\n  "))
    }

    /// Returns the region or the account. The first of these that exists applies:
    ///
    /// 1. The value of `parameter`.
    /// 2. Field number `index` in the ARN of a function, or of an API in a variable.
    /// 3. `stand_in`, the made-up value for local runs, if a variable contains it.
    fn region_or_account(&self, parameter: &str, index: usize, stand_in: &'a str) -> Option<&str> {
        if let Some(value) = self.application.parameters.get(parameter) {
            return Some(value);
        }
        for function in &self.application.functions {
            if self.functions.contains_key(&*function.name)
                && let Some(value) = function.arn.split(':').nth(index)
            {
                return Some(value);
            }
        }

        let mut variables = self.functions.values().flat_map(|function| &function.variables);
        for variable in variables.clone() {
            let value = variable.split_once('=').map_or("", |(_, value)| value);
            let fields: Vec<_> = value.split(':').collect();
            if matches!(fields[..], ["arn", _, "execute-api", _, _, _, ..])
                && !fields[index].is_empty()
                && !fields[index].contains('*')
            {
                return Some(fields[index]);
            }
        }
        if variables.any(|variable| variable.contains(stand_in)) { Some(stand_in) } else { None }
    }

    /// Returns the paths of a function's layers. Warns of each layer whose content is not on this
    /// machine.
    fn find_layers(
        &mut self,
        function: &'a ImportedFunction,
        exists: &dyn Fn(&Path) -> bool,
    ) -> Vec<String> {
        let mut layers = Vec::new();
        let mut warnings = BTreeSet::new();
        // Each layer has a list of places where its content may be.
        for places in &function.layers {
            if let Some(place) = places.iter().find(|place| exists(place)) {
                layers.push(shortened(place));
            } else if let Some(place) = places.first() {
                let place = shortened(place);
                warnings.insert(format!(
                    "runs locally without the layer {place}, which was not found: build it, or add \
                     --layer FUNCTION=FOLDER"
                ));
            } else {
                let text = "runs locally without the layers that the files do not contain: install \
                            their packages, or add --layer FUNCTION=FOLDER";
                warnings.insert(text.to_owned());
            }
        }
        for warning in warnings {
            self.warn(&function.name, warning);
        }
        layers
    }

    /// Adds a function to the command, with those of its variables that can be used locally.
    fn add_function(
        &mut self,
        function: &'a ImportedFunction,
        location: CodeLocation,
        layers: Vec<String>,
    ) {
        let name = &*function.name;
        // These are the steps that the user must take before the function can run.
        for step in location.steps {
            self.warn(name, step);
        }
        // The variables are normally an object. A gap instead of that object means that all of them
        // are unknown.
        if let Some(why) = gap_reason(&function.variables)
            && function.variables.is_string()
        {
            let text = format!("needs --env KEY=VALUE for each of its variables, because {why}");
            self.warn(name, text);
        }

        let mut variables = BTreeSet::from_iter(location.variables);
        for (key, value) in function.variables.as_object().into_iter().flatten() {
            if let Some(why) = reason_to_omit(key, value) {
                let text = format!("needs --env {key}=VALUE to run locally, because {why}");
                self.warn(name, text);
                continue;
            }

            let value = text_of(value);
            if self.application.local_api_ids.contains_key(&value) {
                let text = format!(
                    "{key} is the API's ID. If the function builds its endpoint from it, its posts go \
                     to AWS, except under `posthorn dev --aws-endpoint`: use the event's `domainName` instead"
                );
                self.warn(name, text);
            }
            let local = self.local_address(&value);
            self.uses_node_address |= local.is_some();
            let value = local.unwrap_or_else(|| self.with_local_api_id(&value));
            variables.insert(format!("{key}={value}"));
        }

        let code = format!("{}:{}", shortened(&location.folder), location.handler);
        self.functions.insert(name, FunctionOptions { code, variables, layers });
    }

    /// Replaces an API's ID by the one that nodes use, if the value is that ID or an ARN of the
    /// API.
    fn with_local_api_id(&self, value: &str) -> String {
        let mut fields: Vec<_> = value.splitn(6, ':').collect();
        let resource = match fields[..] {
            [id] if !id.contains('/') => id,
            ["arn", _, "execute-api", _, _, resource] => resource,
            _ => return value.to_owned(),
        };
        let (id, rest) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
        let Some(local_id) = self.application.local_api_ids.get(id) else {
            return value.to_owned();
        };
        let resource = format!("{local_id}{rest}");
        fields.pop();
        fields.push(&resource);
        fields.join(":")
    }

    fn warn(&mut self, function: &str, text: String) {
        self.warnings.entry(text).or_default().push(function.to_owned());
    }

    /// Replaces the host of an imported API by that of the first node. Returns `None` if the value
    /// is not such an address.
    fn local_address(&self, value: &str) -> Option<String> {
        let (scheme, rest) = value.split_at(value.find("://").map_or(0, |at| at + "://".len()));
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let origin = format!("{scheme}127.0.0.1:{BASE_PORT}");
        if let Some((id, _)) = host.split_once(".execute-api.") {
            let is_imported = self.application.local_api_ids.contains_key(id);
            return if is_imported { Some(origin + path) } else { None };
        }

        // The host may be a custom domain name, which maps a path prefix to a stage of the API.
        // Locally, the path must name the stage instead.
        let mappings = self.definition["domain_names"][host]["api_mappings"].as_array()?;
        let mapped = mappings.iter().find_map(|mapping| {
            let stage = format!("/{}", text_of(&mapping["stage"]));
            let rest = match mapping["api_mapping_key"].as_str().filter(|key| !key.is_empty()) {
                Some(key) => path.strip_prefix('/')?.strip_prefix(key)?,
                None => path.strip_prefix(&stage).unwrap_or(path),
            };
            if rest.is_empty() || rest.starts_with('/') { Some(stage + rest) } else { None }
        });
        match mapped {
            // A bare host gets no stage, because the function appends that itself.
            Some(mapped) if value != host => Some(origin + &mapped),
            _ => Some(origin + path),
        }
    }
}

/// Returns the names of the functions that a definition invokes, as nodes use them at a local
/// endpoint: without region, account and alias.
fn invoked_by(definition: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for api in values_of(&definition["apis"]) {
        for caller in values_of(&api["integrations"]).chain(values_of(&api["authorizers"])) {
            let uri = caller.get("integration_uri").or(caller.get("authorizer_uri"));
            let Some(uri) = uri.and_then(Value::as_str) else { continue };
            if !uri.contains(STAGE_VARIABLE) {
                names.extend(function_in(uri));
                continue;
            }
            for stage in values_of(&api["stages"]) {
                names.extend(function_in(&with_variables(uri, &stage["stage_variables"])));
            }
        }
    }
    names
}

/// Replaces each `${stageVariables.NAME}` by its value.
fn with_variables(uri: &str, variables: &Value) -> String {
    let mut parts = uri.split(STAGE_VARIABLE);
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for (name, rest) in parts.filter_map(|part| part.split_once('}')) {
        filled += &text_of(&variables[name]);
        filled += rest;
    }
    filled
}

/// Returns the name of the function that a URI invokes, if any.
fn function_in(uri: &str) -> Option<String> {
    let name_and_alias = match uri.split_once(":function:") {
        Some((_, rest)) => rest,
        // The target is another AWS service, or an HTTP backend.
        None if uri.starts_with("arn:") || uri.contains('/') => return None,
        None => uri,
    };
    name_and_alias.split([':', '/']).next().map(str::to_owned)
}

fn values_of(section: &Value) -> impl Iterator<Item = &Value> {
    section.as_object().into_iter().flat_map(|members| members.values())
}

/// Returns why a variable must be left out of the command, or `None` if it can be included.
fn reason_to_omit<'v>(key: &str, value: &'v Value) -> Option<&'v str> {
    let key = format!("{}_", key.to_uppercase());
    let text = text_of(value);
    let authority = text.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let has_secret_name = SECRET_WORDS.iter().any(|word| key.contains(word))
        && !NON_SECRET_ENDINGS.iter().any(|word| key.ends_with(word));

    if let Some(why) = gap_reason(value) {
        Some(why)
    } else if text.contains("{{resolve:") {
        Some("only AWS can resolve it")
    } else if has_secret_name
        || text.to_uppercase().contains("PASSWORD=")
        || authority.is_some_and(|authority| authority.contains('@'))
    {
        Some("it may be a secret")
    } else if text.contains(char::is_control) {
        Some("it has a line break or a control character")
    } else {
        None
    }
}
