//! Compiles one stage of an uploaded API into its settings.
//!
//! A *deployment* is an API that a team uploads to the running cluster. Its *document* is the API's
//! definition. A *stage* is one instance of the API, such as `chat/prod`. The stage must stay
//! within the API's *grant*, in which the operator lists what the API may call and read.
//!
//! Each *model* of a document is a JSON schema for messages. The stages of a document share its
//! compiled models and templates.
//!
//! A document is not in a file, so its errors and warnings have an empty path.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use posthorn_types::message::topic::Audience;
use serde_json::Value;

use crate::Config;
use crate::api::api_file::RawApiFile;
use crate::api::{Ambiguities, Api, ConcurrencyLimits, ParseContext, SharedParts};
use crate::deployed::document::Document;
use crate::deployed::footprint::Footprint;
use crate::deployed::grants::Grant;
use crate::deployed::migration;
use crate::deployed::rights::DefinitionRights;
use crate::parsing::error::{ConfigError, Fault};
use crate::parsing::findings::{ConfigErrors, Findings};
use crate::parsing::source;

/// The compiled regular expressions in the models of a stage share this memory equally.
const PATTERNS_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The size of a history rule without its API ID, stage name and pattern.
const RULE_BYTES: usize = 48;

/// A deployed stage that the node can serve.
pub struct CompiledStage {
    /// The API with only this stage.
    pub api: Arc<Api>,
    /// The API as it was written, without credentials, models and stages. It is safe to show.
    pub masked: Arc<Value>,
    /// The problems that do not keep the stage from being served. The shared models and templates
    /// are compiled only once, with the first stage. So only that stage has the warnings about
    /// them.
    pub warnings: Vec<ConfigError>,
    pub footprint: Footprint,
    /// The models and templates, which all stages of the document share.
    shared: Arc<OnceLock<SharedParts>>,
}

impl CompiledStage {
    /// An upper bound for the size of the stage's *history rules* in messages between nodes. Each
    /// rule has a pattern for the groups or users whose messages are kept.
    pub fn rule_bytes(&self) -> usize {
        let mut bytes = 0;
        for (name, stage) in &self.api.stages {
            for (audience, _) in stage.topics.histories() {
                if let Audience::Group(pattern) | Audience::User(pattern) = audience {
                    bytes += RULE_BYTES + self.api.id.len() + name.len() + pattern.len();
                }
            }
        }
        bytes
    }
}

/// Compiles one stage of a document. Blocks, because it reads secrets.
///
/// The result shares the models and templates of `sibling`, which must be a stage of the same
/// document.
pub fn compile(
    document: &Document,
    stage: &str,
    config: &Config,
    sibling: Option<&CompiledStage>,
) -> Result<CompiledStage, ConfigErrors> {
    // Keep only the requested stage. If no stage is left, the document does not have it.
    let document = document.for_stage(stage);
    let findings = Findings::default();
    let key = format!("apis.{}", document.api_id());
    let api_findings = findings.at(Path::new(""), &key);
    if document.stages().is_empty() {
        let message = "is missing: add the stage to the document, with { clients: [plain] } for plain WebSockets";
        api_findings.error(Fault::new(format!("stages.{stage}"), message));
    }

    let grant = config.grants.of(document.api_id());
    let grant = api_findings
        .ok_or_report(grant.ok_or_else(|| Fault::new("", "has no grant in deployed_apis")));

    let shared = sibling.map(|sibling| sibling.shared.clone()).unwrap_or_default();
    let api = grant.and_then(|grant| {
        let rights = DefinitionRights::Deployed { grant, aws: &config.aws };
        let api = validate(&document, rights, config.size.call_limits(), &shared, &findings)?;

        // Validation has not given these warnings, because they need the node's configuration as
        // well as the document.
        for warning in api.step_limit_warnings(&config.edge) {
            findings.in_file(Path::new("")).warn(warning);
        }

        for fault in api.ambiguities.errors(&api.id, &config.principals) {
            api_findings.warn_additionally(fault);
        }

        api_findings.ok_or_report(with_grant(api, grant))
    });

    let (api, warnings) = findings.finish(api)?;

    let masked =
        sibling.map_or_else(|| Arc::new(masked(&document)), |sibling| sibling.masked.clone());
    let models = shared.get().into_iter().flat_map(|parts| parts.models.values());
    let footprint = Footprint::estimate(&document, stage, models);
    Ok(CompiledStage { api: Arc::new(api), masked, warnings, footprint, shared })
}

/// Applies the rules from which stored documents are exempt to a new document for these `stages`.
/// The nodes cannot do that when they try the document, because they read it like a stored one.
pub fn check_new(
    document: &Document,
    stages: &[String],
    config: &Config,
) -> Result<(), ConfigErrors> {
    // The migration would hide these errors. All stages share them.
    if let Some(stage) = stages.first()
        && migration::migrate(&mut document.api().clone()).is_some()
    {
        compile(document, stage, config, None)?;
    }

    let id = document.api_id();
    let findings = Findings::default();
    let key = format!("apis.{id}");
    let mut tree = document.to_tree();
    if let Some(Value::Object(all)) = tree["apis"][id].get_mut("stages") {
        let requested: BTreeSet<_> = stages.iter().collect();
        all.retain(|name, _| requested.contains(name));
    }
    // `Document::parse` has reported the errors of reading.
    if let Some(file) = source::read_tree::<RawApiFile>(&mut tree, "", drop) {
        let ambiguities = file.apis.values().map(Ambiguities::find);
        for fault in ambiguities.flat_map(|found| found.errors(id, &config.principals)) {
            findings.at(Path::new(""), &key).error(fault);
        }
    }
    findings.finish(Some(())).map(drop)
}

/// Validates the API of a document. Takes the models and templates from `shared`, or else stores
/// them there. Returns `None` if the document cannot be parsed, or has a setting of an earlier
/// release that blocks a stage.
pub(super) fn validate(
    document: &Document,
    rights: DefinitionRights<'_>,
    call_limits: ConcurrencyLimits,
    shared: &OnceLock<SharedParts>,
    findings: &Findings,
) -> Option<Api> {
    let key = format!("apis.{}", document.api_id());
    let api_findings = findings.at(Path::new(""), &key);
    for stage in document.stages() {
        if let Some(fault) = migration::blocking_fault(document.api(), &stage) {
            api_findings.error(fault);
            return None;
        }
        if let Some(warning) = document.migration_warning(&stage) {
            api_findings.warn_additionally(Fault::new(format!("stages.{stage}"), warning));
        }
    }

    let report = |fault| findings.in_file(Path::new("")).error(fault);
    // `read_tree` uses the source text to recover a value's spelling, such as `1.10` where a string
    // is needed. A document is already parsed, and has no such text.
    let no_text = "";
    let raw_file = source::read_tree::<RawApiFile>(&mut document.to_tree(), no_text, report)?;
    let (id, raw) = raw_file.apis.first_key_value()?;
    let context = ParseContext {
        rights,
        pattern_bytes_max: PATTERNS_BYTES_MAX / document.model_pattern_count().max(1),
        call_limits,
        shared,
        findings: api_findings,
    };
    Some(Api::validate(id.clone(), raw, &context))
}

/// Returns the value of [`CompiledStage::masked`].
fn masked(document: &Document) -> Value {
    let mut api = document.masked();
    if let Some(sections) = api.as_object_mut() {
        sections.retain(|name, _| name != "models" && name != "stages");
    }
    api
}

/// Applies the settings of an API that belong to its grant.
///
/// These are `history_bytes_max` and `disable_execute_api_endpoint`. A document may repeat them, so
/// that an API file can be deployed unchanged. But it may not ask for more than the grant sets.
fn with_grant(api: Api, grant: &Grant) -> Result<Api, Fault> {
    let Grant { history_bytes_max, disable_execute_api_endpoint, .. } = *grant;
    let message =
        "belongs to the grant in deployed_apis: remove it, or ask the operator to set it there";
    // `None` is less than every number, so any value exceeds a grant that sets none.
    if api.history_bytes_max > history_bytes_max {
        return Err(Fault::new("history_bytes_max", message));
    }
    if api.disable_execute_api_endpoint && !disable_execute_api_endpoint {
        return Err(Fault::new("disable_execute_api_endpoint", message));
    }
    Ok(Api { disable_execute_api_endpoint, history_bytes_max, ..api })
}
