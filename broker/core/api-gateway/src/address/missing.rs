//! Reserves the addresses of API files of which this node has no valid version.
//!
//! Other nodes may serve such a file. So an address whose meaning depends on it leads to no stage
//! here, even if only one of this node's stages fits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::address::{Addresses, DomainName, Target, canonical, first_segment, stage_name};

/// The names in these files, as far as the node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Missing {
    /// The stages of each API. `None` means that it may have any.
    pub apis: BTreeMap<Arc<str>, Option<BTreeSet<String>>>,
    pub domains: BTreeSet<DomainName>,
}

impl Addresses {
    pub fn with_missing(mut self, missing: Missing) -> Addresses {
        self.domains.extend(missing.domains.iter().map(|name| (name.clone(), BTreeMap::new())));
        Addresses { missing, ..self }
    }

    pub fn missing_apis(&self) -> impl Iterator<Item = &Arc<str>> {
        self.missing.apis.keys()
    }

    /// Case matters only between IDs that differ in nothing else.
    pub fn is_missing_api(&self, api: &str) -> bool {
        self.missing_apis().any(|id| id.eq_ignore_ascii_case(api)) && !self.apis.contains_key(api)
    }

    /// Whether only a missing file can say where a client's address leads.
    pub fn needs_missing_file(&self, host: &str, path: &str) -> bool {
        if let Some((target, "" | "/")) = self.resolve(host, path) {
            return self.is_missing_api(&target.api);
        }
        if self.selects_api(host) {
            return self.is_missing_host(&canonical(host));
        }
        let (first, rest) = first_segment(path.trim_matches('/'));
        let lacks_default = self.default_api().is_some_and(|api| self.is_missing_api(api));
        let may_be_short = lacks_default || self.missing.named(first).next().is_some();
        self.is_missing_api(first) || rest.is_empty() && may_be_short
    }

    /// Whether a backend's path names a stage without its API, so that any API may share it.
    pub fn is_short_path(&self, host: &str, path: &str) -> bool {
        let is_mapped = || matches!(self.resolve(host, path), Some((_, "" | "/")));
        !(path.trim_matches('/').contains('/') || self.selects_api(host) && is_mapped())
    }

    pub(super) fn is_missing_host(&self, host: &str) -> bool {
        if self.missing.apis.is_empty() && self.missing.domains.is_empty() {
            return false;
        }
        if let Some((name, _)) = self.domain_of(host) {
            return self.missing.domains.contains(name);
        }
        host.strip_suffix(&*self.execute_api).is_some_and(|api| self.is_missing_api(api))
    }
}

impl Missing {
    pub(super) fn target(&self, api: &str, stage: &str) -> Option<Target> {
        self.named(stage).find(|target| *target.api == *api)
    }

    /// The stages of this name that may exist.
    pub(super) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = Target> + 'a {
        let name = stage_name(name);
        self.apis.iter().filter_map(move |(api, stages)| {
            let may_exist = stages.as_ref().map_or(!name.is_empty(), |own| own.contains(name));
            may_exist.then(|| Target { api: api.clone(), stage: name.into() })
        })
    }
}
