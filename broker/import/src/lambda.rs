//! Reads the Lambda functions of an application, so that `posthorn dev` can run them.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::Document;
use crate::functions::{Functions, text_of};
use crate::gaps::{SECRET, gap};
use crate::pulumi::without_marks;

#[derive(Debug, Default)]
pub(super) struct Function {
    pub(super) name: String,
    pub(super) handler: String,
    pub(super) runtime: String,
    /// The places at which its tool keeps the code. The first one with the handler's file counts.
    pub(super) folders: Vec<PathBuf>,
    pub(super) is_inline: bool,
    pub(super) has_layers: bool,
    /// An object, or a gap if even the names are unknown.
    pub(super) variables: Value,
}

pub(super) fn of_stack(stack: Functions<'_>, template: &Document) -> Vec<Function> {
    let mut functions = Vec::new();
    for (id, written) in template.content["Resources"].as_object().into_iter().flatten() {
        let is_function = written["Type"] == "AWS::Lambda::Function"
            || written["Type"] == "AWS::Serverless::Function";
        if !is_function || stack.creates(written) == Ok(false) {
            continue;
        }
        let property = |name: &str| stack.compute(&written["Properties"][name]);
        let environment = property("Environment");
        let code = property("Code");
        let folders = folders_of(written, &code, &property("CodeUri"));
        functions.push(Function {
            name: text_of(&stack.function_name(id)),
            handler: text_of(&property("Handler")),
            runtime: text_of(&property("Runtime")),
            folders: folders.iter().map(|folder| template.folder.join(folder)).collect(),
            is_inline: !code["ZipFile"].is_null() || !property("InlineCode").is_null(),
            has_layers: !property("Layers")[0].is_null(),
            variables: environment.get("Variables").unwrap_or(&environment).clone(),
        });
    }
    functions
}

/// The paths are relative to the template.
fn folders_of(written: &Value, code: &Value, code_uri: &Value) -> Vec<String> {
    let key = code["S3Key"].as_str().unwrap_or_default();
    if let Some(asset) = written["Metadata"]["aws:asset:path"].as_str() {
        // The output of `cdk synth` may have been saved beside `cdk.out`.
        vec![asset.to_owned(), format!("cdk.out/{asset}")]
    } else if let Some(folder) = code_uri.as_str().or(code.as_str()) {
        vec![folder.to_owned()]
    } else if key.starts_with("serverless/") {
        // The Serverless Framework writes the template to `.serverless`, and its bundles below that.
        ["..", ".", "build"].map(str::to_owned).into()
    } else if let Some(hash) = key.strip_suffix(".zip") {
        // Without its command line, the CDK writes no metadata.
        vec![format!("asset.{hash}")]
    } else {
        Vec::from_iter((code.is_null() && code_uri.is_null()).then(|| ".".to_owned()))
    }
}

/// `values` is the part of the document with the resources.
pub(super) fn of_terraform(document: &Document, values: &Value) -> Vec<Function> {
    let resources = resources_in(values);
    // A plan has the data sources that it has already read in the prior state.
    let prior = resources_in(&document.content["prior_state"]["values"]);
    let archives = resources.iter().chain(&prior).filter(|one| one["type"] == "archive_file");
    let function = |shown: &&Value| {
        let values = &shown["values"];
        let is_own = |archive: &&Value| {
            [("output_path", "filename"), ("output_base64sha256", "source_code_hash")]
                .iter()
                .any(|(its, own)| archive[its].is_string() && archive[its] == values[own])
        };
        let archive = archives.clone().map(|one| &one["values"]).find(is_own);
        let source = archive.and_then(|archive| {
            let path = |name: &str| archive[name].as_str().filter(|text| !text.is_empty());
            path("source_dir").map(Path::new).or_else(|| Path::new(path("source_file")?).parent())
        });
        Function {
            name: text_of(&values["function_name"]),
            variables: variables_of_terraform(&document.content, shown),
            ..of_provider(values, source, document)
        }
    };
    resources.iter().filter(|one| one["type"] == "aws_lambda_function").map(function).collect()
}

fn resources_in(values: &Value) -> Vec<&Value> {
    let mut resources = Vec::new();
    let mut modules = vec![&values["root_module"]];
    while let Some(module) = modules.pop() {
        resources.extend(module["resources"].as_array().into_iter().flatten());
        modules.extend(module["child_modules"].as_array().into_iter().flatten());
    }
    resources
}

fn variables_of_terraform(document: &Value, shown: &Value) -> Value {
    let mut changes = document["resource_changes"].as_array().into_iter().flatten();
    let change = changes.find(|one| one["address"] == shown["address"]).unwrap_or(&Value::Null);
    let mut variables = shown["values"]["environment"][0]["variables"].clone();
    for (marks, why) in [
        (
            &change["change"]["after_unknown"],
            "only the state after `terraform apply` has the value",
        ),
        (&shown["sensitive_values"], SECRET),
    ] {
        let block = &marks["environment"];
        let marks = &block[0]["variables"];
        if [block, &block[0], marks].contains(&&Value::Bool(true)) {
            return gap(why);
        }
        for (name, _) in marks.as_object().into_iter().flatten().filter(|(_, mark)| **mark == true)
        {
            let mut known = variables.as_object().cloned().unwrap_or_default();
            known.insert(name.clone(), gap(why));
            variables = known.into();
        }
    }
    variables
}

pub(super) fn of_pulumi(document: &Document, exported: &[Value]) -> Vec<Function> {
    let function = |one: &Value| {
        let inputs = &one["inputs"];
        let code = &inputs["code"];
        let source = code["path"].as_str().or(code["assets"]["."]["path"].as_str());
        let environment = without_marks(&inputs["environment"], |_| gap(SECRET));
        Function {
            name: text_of(one["outputs"].get("name").unwrap_or(&inputs["name"])),
            variables: environment.get("variables").unwrap_or(&environment).clone(),
            ..of_provider(inputs, source.map(Path::new), document)
        }
    };
    let functions = exported.iter().filter(|one| one["type"] == "aws:lambda/function:Function");
    functions.filter(|one| one["delete"] != true).map(function).collect()
}

/// The properties that Terraform and Pulumi share. Their paths are relative to the folder in which they ran.
fn of_provider(values: &Value, source: Option<&Path>, document: &Document) -> Function {
    let folders = source.map(|source| [document.folder.join(source), source.to_owned()]);
    Function {
        handler: text_of(&values["handler"]),
        runtime: text_of(&values["runtime"]),
        folders: folders.into_iter().flatten().collect(),
        has_layers: !values["layers"][0].is_null(),
        ..Function::default()
    }
}
