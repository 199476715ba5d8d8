//! Distinguishes an address that does not exist from one that exists, but that this node does not
//! serve.
//!
//! An address leads to a *stage* (one instance of an API), either by its host and path, or by the
//! name of its *hub* (`API` or `API.STAGE`). A stage comes from a configuration file, or from a
//! *deployment* that is stored in the cluster. A node may lack a valid file for an API, or be
//! unable to compile its deployment.
//!
//! A request for such an *unserved* address gets a temporary error, so that its sender tries
//! another node.

use posthorn_api_gateway::address::Target;

use crate::Stages;

impl Stages {
    /// Whether the cluster may have APIs of which this node does not even know the names.
    /// `is_current` says whether the node's replica of the cluster's state is up to date. If it is
    /// not, any deployment may be missing from it.
    pub fn may_lack_names(&self, is_current: bool) -> bool {
        self.is_provisional || (self.has_grants && !is_current)
    }

    /// Whether this node lacks the file of a stage, or cannot compile its deployment.
    pub fn lacks(&self, Target { api, stage }: &Target) -> bool {
        self.is_unserved(api, stage) || self.addresses.is_missing_api(api)
    }

    /// Like [`Stages::lacks`], for the name of a hub, or for `API/STAGE`, in which either part may
    /// be `*`.
    pub fn lacks_named(&self, name: &str) -> bool {
        let Some((api, stage)) = name.split_once('/') else {
            let target = self.hub_names.stage(name);
            return self.is_missing_hub(name) || target.is_some_and(|target| self.lacks(target));
        };

        let fits = |wanted: &str, name: &str| wanted == "*" || wanted == name;
        let mut unserved = self.deployed.slots().filter(|slot| slot.compiled.is_none());
        self.addresses.missing_apis().any(|id| fits(api, id))
            || unserved.any(|slot| fits(api, &slot.stored.api) && fits(stage, &slot.stored.name))
    }

    /// Returns why this node does not serve an address. `None` unless the address may belong to a
    /// known API that this node does not serve.
    pub fn why_unserved(&self, host: &str, path: &str, hub: Option<&str>) -> Option<&'static str> {
        let lacks_file = match hub {
            Some(hub) => self.is_missing_hub(hub),
            None => self.addresses.needs_missing_file(host, path),
        };
        if lacks_file {
            return Some("this node rejects the API's file, and has no earlier version");
        }

        let target = match hub {
            Some(hub) => self.hub_names.stage(hub).cloned(),
            None => self.addresses.resolve(host, path).map(|(target, _)| target),
        };
        if target.as_ref().is_some_and(|target| self.is_unserved(&target.api, &target.stage)) {
            return Some(
                "this node cannot serve the deployment: `posthorn cluster status` says why",
            );
        }

        // The address may name an API that the operator has allowed with a *grant*, but that is not
        // deployed yet. A path with only one part belongs to the default API.
        let address = hub.unwrap_or(path).trim_matches('/');
        let is_short = hub.is_none() && !address.contains('/');
        let named =
            if is_short { self.addresses.default_api() } else { address.split(['/', '.']).next() };
        let api = target.as_ref().map(|target| &*target.api).or(named)?;
        if self.deployed.missing.contains(api) {
            return Some("the API has a grant, but no deployment");
        }
        if target.is_none() && self.deployed.slots_of(api).any(|slot| slot.stored.is_restoring) {
            return Some("the restore of the API has not finished");
        }
        // A deployment or a restore of the default API may be under way.
        let awaits_stage = is_short
            && self.addresses.is_deployed(api)
            && self.addresses.absent_default_stage(host, path).is_some();
        awaits_stage.then_some("the `default_api` has no deployment of this stage")
    }

    /// Whether a hub belongs to an API of which this node has no valid file.
    pub(super) fn is_missing_hub(&self, name: &str) -> bool {
        self.addresses.is_missing_api(name.split_once('.').map_or(name, |(api, _)| api))
    }
}
