//! Reads the Lambda functions of an application, so that `posthorn dev` can run them on this
//! machine. There is one part for each kind of input: CloudFormation, Terraform and Pulumi.
//!
//! The input rarely says exactly where the code of a function or a layer is on this machine. So
//! each gets a list of candidate *places*, which are checked later.
//!
//! A value that is unknown or secret is replaced by a *gap*: a marker string that contains the
//! reason.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Map, Value};

use crate::functions::{StackEvaluator, text_of};
use crate::gaps::{SECRET, gap, gap_reason};
use crate::pulumi::without_marks;
use crate::{Parameter, Parameters, ParsedFile};

/// The folders in which projects of the Serverless Framework keep an archive, relative to the
/// template. The template has only the archive's name.
const ARTIFACT_FOLDERS: [&str; 8] = [
    ".",
    "..",
    "../target",
    "../build/distributions",
    "../build/libs",
    "../build",
    "../bin",
    "../dist",
];

/// A Lambda function as the imported files describe it.
#[derive(Debug, Default)]
pub(super) struct ImportedFunction {
    pub(super) name: String,
    pub(super) handler: String,
    pub(super) runtime: String,
    /// The function's ARN. It is empty unless the files are the state of a deployed function.
    pub(super) arn: String,
    /// The folders and archives in which the deployment tool may keep the code, with the most
    /// likely first.
    pub(super) places: Vec<PathBuf>,
    /// The folder or the archive that the user has chosen instead of `places`.
    pub(super) chosen_place: Option<Parameter>,
    /// Whether the code is inside the template.
    pub(super) is_inline: bool,
    /// Whether the code is in a container image.
    pub(super) is_image: bool,
    /// For each layer, the places that may have its content, with the most likely first. The list
    /// is empty for a layer that the files do not define.
    pub(super) layers: Vec<Vec<PathBuf>>,
    /// The environment variables as an object, or a gap if even their names are unknown.
    pub(super) variables: Value,
}

/// Returns the functions that a CloudFormation stack creates.
pub(super) fn from_stack(
    stack: StackEvaluator<'_>,
    template: &ParsedFile,
) -> Vec<ImportedFunction> {
    let mut functions = Vec::new();
    for (id, resource) in template.content["Resources"].as_object().into_iter().flatten() {
        let is_function = resource["Type"] == "AWS::Lambda::Function"
            || resource["Type"] == "AWS::Serverless::Function";
        if !is_function || stack.creates(resource) == Ok(false) {
            continue;
        }
        let property = |name: &str| stack.evaluate(&resource["Properties"][name]);
        let environment = property("Environment");
        let code = property("Code");
        let runtime = text_of(&property("Runtime"));
        let places = places_of(resource, &code, &property("CodeUri"), &runtime);
        let name = text_of(&stack.function_name(id));
        functions.push(ImportedFunction {
            chosen_place: chosen_place(stack.stack.parameters, &name, id),
            name,
            handler: text_of(&property("Handler")),
            runtime,
            arn: String::new(),
            places: places.iter().map(|place| template.folder.join(place)).collect(),
            is_inline: !code["ZipFile"].is_null() || !property("InlineCode").is_null(),
            is_image: property("PackageType") == "Image",
            layers: layers_of(stack, template, &resource["Properties"]["Layers"]),
            // If `Environment` as a whole is a gap, keep that gap.
            variables: environment.get("Variables").unwrap_or(&environment).clone(),
        });
    }
    functions
}

/// Returns the parameter that chooses a function's code. It can name the function as Lambda does,
/// or by `id`, its name in the file.
fn chosen_place(given: &Parameters, name: &str, id: &str) -> Option<Parameter> {
    [name, id, "*"].iter().find_map(|function| given.peek(&format!("{function}.Code"))).cloned()
}

/// Returns the possible places of each layer in a function's unevaluated property `Layers`.
fn layers_of(
    stack: StackEvaluator<'_>,
    template: &ParsedFile,
    property: &Value,
) -> Vec<Vec<PathBuf>> {
    let Some(references) = property.as_array() else {
        // A function such as `Fn::If` chooses the list, so only the number of layers is known.
        let count = stack.evaluate(property).as_array().map_or(0, Vec::len);
        return vec![Vec::new(); count];
    };
    let mut layers = Vec::new();
    // A reference that evaluates to null (`AWS::NoValue`) is no layer.
    for reference in references.iter().filter(|reference| !stack.evaluate(reference).is_null()) {
        let layer = &template.content["Resources"][text_of(&reference["Ref"])];
        let content = stack.evaluate(&layer["Properties"]["Content"]);
        let content_uri = stack.evaluate(&layer["Properties"]["ContentUri"]);
        if content.is_null() && content_uri.is_null() {
            // The layer is defined elsewhere, for example by its ARN.
            layers.push(Vec::new());
            continue;
        }
        let no_runtime = "";
        let places = places_of(layer, &content, &content_uri, no_runtime);
        layers.push(places.iter().map(|place| template.folder.join(place)).collect());
    }
    layers
}

/// Returns the folders and archives that may have the code of a function or a layer, relative to
/// the template. `resource` is its unevaluated entry in the template. `code` and `code_uri` are its
/// evaluated properties `Code` and `CodeUri`, or a layer's `Content` and `ContentUri`. For a layer,
/// `runtime` is empty.
fn places_of(resource: &Value, code: &Value, code_uri: &Value, runtime: &str) -> Vec<String> {
    let key = code["S3Key"].as_str().unwrap_or_default();
    if let Some(asset) = resource["Metadata"]["aws:asset:path"].as_str() {
        // The output of `cdk synth` may have been saved beside `cdk.out`.
        vec![asset.to_owned(), format!("cdk.out/{asset}")]
    } else if let Some(folder) = code_uri.as_str().or(code.as_str()) {
        let is_local = !folder.starts_with("s3://") && gap_reason(&folder.into()).is_none();
        if is_local { vec![folder.to_owned()] } else { Vec::new() }
    } else if key.starts_with("serverless/") {
        places_of_serverless(key, runtime)
    } else if let Some(hash) = key.strip_suffix(".zip") {
        // The CDK names an asset by its hash. It writes the metadata above only if it runs through
        // its command line.
        vec![format!("asset.{hash}")]
    } else if code.is_null() && code_uri.is_null() {
        // Without any location, the code is in the template's folder.
        vec![".".to_owned()]
    } else {
        Vec::new()
    }
}

/// Returns the possible places of code that the Serverless Framework has packaged. It writes the
/// template to `.serverless`, and its bundles below that.
fn places_of_serverless(key: &str, runtime: &str) -> Vec<String> {
    let mut places = Vec::new();
    // For these runtimes, the project's folders may have the code. With other runtimes, only the
    // archive tells one function's code from that of another.
    if ["nodejs", "python", "go"].iter().any(|prefix| runtime.starts_with(prefix)) {
        places.extend(["..", ".", "build"].map(str::to_owned));
    }
    let archive = key.rsplit('/').next().unwrap_or(key);
    places.extend(ARTIFACT_FOLDERS.map(|folder| format!("{folder}/{archive}")));
    places
}

/// Returns the functions in a Terraform plan or state. `values` is the part of the document with
/// the resources.
pub(super) fn from_terraform(document: &ParsedFile, values: &Value) -> Vec<ImportedFunction> {
    let resources = resources_in(values);
    // A plan has the data sources that it has already read in the prior state.
    let prior = resources_in(&document.content["prior_state"]["values"]);
    // An `archive_file` says from which folder Terraform builds a zip file.
    let archives =
        resources.iter().chain(&prior).filter(|resource| resource["type"] == "archive_file");
    let archives = archives.map(|archive| &archive["values"]);
    let by_path = index(archives.clone(), "/output_path");
    let by_hash = index(archives, "/output_base64sha256");
    let places_of = |values: &Value| {
        let archive = by_path.get(&text_of(&values["filename"]));
        let archive = archive.or_else(|| by_hash.get(&text_of(&values["source_code_hash"])));
        places_of_terraform(values, archive.copied())
    };

    let of_type = |kind| resources.iter().copied().filter(move |resource| resource["type"] == kind);
    let layers_by_arn = index(of_type("aws_lambda_layer_version"), "/values/arn");
    // Only a plan has changes. They say which values are not known before it is applied.
    let changes =
        index(document.content["resource_changes"].as_array().into_iter().flatten(), "/address");

    let mut functions = Vec::new();
    for function in of_type("aws_lambda_function") {
        let values = &function["values"];
        let mut layers = Vec::new();
        for arn in values["layers"].as_array().into_iter().flatten() {
            let places = layers_by_arn.get(&text_of(arn)).map(|layer| places_of(&layer["values"]));
            layers.push(places.iter().flatten().map(|place| document.folder.join(place)).collect());
        }
        let name = text_of(&values["function_name"]);
        let address = text_of(&function["address"]);
        let change = changes.get(&address).copied().unwrap_or(&Value::Null);
        functions.push(ImportedFunction {
            chosen_place: chosen_place(&document.parameters, &name, &address),
            name,
            arn: text_of(&values["arn"]),
            is_image: values["package_type"] == "Image",
            layers,
            variables: variables_of_terraform(function, change),
            ..from_shared_properties(values, &places_of(values), document)
        });
    }
    functions
}

/// Returns values by the string that each has at a JSON pointer. Of equal ones, the first counts.
fn index<'v>(
    values: impl IntoIterator<Item = &'v Value>,
    pointer: &str,
) -> BTreeMap<String, &'v Value> {
    let mut indexed = BTreeMap::new();
    for value in values {
        if let Some(Value::String(key)) = value.pointer(pointer)
            && !key.is_empty()
        {
            indexed.entry(key.clone()).or_insert(value);
        }
    }
    indexed
}

/// Returns the places of the code of a function or a layer: the folder from which Terraform builds
/// its archive, if known, and then that archive. `values` has the attributes of the function or
/// layer, and `archive` those of the `archive_file` whose output is this code.
fn places_of_terraform(values: &Value, archive: Option<&Value>) -> Vec<PathBuf> {
    let path = |values: &Value, name: &str| {
        values[name].as_str().filter(|text| !text.is_empty()).map(PathBuf::from)
    };
    let mut places = Vec::new();
    if let Some(archive) = archive {
        let folder_of_file = || Some(path(archive, "source_file")?.parent()?.to_owned());
        places.extend(path(archive, "source_dir").or_else(folder_of_file));
    }
    places.extend(path(values, "filename"));
    places
}

/// Returns the resources of all modules in a Terraform plan or state.
fn resources_in(values: &Value) -> Vec<&Value> {
    let mut resources = Vec::new();
    let mut modules = vec![&values["root_module"]];
    while let Some(module) = modules.pop() {
        resources.extend(module["resources"].as_array().into_iter().flatten());
        modules.extend(module["child_modules"].as_array().into_iter().flatten());
    }
    resources
}

/// Returns a function's environment variables, with gaps for those that are secret or not known
/// yet. `function` is its entry among the resources, and `change` that among a plan's changes.
///
/// Terraform reports both cases in separate trees, which have the same shape as the values. A
/// `true` in such a tree flags the value at that place, which may also be the whole environment.
fn variables_of_terraform(function: &Value, change: &Value) -> Value {
    let unknown_flags = &change["change"]["after_unknown"];
    let secret_flags = &function["sensitive_values"];

    // `environment` is a list with one block.
    let mut variables = function["values"]["environment"][0]["variables"].clone();
    for (flags, why) in [
        (unknown_flags, "only the state after `terraform apply` has the value"),
        (secret_flags, SECRET),
    ] {
        let environment_flags = &flags["environment"];
        let variable_flags = &environment_flags[0]["variables"];
        let are_all_flagged = [environment_flags, &environment_flags[0], variable_flags]
            .contains(&&Value::Bool(true));
        if are_all_flagged {
            return gap(why);
        }

        for (name, flag) in variable_flags.as_object().into_iter().flatten() {
            if *flag == true {
                if !variables.is_object() {
                    variables = Value::Object(Map::new());
                }
                variables[name] = gap(why);
            }
        }
    }
    variables
}

/// Returns the functions among the resources of a Pulumi stack.
pub(super) fn from_pulumi(document: &ParsedFile, exported: &[Value]) -> Vec<ImportedFunction> {
    let by_arn = index(exported, "/outputs/arn");
    let mut functions = Vec::new();
    for function in exported {
        // A resource with `delete` only waits for its deletion.
        if function["type"] != "aws:lambda/function:Function" || function["delete"] == true {
            continue;
        }

        let inputs = &function["inputs"];
        let mut layers = Vec::new();
        for arn in inputs["layers"].as_array().into_iter().flatten() {
            let layer = by_arn.get(&text_of(arn));
            let place = layer.and_then(|layer| place_of_pulumi(&layer["inputs"]));
            layers.push(place.iter().map(|place| document.folder.join(place)).collect());
        }
        // Replace each of Pulumi's secrets by a gap.
        let environment = without_marks(&inputs["environment"], |_| gap(SECRET));
        let name = text_of(function["outputs"].get("name").unwrap_or(&inputs["name"]));
        let id = function["urn"].as_str().and_then(|urn| urn.rsplit("::").next());
        functions.push(ImportedFunction {
            chosen_place: chosen_place(&document.parameters, &name, id.unwrap_or(&name)),
            name,
            is_image: inputs["packageType"] == "Image",
            arn: text_of(&function["outputs"]["arn"]),
            layers,
            variables: environment.get("variables").unwrap_or(&environment).clone(),
            ..from_shared_properties(inputs, place_of_pulumi(inputs).as_slice(), document)
        });
    }
    functions
}

/// Returns the folder or the archive with the code of a function or a layer.
fn place_of_pulumi(inputs: &Value) -> Option<PathBuf> {
    let code = &inputs["code"];
    code["path"].as_str().or(code["assets"]["."]["path"].as_str()).map(PathBuf::from)
}

/// Returns a function with the properties that Terraform and Pulumi share. The paths in `sources`
/// are relative to the folder in which the tool ran. That folder is unknown, so both the document's
/// folder and the current one are tried.
fn from_shared_properties(
    values: &Value,
    sources: &[PathBuf],
    document: &ParsedFile,
) -> ImportedFunction {
    let places = sources.iter().flat_map(|source| [document.folder.join(source), source.clone()]);
    ImportedFunction {
        handler: text_of(&values["handler"]),
        runtime: text_of(&values["runtime"]),
        places: places.collect(),
        ..ImportedFunction::default()
    }
}
