//! Warns of settings that are accepted, but have no effect.

use serde_json::Value;

use crate::RawApiFile;
use crate::output::schema::{API_FILE, member_schema, resolve};
use crate::parsing::error::Fault;
use crate::parsing::findings::ScopedFindings;

/// Warns of each setting that is written, but marked as `x-ignored`.
pub(crate) fn warn_of_ignored(raw: &RawApiFile, findings: &ScopedFindings<'_>) {
    let tree = serde_json::to_value(raw).unwrap_or_default();
    warn_of_ignored_in("", &API_FILE, &tree, findings);
}

/// Warns of the ignored settings in `value`, whose key path is `place`. The warning repeats the
/// setting's description.
fn warn_of_ignored_in(place: &str, part: &Value, value: &Value, findings: &ScopedFindings<'_>) {
    let description = part["description"].as_str().unwrap_or_default();
    let part = resolve(&API_FILE, part);
    match value {
        Value::Null => (),
        _ if part["x-ignored"] == true => {
            // Turn the description, such as "Has no effect: ...", into a phrase that follows the
            // key.
            let reason = description.trim_end_matches('.').replacen("Has no", "has no", 1);
            findings.warn(Fault::new(place, reason));
        }
        Value::Object(members) => {
            for (name, member) in members {
                let inner = member_schema(part, name);
                let place = format!("{place}.{name}");
                warn_of_ignored_in(place.trim_start_matches('.'), inner, member, findings);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                warn_of_ignored_in(&format!("{place}[{index}]"), &part["items"], item, findings);
            }
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => (),
    }
}
