//! Rejects the nulls and repetitions that would make a call reach more than its caller intended.
//!
//! Protobuf takes `null` for an absent field, and the last of two fields with one name. A null list of exceptions is
//! no mistake: Go writes an empty list in that way.

use posthorn_config::api::LegacyBehaviour;
use posthorn_engine::gateway::Gateway;
use prost_reflect::{FieldDescriptor, MessageDescriptor};

use crate::grpc_status::BadRequest;
use crate::legacy;

const AUDIENCE: &str = "posthorn.v1.Audience";
/// Without these fields of an audience, the call fails by itself.
const REQUIRED: [&str; 2] = ["api_id", "stage"];
/// If they are absent, they mean node 0.
const NODE_IDS: [&str; 2] =
    ["posthorn.v1.DrainNodeRequest.node_id", "posthorn.v1.RemoveNodeRequest.node_id"];
/// Without it, an older value replaces a newer one.
const VERSION: &str = "posthorn.v1.PublishRequest.version";
/// Their audiences have neither filters nor exceptions, so a null there changes nothing.
const UNFILTERED: [&str; 4] =
    ["WatchMembersRequest", "ReadHistoryRequest", "ReadValuesRequest", "DeleteHistoryRequest"];

/// Each fault has one of these in its text. An escape can hide the name of a field.
const SIGNS: [&str; 4] = ["null", "filter", "except", "\\u"];

#[derive(PartialEq, Eq)]
pub(super) enum Presence {
    Null,
    Value,
    /// Only for the names of an API and a stage.
    Text(String),
}

/// Follows the fields of one JSON object.
#[derive(Default)]
pub(super) struct Nulls {
    is_audience: bool,
    takes_filters: bool,
    api: String,
    stage: String,
    has_null_filter: bool,
    has_selector: bool,
    null_selector: Option<String>,
    /// The numbers of the audience's fields that leave out connections.
    filters: Vec<u32>,
    fault: Option<String>,
}

/// Whether this JSON certainly has no such nulls or repetitions.
pub(super) fn are_absent(json: &str) -> bool {
    !SIGNS.iter().any(|sign| json.contains(sign))
}

impl Nulls {
    /// `message` is `request` or a part of it.
    pub(super) fn new(request: &MessageDescriptor, message: &MessageDescriptor) -> Nulls {
        Nulls {
            is_audience: message.full_name() == AUDIENCE,
            takes_filters: !UNFILTERED.contains(&request.name()),
            ..Nulls::default()
        }
    }

    pub(super) fn names_stage(&self, field: &FieldDescriptor) -> bool {
        self.is_audience && REQUIRED.contains(&field.name())
    }

    /// `name` is the field's name as the request spells it.
    pub(super) fn on_field(&mut self, field: &FieldDescriptor, name: &str, presence: Presence) {
        let is_null = presence == Presence::Null;
        if is_null && NODE_IDS.contains(&field.full_name()) {
            self.fault = Some(format!("{name} is null. Name a node"));
        }
        if is_null && field.full_name() == VERSION {
            self.fault = Some(format!("{name} is null. If the value has none, leave it out"));
        }
        match presence {
            Presence::Text(api) if field.name() == "api_id" => self.api = api,
            Presence::Text(stage) => self.stage = stage,
            Presence::Null | Presence::Value => (),
        }
        if !self.is_audience || REQUIRED.contains(&field.name()) {
            return;
        }
        if field.containing_oneof().is_some_and(|oneof| !oneof.is_synthetic()) {
            self.has_selector |= !is_null;
            self.null_selector.get_or_insert_with(|| name.to_owned());
        } else if self.filters.contains(&field.number()) {
            self.fault = Some(format!("audience.{name} is repeated. Write it once"));
        } else {
            self.has_null_filter |= is_null && self.takes_filters && !field.is_list();
            self.filters.push(field.number());
        }
    }

    pub(super) fn finish(mut self, gateway: Option<&Gateway>) -> Result<(), BadRequest> {
        let allows_null = |gateway: &Gateway| {
            legacy::is_kept_by_stage(gateway, &self.api, &self.stage, LegacyBehaviour::NullFilters)
        };
        if self.has_null_filter && !gateway.is_some_and(allows_null) {
            self.fault = Some("audience.filter is null. If there is none, leave it out".to_owned());
        }
        let selector = self.null_selector.filter(|_| !self.has_selector).map(|name| {
            format!("audience.{name} is null. To select all connections, leave it out")
        });
        selector.or(self.fault).map_or(Ok(()), |fault| Err(BadRequest::Malformed(fault)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::descriptors;

    #[test]
    fn each_field_that_leaves_out_connections_is_a_sign() {
        let publish = descriptors::method_at("/posthorn.v1.GroupService/Publish").unwrap();
        let audience = publish.parent_pool().get_message_by_name(AUDIENCE).unwrap();
        let is_selector = |field: &FieldDescriptor| {
            field.containing_oneof().is_some_and(|oneof| !oneof.is_synthetic())
        };
        for field in audience.fields() {
            let is_filter = !REQUIRED.contains(&field.name()) && !is_selector(&field);
            assert_eq!(!are_absent(field.name()), is_filter, "{}", field.name());
            assert_eq!(!are_absent(field.json_name()), is_filter, "{}", field.name());
        }
        assert!(!are_absent(r#"{"\u0066ilter":""}"#));
    }
}
