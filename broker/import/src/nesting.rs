//! Finds out which stacks the imported CloudFormation templates create, and which template each
//! nested stack uses.
//!
//! A *stack* is one use of a template. A template that no other one nests is one stack. Any other
//! template is one stack for each place that nests it. The parent names the nested template only by
//! a URL or a path, so this file has to match that with the files that the user has named.
//!
//! Two kinds of parameter occur here. The user *gives* values with `--parameter`. A parent *passes*
//! values to its nested stack.

use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use crate::{Note, Notes, Parameter, Parameters, ParsedFile};

/// The limit on nested stacks. Templates that nest each other several times would otherwise fill
/// the memory.
const NESTED_STACKS_MAX: usize = 500;
/// The pseudo parameters that a nested stack inherits from its parent.
pub(super) const INHERITED: [&str; 3] = ["AWS::Partition", "AWS::Region", "AWS::AccountId"];

/// One stack that is created from a template.
pub(super) struct StackInstance<'a> {
    /// The index of the template.
    pub(super) file: usize,
    /// The index of the parent's instance, and this stack's logical ID there.
    pub(super) parent: Option<(usize, &'a str)>,
    /// The logical IDs of the stacks that lead to it, each followed by a slash.
    pub(super) path: String,
    /// The values that the user has supplied for this stack's references.
    pub(super) parameters: Parameters,
}

/// A resource that nests a template. `parent` and `child` are indices of templates.
#[derive(Clone, Copy)]
struct NestingLink<'a> {
    parent: usize,
    id: &'a str,
    /// The resource, as the parent's template has it.
    written: &'a Value,
    child: usize,
}

pub(super) fn is_nested_stack(resource: &Value) -> bool {
    resource["Type"] == "AWS::CloudFormation::Stack"
        || resource["Type"] == "AWS::Serverless::Application"
}

/// Returns all stacks that the templates create. Parents come before their children.
pub(super) fn instances<'a>(
    templates: &[&'a ParsedFile],
    notes: &mut Notes,
) -> Vec<StackInstance<'a>> {
    let nestings = find_links(templates, notes);
    let mut instances = Vec::new();
    // The roots are the templates that no other template nests.
    for (file, template) in templates.iter().enumerate() {
        if nestings.iter().all(|link| link.child != file) {
            instances.push(StackInstance {
                file,
                parent: None,
                path: String::new(),
                parameters: template.parameters.clone(),
            });
        }
    }

    // Add their children, breadth first.
    let count_max = instances.len() + NESTED_STACKS_MAX;
    let mut parent_index = 0;
    while let Some(file) = instances.get(parent_index).map(|parent| parent.file) {
        for link in nestings.iter().filter(|link| link.parent == file) {
            if instances.len() == count_max {
                let text = format!(
                    "there are more than {NESTED_STACKS_MAX} nested stacks, or templates nest each other"
                );
                notes.errors.push(Note::new(&templates[file].address(link.id), "", text));
                return Vec::new();
            }
            instances.push(StackInstance {
                file: link.child,
                parent: Some((parent_index, link.id)),
                path: format!("{}{}/", instances[parent_index].path, link.id),
                parameters: parameters_for(link, templates, &instances, parent_index),
            });
        }
        parent_index += 1;
    }

    // A template that no root leads to is part of a cycle, or is nested below one.
    if let Some(link) =
        nestings.iter().find(|link| instances.iter().all(|instance| instance.file != link.parent))
    {
        let address = templates[link.parent].address(link.id);
        notes.errors.push(Note::new(&address, "", "templates nest each other"));
    }
    instances
}

/// Returns the nested stacks whose templates are among the files.
fn find_links<'a>(templates: &[&'a ParsedFile], notes: &mut Notes) -> Vec<NestingLink<'a>> {
    let mut links = Vec::new();
    // The nested stacks whose template is not among the files, with the parameters that they are
    // passed.
    let mut unmatched = Vec::new();
    for (parent, template) in templates.iter().enumerate() {
        let resources = template.content["Resources"].as_object().into_iter().flatten();
        for (id, written) in resources.filter(|(_, written)| is_nested_stack(written)) {
            match template_of(templates, parent, id) {
                Ok(Some(child)) => links.push(NestingLink { parent, id, written, child }),
                Ok(None) => unmatched.push((parent, id, &written["Properties"]["Parameters"])),
                Err(note) => notes.errors.push(note),
            }
        }
    }

    for (child, template) in templates.iter().enumerate() {
        let uses: Vec<_> = links.iter().filter(|link| link.child == child).copied().collect();
        for (parent, id, passed) in &unmatched {
            // A template that nothing seems to nest may really belong to an unmatched stack. It
            // would then be read with its defaults instead of the passed parameters. That is an
            // error if it could change who may connect.
            if uses.is_empty()
                && *parent != child
                && let Some(name) = auth_parameter_with_wrong_default(template, passed)
            {
                let text = format!(
                    "decides who may connect, and the nested stack {id} may replace its default: add \
                     --parameter '{id}.Template=FILE', or --parameter '{name}=VALUE'"
                );
                notes.errors.push(Note::new(&template.address(name), "", text));
            }
        }
        // If the user has given a value that fits only one use of the template, read the template
        // as a single stack of its own.
        if let Some(name) = given_for_one_use(templates, &uses) {
            let text = format!(
                "differs between the nested stacks, but has one given value, so the file is read as one separate \
                 stack. To set it for a nested stack, use --parameter '{}/{name}=VALUE'",
                uses[0].id
            );
            notes.warn_of_cause(Note::new(&template.address(name), "", text));
            links.retain(|link| link.child != child);
        }
    }
    links
}

/// Returns the name of a parameter that controls a route's authorization, and that would wrongly
/// get its default. That is the case if the `passed` parameters fit the template and have another
/// value for it, and the user has given none.
fn auth_parameter_with_wrong_default<'a>(
    template: &ParsedFile,
    passed: &'a Value,
) -> Option<&'a String> {
    let resources = template.content["Resources"].as_object()?;
    // Collect the text of all properties that control authorization, to search it for names of
    // parameters. If they depend on conditions, add those too.
    let properties = resources.values().flat_map(|resource| {
        ["AuthorizationType", "ApiKeyRequired"].map(|name| &resource["Properties"][name])
    });
    let mut authorization_text: String = properties.map(Value::to_string).collect();
    if authorization_text.contains("Fn::If") {
        authorization_text += &template.content["Conditions"].to_string();
    }

    if !accepts_parameters(template, passed) {
        return None;
    }
    for (name, value) in passed.as_object()? {
        let default = template.content["Parameters"][name].get("Default");
        if default.is_some_and(|default| default != value)
            && template.parameters.peek(name).is_none()
            && authorization_text.contains(&format!("\"{name}\""))
        {
            return Some(name);
        }
    }
    None
}

/// Returns the index of the template that the nested stack `id` uses. Tries the user's choice, the
/// name of the deployed stack, a relative path, and the end of a URL, in that order.
fn template_of(templates: &[&ParsedFile], parent: usize, id: &str) -> Result<Option<usize>, Note> {
    let parent_template = templates[parent];
    // Finds the only other template that fits. Several matches count as none.
    let find_unique = |fits: &dyn Fn(&ParsedFile) -> bool| {
        let mut found = (0..templates.len()).filter(|at| *at != parent && fits(templates[*at]));
        match (found.next(), found.next()) {
            (Some(index), None) => Some(index),
            _ => None,
        }
    };

    if let Some(chosen) = parent_template.parameters.get(&format!("{id}.Template")) {
        let text = format!("name `{chosen}` once among the files to import");
        let found = find_unique(&|other| path_of(other) == normalized(Path::new(chosen)));
        return found
            .map(Some)
            .ok_or_else(|| Note::new(&parent_template.address(id), "template", text));
    }

    // The user may have given the ARN of the deployed nested stack, which contains its name:
    // arn:aws:cloudformation:eu-west-1:123456789012:stack/chat-Routes-1X/…
    if let Some(name) = parent_template.parameters.get(id).and_then(|arn| arn.split('/').nth(1))
        && let Some(found) = find_unique(&|other| {
            other.parameters.get("AWS::StackName").is_some_and(|given| given == name)
        })
    {
        return Ok(Some(found));
    }

    let resource = &parent_template.content["Resources"][id];
    let properties = &resource["Properties"];
    // The CDK records the template's local path in the metadata. Otherwise, a CloudFormation stack
    // has a `TemplateURL`, and a serverless application has a `Location`.
    let location = resource["Metadata"].get("aws:asset:path").or(properties.get("TemplateURL"));
    let location = location.unwrap_or(&properties["Location"]);
    if let Some(relative) = location.as_str().filter(|text| !text.contains("://")) {
        let path =
            normalized(&path_of(parent_template).with_file_name(relative.replace('\\', "/")));
        return Ok(find_unique(&|other| path_of(other) == path));
    }
    // The file name follows the last `/` of the URL, or the last `${…}` in it.
    let name = end_of(location).and_then(|url| url.rsplit(['/', '}']).next());
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
    Ok(find_unique(&|other| {
        path_of(other).ends_with(name) && accepts_parameters(other, &properties["Parameters"])
    }))
}

/// Returns the last part of a string that `Fn::Join` or `Fn::Sub` may put together.
fn end_of(written: &Value) -> Option<&str> {
    if let Some(parts) = written["Fn::Join"][1].as_array() {
        return end_of(parts.last()?);
    }
    written.as_str().or(written["Fn::Sub"].as_str()).or(written["Fn::Sub"][0].as_str())
}

/// Whether CloudFormation would create a stack of this template with these parameters.
fn accepts_parameters(template: &ParsedFile, passed: &Value) -> bool {
    let declared = &template.content["Parameters"];
    let mut passed_values = passed.as_object().into_iter().flatten();
    let mut declarations = declared.as_object().into_iter().flatten();
    passed_values.all(|(name, _)| declared.get(name).is_some())
        && declarations
            .all(|(name, declaration)| passed.get(name).or(declaration.get("Default")).is_some())
}

/// Returns the name of a given value that cannot be right for all uses of one template: it names
/// one of the template's resources, or a parameter for which the uses pass different values.
/// Returns `None` if the template has fewer than two uses.
fn given_for_one_use<'a>(
    templates: &[&'a ParsedFile],
    uses: &[NestingLink<'_>],
) -> Option<&'a String> {
    let [first, _, ..] = uses else { return None };
    let child = templates[first.child];
    let differs = |name: &str, given: &Parameter| {
        let passed = &first.written["Properties"]["Parameters"][name];
        uses.iter().any(|other| other.written["Properties"]["Parameters"][name] != *passed)
            && !is_meant_for(templates[first.parent], name, given)
    };
    let (name, _) = child.parameters.iter().find(|(name, given)| {
        child.content["Resources"].get(name).is_some() || differs(name, given)
    })?;
    Some(name)
}

/// Returns the user-supplied values that apply to a nested stack. `parent` is an index of
/// `instances`.
fn parameters_for(
    link: &NestingLink<'_>,
    templates: &[&ParsedFile],
    instances: &[StackInstance<'_>],
    parent: usize,
) -> Parameters {
    let mut given = templates[link.child].parameters.clone();
    let passed = &link.written["Properties"]["Parameters"];
    // A `--parameter` applies to all files. If its value is meant for a parameter of an ancestor,
    // it must not override the value that is passed to the child under the same name.
    let parent_of = |index: &usize| instances[*index].parent.map(|(parent, _)| parent);
    for ancestor in std::iter::successors(Some(parent), parent_of) {
        let template = templates[instances[ancestor].file];
        given.retain(|name, value| {
            passed.get(name).is_none() || !is_meant_for(template, name, value)
        });
    }
    // A value named `ID/NAME` is for the nested stack `ID`.
    for (name, value) in instances[parent].parameters.iter() {
        if let Some(name) = name.strip_prefix(link.id).and_then(|rest| rest.strip_prefix('/')) {
            given.insert(name, value.clone());
        } else if INHERITED.contains(&name.as_str()) && given.peek(name).is_none() {
            given.insert(name, value.clone());
        }
    }
    given
}

/// Whether the user has supplied this value for a parameter that the template declares.
fn is_meant_for(template: &ParsedFile, name: &str, value: &Parameter) -> bool {
    template.content["Parameters"].get(name).is_some()
        && template.parameters.peek(name).is_some_and(|given| given.peek() == value.peek())
}

fn path_of(template: &ParsedFile) -> PathBuf {
    normalized(Path::new(template.name.as_deref().unwrap_or_default()))
}

/// Makes a path absolute, and resolves `.` and `..` without the file system.
pub(super) fn normalized(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut normal = PathBuf::new();
    for step in path.components().filter(|step| *step != Component::CurDir) {
        if step == Component::ParentDir && normal.file_name().is_some() {
            normal.pop();
        } else {
            normal.push(step);
        }
    }
    normal
}
