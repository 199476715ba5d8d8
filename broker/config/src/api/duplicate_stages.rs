//! Warns if several APIs have a stage of the same name.
//!
//! A *stage* is one instance of an API, such as `chat/prod`. Clients reach it at the long path
//! `/chat/prod`, or at the short path `/prod`. If several APIs have a stage `prod`, the short path
//! is ambiguous and leads to none of them. A node with a `default_api` has no such paths.

use std::collections::BTreeMap;
use std::path::Path;

use crate::api::Api;
use crate::api::api_file::ApiFile;
use crate::parsing::error::Fault;
use crate::parsing::findings::Findings;

/// Records a warning for each API that repeats a stage name of an earlier API.
pub(crate) fn warn(files: &[ApiFile], findings: &Findings) {
    // An API that is served only at its custom domain names does not use these paths.
    let apis: Vec<(&Path, &Api)> = files
        .iter()
        .flat_map(|file| file.apis.iter().map(|api| (&*file.path, &**api)))
        .filter(|(_, api)| !api.disable_execute_api_endpoint)
        .collect();

    let mut first_with_stage = BTreeMap::new();
    for (index, (file, api)) in apis.iter().enumerate() {
        let mut duplicates = Vec::new();
        for name in api.stages.keys() {
            let first = *first_with_stage.entry(name).or_insert(index);
            if first == index {
                continue;
            }
            let (other_file, other) = &apis[first];
            let in_other_file = if other_file == file {
                String::new()
            } else {
                format!(" in {}", other_file.display())
            };
            duplicates.push(format!("`{}` also has a stage `{name}`{in_other_file}", other.id));
        }
        if !duplicates.is_empty() {
            let message = format!(
                "{}, so clients of these APIs need the path `/{{api}}/{{stage}}` instead of \
                 `/{{stage}}`. Calls of `@groups` and `@users` also need the long path if the caller has \
                 permissions for several of these APIs. The nodes' `default_api` lets one API keep the \
                 short path",
                duplicates.join(", and ")
            );
            findings.in_file(file).warn(Fault::new(format!("apis.{}.stages", api.id), message));
        }
    }
}
