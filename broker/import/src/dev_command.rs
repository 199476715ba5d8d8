//! The `posthorn dev` command that runs an imported application.
//!
//! Invariant: if the files name a handler, each function that an API invokes is in the command or in a warning, and so is
//! each variable of a function in the command.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::Parameters;
use crate::functions::text_of;
use crate::gaps::reason;
use crate::lambda::Function;
use crate::nesting::normalized;

/// The default of `posthorn dev`.
const BASE_PORT: &str = "8080";
/// A template does not mark all secrets, and the command may end up in a pipeline's log.
const SECRET_WORDS: [&str; 6] = ["SECRET", "PASSWORD", "PASS_", "PWD_", "TOKEN_", "KEY_"];
/// A variable with such an ending only says where something is stored.
const PLACE_WORDS: [&str; 6] =
    ["_TABLE_", "_TABLE_NAME_", "_ARN_", "PARTITION_KEY_", "PRIMARY_KEY_", "SORT_KEY_"];

/// The parts of the files that are not in the definition.
#[derive(Debug, Default)]
pub struct Application {
    pub(super) functions: Vec<Function>,
    /// The IDs by which the files refer to their WebSocket APIs.
    pub(super) api_ids: Vec<String>,
    pub(super) given: Parameters,
}

/// Builds the command for one definition.
pub struct DevCommand<'a> {
    application: &'a Application,
    definition: &'a Value,
    /// The value of `--function` and the variables, by the function's name.
    functions: BTreeMap<&'a str, (String, BTreeSet<String>)>,
    /// The names of the affected functions, by the warning's text.
    warnings: BTreeMap<String, Vec<&'a str>>,
    has_own_address: bool,
}

impl<'a> DevCommand<'a> {
    pub fn new(
        application: &'a Application,
        definition: &'a Value,
        is_file: &dyn Fn(&Path) -> bool,
    ) -> DevCommand<'a> {
        let mut command = DevCommand {
            application,
            definition,
            functions: BTreeMap::new(),
            warnings: BTreeMap::new(),
            has_own_address: false,
        };
        if application.functions.iter().all(|function| function.handler.is_empty()) {
            return command;
        }
        for name in invoked_by(definition) {
            let function = application.functions.iter().find(|function| function.name == name);
            let function = function.ok_or_else(|| "the files do not define it".to_owned());
            match function.and_then(|own| Ok((own, application.folder_of(own, is_file)?))) {
                Ok((function, folder)) => command.add(function, &folder),
                Err(why) => command.warn(name, format!("cannot run locally: {why}")),
            }
        }
        command
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().map(|(text, names)| format!("{}: {text}", names.join(", ")))
    }

    /// The command for a POSIX shell. None if no function can run.
    pub fn text(&self, api_file: &Path) -> Option<String> {
        let variables = self.functions.values().map(|(_, variables)| variables.clone());
        let common = variables.reduce(|common, own| &common & &own)?;
        let option = |name: &str, value: &str| format!("--{name} {}", quoted(value));
        let mut lines = vec![format!("posthorn dev {}", option("api-file", &shortened(api_file)))];
        lines.extend(self.has_own_address.then(|| option("base-port", BASE_PORT)));
        let region = self.application.given.get("AWS::Region");
        lines.extend(region.map(|region| option("env", &format!("AWS_REGION={region}"))));
        lines.extend(common.iter().map(|variable| option("env", variable)));
        for (name, (code, variables)) in &self.functions {
            lines.push(option("function", &format!("{name}={code}")));
            let own = variables.difference(&common);
            lines.extend(own.map(|own| option("function-env", &format!("{name}:{own}"))));
        }
        Some(lines.join(" \\\n  "))
    }

    fn add(&mut self, function: &'a Function, folder: &Path) {
        let name = &*function.name;
        if function.has_layers {
            self.warn(name, "runs locally without its layers: install their packages".to_owned());
        }
        if let Some(why) = reason(&function.variables).filter(|_| function.variables.is_string()) {
            self.warn(name, format!("runs locally without its variables: {why}"));
        }
        let mut variables = BTreeSet::new();
        for (key, value) in function.variables.as_object().into_iter().flatten() {
            if let Some(why) = reason_to_omit(key, value) {
                let text = format!("needs --env {key}=VALUE to run locally, because {why}");
                self.warn(name, text);
                continue;
            }
            let value = text_of(value);
            if self.application.api_ids.contains(&value) {
                let text = format!(
                    "{key} is the API's ID. If the function builds its endpoint from it, its posts go \
                     to AWS, except under `posthorn dev --aws-endpoint`: use the event's `domainName` instead"
                );
                self.warn(name, text);
            }
            let local = self.local_address(&value);
            self.has_own_address |= local.is_some();
            variables.insert(format!("{key}={}", local.unwrap_or(value)));
        }
        let code = format!("{}:{}", shortened(folder), function.handler);
        self.functions.insert(name, (code, variables));
    }

    fn warn(&mut self, function: &'a str, text: String) {
        self.warnings.entry(text).or_default().push(function);
    }

    /// Replaces the host of an imported API by that of the first node. None for all other values.
    fn local_address(&self, value: &str) -> Option<String> {
        let (scheme, rest) = value.split_at(value.find("://").map_or(0, |at| at + "://".len()));
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let origin = format!("{scheme}127.0.0.1:{BASE_PORT}");
        if let Some((id, _)) = host.split_once(".execute-api.") {
            return self.application.api_ids.iter().any(|own| own == id).then(|| origin + path);
        }
        let mappings = self.definition["domain_names"][host]["api_mappings"].as_array()?;
        let mapped = mappings.iter().find_map(|mapping| {
            let stage = format!("/{}", text_of(&mapping["stage"]));
            let rest = match mapping["api_mapping_key"].as_str().filter(|key| !key.is_empty()) {
                Some(key) => path.strip_prefix('/')?.strip_prefix(key)?,
                None => path.strip_prefix(&stage).unwrap_or(path),
            };
            (rest.is_empty() || rest.starts_with('/')).then(|| stage + rest)
        });
        // A function appends the stage to a bare host.
        Some(origin + mapped.as_deref().filter(|_| value != host).unwrap_or(path))
    }
}

impl Application {
    /// The folder with a function's code, or the reason why it cannot run.
    fn folder_of(
        &self,
        function: &Function,
        is_file: &dyn Fn(&Path) -> bool,
    ) -> Result<PathBuf, String> {
        let Function { name, handler, runtime, .. } = function;
        if let Some(why) = reason(&format!("{handler}{runtime}").into()) {
            return Err(why.to_owned());
        }
        let module = handler.rsplit_once('.').map_or("", |(module, _)| module);
        let (module, endings) = if runtime.starts_with("nodejs") {
            (module.to_owned(), &[".js", ".mjs", ".cjs", "/index.js"][..])
        } else if runtime.starts_with("python") {
            (module.trim_start_matches("./").replace('.', "/"), &[".py", "/__init__.py"][..])
        } else {
            return Err(format!("its runtime `{runtime}` is neither Node.js nor Python"));
        };
        let given = self.given.get(&format!("{name}.Code")).or(self.given.get("*.Code"));
        let folders = match given {
            Some(folder) => vec![folder.into()],
            None if function.is_inline => Vec::new(),
            None => function.folders.clone(),
        };
        let find = |endings: &[&str]| {
            let has = |folder: &Path, ending| is_file(&folder.join(format!("{module}{ending}")));
            folders.iter().find(|folder| endings.iter().any(|ending| has(folder, ending)))
        };
        let remedy = if let Some(folder) = find(endings) {
            return Ok(folder.clone());
        } else if find(&[".ts", ".mts", ".cts"]).is_some() {
            "it is written in TypeScript. Compile it"
        } else if function.is_inline {
            "its code is inside the template. Save it as the handler's file"
        } else {
            "the handler's file was not found. Find or build it"
        };
        Err(format!(
            "{remedy}, and add --parameter 'FUNCTION.Code=FOLDER', or '*.Code=FOLDER' for all"
        ))
    }
}

/// The names by which nodes call functions at a local endpoint: without region, account and alias.
fn invoked_by(definition: &Value) -> BTreeSet<&str> {
    let apis = values_of(&definition["apis"]);
    let callers =
        apis.flat_map(|api| values_of(&api["integrations"]).chain(values_of(&api["authorizers"])));
    let uris = callers.filter_map(|one| one.get("integration_uri").or(one.get("authorizer_uri")));
    let names =
        uris.filter_map(Value::as_str).filter_map(|uri| match uri.split_once("function:") {
            Some((_, name)) => Some(name),
            None => Some(uri).filter(|uri| !uri.starts_with("arn:") && !uri.contains('/')),
        });
    names.filter_map(|name| name.split(':').next()).collect()
}

fn values_of(section: &Value) -> impl Iterator<Item = &Value> {
    section.as_object().into_iter().flat_map(|members| members.values())
}

fn reason_to_omit<'v>(key: &str, value: &'v Value) -> Option<&'v str> {
    let key = format!("{}_", key.to_uppercase());
    let text = text_of(value);
    let authority = text.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let has_secret_name = SECRET_WORDS.iter().any(|word| key.contains(word))
        && !PLACE_WORDS.iter().any(|word| key.ends_with(word));
    if let Some(why) = reason(value) {
        Some(why)
    } else if text.contains("{{resolve:") {
        Some("only AWS can resolve it")
    } else if has_secret_name
        || text.to_uppercase().contains("PASSWORD=")
        || authority.is_some_and(|authority| authority.contains('@'))
    {
        Some("it may be a secret")
    } else {
        text.contains(char::is_control).then_some("it has a line break or a control character")
    }
}

/// Relative to the current folder, if the path is inside it.
fn shortened(path: &Path) -> String {
    let path = normalized(path);
    let inner = path.strip_prefix(normalized(Path::new("."))).unwrap_or(&path);
    if inner.as_os_str().is_empty() { ".".to_owned() } else { inner.display().to_string() }
}

fn quoted(word: &str) -> String {
    if word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./:=,+@".contains(letter)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
