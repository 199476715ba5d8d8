//! Finds the template of each nested stack among the named files.
//!
//! A template that no other one nests is one stack. Any other is one stack for each place that nests it.

use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use crate::{Document, Note, Notes, Parameters};

/// Templates that nest each other several times would otherwise fill the memory.
const NESTED_STACKS_MAX: usize = 500;
/// A nested stack has the same values for these as its parent.
pub(super) const INHERITED: [&str; 3] = ["AWS::Partition", "AWS::Region", "AWS::AccountId"];

/// One use of a template.
pub(super) struct Instance<'a> {
    /// The index of the template.
    pub(super) file: usize,
    /// The index of the parent's instance, and this stack's logical ID there.
    pub(super) parent: Option<(usize, &'a str)>,
    /// The logical IDs of the stacks that lead to it, each followed by a slash.
    pub(super) path: String,
    pub(super) given: Parameters,
}

/// A resource that nests a template. `parent` and `child` are indices of templates.
#[derive(Clone, Copy)]
struct Link<'a> {
    parent: usize,
    id: &'a str,
    written: &'a Value,
    child: usize,
}

pub(super) fn is_nested_stack(resource: &Value) -> bool {
    resource["Type"] == "AWS::CloudFormation::Stack"
        || resource["Type"] == "AWS::Serverless::Application"
}

/// Parents come before their children.
pub(super) fn instances<'a>(templates: &[&'a Document], notes: &mut Notes) -> Vec<Instance<'a>> {
    let links = links(templates, notes);
    let mut all = Vec::new();
    for (file, template) in templates.iter().enumerate() {
        if links.iter().all(|link| link.child != file) {
            let given = template.given.clone();
            all.push(Instance { file, parent: None, path: String::new(), given });
        }
    }
    let count_max = all.len() + NESTED_STACKS_MAX;
    let mut next = 0;
    while let Some(file) = all.get(next).map(|parent| parent.file) {
        for link in links.iter().filter(|link| link.parent == file) {
            if all.len() == count_max {
                let text = format!(
                    "there are more than {NESTED_STACKS_MAX} nested stacks, or templates nest each other"
                );
                notes.errors.push(Note::new(&templates[file].address(link.id), "", text));
                return Vec::new();
            }
            all.push(Instance {
                file: link.child,
                parent: Some((next, link.id)),
                path: format!("{}{}/", all[next].path, link.id),
                given: given_to(link, templates, &all, next),
            });
        }
        next += 1;
    }
    if let Some(link) = links.iter().find(|link| all.iter().all(|one| one.file != link.parent)) {
        let address = templates[link.parent].address(link.id);
        notes.errors.push(Note::new(&address, "", "templates nest each other"));
    }
    all
}

fn links<'a>(templates: &[&'a Document], notes: &mut Notes) -> Vec<Link<'a>> {
    let mut links = Vec::new();
    let mut unread = Vec::new();
    for (parent, template) in templates.iter().enumerate() {
        let resources = template.content["Resources"].as_object().into_iter().flatten();
        for (id, written) in resources.filter(|(_, written)| is_nested_stack(written)) {
            match template_of(templates, parent, id) {
                Ok(Some(child)) => links.push(Link { parent, id, written, child }),
                Ok(None) => unread.push((parent, id, &written["Properties"]["Parameters"])),
                Err(note) => notes.errors.push(note),
            }
        }
    }
    for (child, template) in templates.iter().enumerate() {
        let uses: Vec<_> = links.iter().filter(|link| link.child == child).copied().collect();
        for (_, id, passed) in
            unread.iter().filter(|(parent, ..)| uses.is_empty() && *parent != child)
        {
            if let Some(name) = guard_with_wrong_default(template, passed) {
                let text = format!(
                    "decides who may connect, and the nested stack {id} may replace its default: add \
                     --parameter '{id}.Template=FILE', or --parameter '{name}=VALUE'"
                );
                notes.errors.push(Note::new(&template.address(name), "", text));
            }
        }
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

/// A parameter for a route's authorization that would get its default, although a stack that fits the template passes
/// another value.
fn guard_with_wrong_default<'a>(template: &Document, passed: &'a Value) -> Option<&'a String> {
    let resources = template.content["Resources"].as_object()?;
    let guards = resources.values().flat_map(|one| {
        ["AuthorizationType", "ApiKeyRequired"].map(|name| &one["Properties"][name])
    });
    let mut guards: String = guards.map(Value::to_string).collect();
    if guards.contains("Fn::If") {
        guards += &template.content["Conditions"].to_string();
    }
    let is_wrong = |(name, value): &(&String, &Value)| {
        let default = template.content["Parameters"][name].get("Default");
        default.is_some_and(|default| default != *value)
            && !template.given.contains_key(*name)
            && guards.contains(&format!("\"{name}\""))
    };
    let passed = passed.as_object().filter(|_| accepts(template, passed))?;
    passed.iter().find(is_wrong).map(|(name, _)| name)
}

/// Tries the user's choice, the name of the deployed stack, a relative path, and the end of a URL.
fn template_of(templates: &[&Document], parent: usize, id: &str) -> Result<Option<usize>, Note> {
    let own = templates[parent];
    let only = |fits: &dyn Fn(&Document) -> bool| {
        let mut found = (0..templates.len()).filter(|at| *at != parent && fits(templates[*at]));
        found.next().filter(|_| found.next().is_none())
    };
    if let Some(chosen) = own.given.get(&format!("{id}.Template")) {
        let text = format!("name `{chosen}` once among the files to import");
        let found = only(&|other| path_of(other) == normalized(Path::new(chosen)));
        return found.map(Some).ok_or_else(|| Note::new(&own.address(id), "template", text));
    }
    // arn:aws:cloudformation:eu-west-1:123456789012:stack/chat-Routes-1X/…
    if let Some(name) = own.given.get(id).and_then(|arn| arn.split('/').nth(1))
        && let Some(found) =
            only(&|other| other.given.get("AWS::StackName").is_some_and(|own| own == name))
    {
        return Ok(Some(found));
    }
    let written = &own.content["Resources"][id];
    let properties = &written["Properties"];
    let location = written["Metadata"].get("aws:asset:path").or(properties.get("TemplateURL"));
    let location = location.unwrap_or(&properties["Location"]);
    if let Some(relative) = location.as_str().filter(|text| !text.contains("://")) {
        let path = normalized(&path_of(own).with_file_name(relative.replace('\\', "/")));
        return Ok(only(&|other| path_of(other) == path));
    }
    let name = end_of(location).and_then(|url| url.rsplit(['/', '}']).next());
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
    Ok(only(&|other| path_of(other).ends_with(name) && accepts(other, &properties["Parameters"])))
}

/// The last part of a string that functions may put together.
fn end_of(written: &Value) -> Option<&str> {
    if let Some(parts) = written["Fn::Join"][1].as_array() {
        return end_of(parts.last()?);
    }
    written.as_str().or(written["Fn::Sub"].as_str()).or(written["Fn::Sub"][0].as_str())
}

/// Whether CloudFormation would create a stack of this template with these parameters.
fn accepts(template: &Document, passed: &Value) -> bool {
    let declared = &template.content["Parameters"];
    let has_value =
        |(name, one): (&String, &Value)| passed.get(name).or(one.get("Default")).is_some();
    passed.as_object().into_iter().flatten().all(|(name, _)| declared.get(name).is_some())
        && declared.as_object().into_iter().flatten().all(has_value)
}

/// A name with a given value that cannot be right for all uses of one template.
fn given_for_one_use<'a>(templates: &[&'a Document], uses: &[Link<'_>]) -> Option<&'a String> {
    let [first, _, ..] = uses else { return None };
    let child = templates[first.child];
    let differs = |name: &String| {
        let passed = &first.written["Properties"]["Parameters"][name];
        uses.iter().any(|other| other.written["Properties"]["Parameters"][name] != *passed)
            && !is_meant_for(templates[first.parent], name, &child.given[name])
    };
    child.given.keys().find(|name| child.content["Resources"].get(name).is_some() || differs(name))
}

/// The user's values for a nested stack. `parent` is an index of `all`.
fn given_to(
    link: &Link<'_>,
    templates: &[&Document],
    all: &[Instance<'_>],
    parent: usize,
) -> Parameters {
    let mut given = templates[link.child].given.clone();
    let passed = &link.written["Properties"]["Parameters"];
    // An option applies to all files. But a parent may pass another value under the name of its own parameter.
    for above in std::iter::successors(Some(parent), |at| Some(all[*at].parent?.0)) {
        let above = templates[all[above].file];
        given.retain(|name, value| passed.get(name).is_none() || !is_meant_for(above, name, value));
    }
    for (name, value) in &all[parent].given {
        if let Some(name) = name.strip_prefix(link.id).and_then(|rest| rest.strip_prefix('/')) {
            given.insert(name.to_owned(), value.clone());
        } else if INHERITED.contains(&name.as_str()) {
            given.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
    given
}

fn is_meant_for(template: &Document, name: &str, value: &str) -> bool {
    template.content["Parameters"].get(name).is_some()
        && template.given.get(name).is_some_and(|own| own == value)
}

fn path_of(template: &Document) -> PathBuf {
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
