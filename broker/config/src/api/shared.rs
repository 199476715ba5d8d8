//! The compiled parts of an API that depend on no stage, grant or secret. All its stages share them.

use std::collections::BTreeMap;
use std::sync::Arc;

use posthorn_api_gateway::mapping::custom::CustomMapping;
use posthorn_api_gateway::model::Model;

use crate::api::{ParseContext, RawApi, model};

/// The templates, parameters and responses of each integration.
pub(super) type Mappings = BTreeMap<Arc<str>, Arc<CustomMapping>>;

#[derive(Debug)]
pub(crate) struct SharedParts {
    pub(crate) models: BTreeMap<String, Model>,
    pub(super) mappings: Mappings,
}

impl SharedParts {
    pub(super) fn validate(written: &RawApi, context: &ParseContext<'_>) -> SharedParts {
        let models = model::validate(&written.models, written.disable_schema_validation, context);
        let mappings = written.integrations.iter().filter_map(|(id, written)| {
            Some((id.clone(), written.mapping(&format!("integrations.{id}"), &context.findings)?))
        });
        SharedParts { models, mappings: mappings.collect() }
    }
}
