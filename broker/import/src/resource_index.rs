//! Finds resources by their IDs and by their parents, without a scan of all resources.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Resource, ResourceKind};

/// Resources by kind and an ID. Each list has the order of the files.
type ResourcesById<'a> = BTreeMap<(ResourceKind, &'a str), Vec<&'a Resource>>;

/// The resources of all files.
#[derive(Default)]
pub(super) struct ResourceIndex<'a> {
    /// By their own ID, which resources of different APIs may share.
    by_id: ResourcesById<'a>,
    /// By the ID of the API, route or integration that they belong to.
    by_parent: ResourcesById<'a>,
    /// The targets of all `$connect` routes.
    connect_targets: BTreeSet<&'a str>,
}

impl<'a> ResourceIndex<'a> {
    pub(super) fn new(resources: &'a [Resource]) -> ResourceIndex<'a> {
        let mut index = ResourceIndex::default();
        for resource in resources {
            index.by_id.entry((resource.kind, &resource.id)).or_default().push(resource);
            let (parent_property, _) = resource.kind.parent();
            if let Some(parent) = resource.text(parent_property) {
                index.by_parent.entry((resource.kind, parent)).or_default().push(resource);
            }
            if resource.text("route_key") == Some("$connect") {
                index.connect_targets.extend(resource.text("target"));
            }
        }
        index
    }

    /// Returns the resources of one kind that have this ID.
    pub(super) fn with_id<'s>(&'s self, kind: ResourceKind, id: &'s str) -> &'s [&'s Resource] {
        let by_id: &ResourcesById<'_> = &self.by_id;
        by_id.get(&(kind, id)).map_or(&[], Vec::as_slice)
    }

    pub(super) fn contains(&self, kind: ResourceKind, id: &str) -> bool {
        !self.with_id(kind, id).is_empty()
    }

    /// Returns the resources of one kind that belong to `parent`.
    pub(super) fn children(&self, kind: ResourceKind, parent: &'a Resource) -> &[&'a Resource] {
        self.by_parent.get(&(kind, &parent.id)).map_or(&[], Vec::as_slice)
    }

    /// Whether a `$connect` route has this target.
    pub(super) fn is_target_of_connect(&self, target: &str) -> bool {
        self.connect_targets.contains(target)
    }
}
