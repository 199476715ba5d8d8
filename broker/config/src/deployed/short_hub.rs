//! Decides which deployed stage's hub gets the *short name*.
//!
//! Each *stage* (one instance of an API) has a *hub*, an endpoint for Web PubSub's client
//! libraries, named `API.STAGE`. One hub of an API can also have the short name, which is just the
//! API's ID.
//!
//! The rule is the same as for a file (see [`short_hub_of`]). But stages are deployed separately,
//! each with its own *document* (a definition of the whole API). So the stage must win twice: among
//! the deployed stages, and among the stages in its own document. Otherwise, removing `prod` would
//! make `dev` the only stage, and `dev` would get the clients of `prod`.
//!
//! A restore adds the stages one by one, so one of them can win for a while. To prevent that, the
//! restore keeps its *placeholder* stage, beside which no stage gets the short name.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::api::short_hub_of;
use crate::deployed::document::members;
use crate::deployed::{Export, ExportedStage};

/// The name of a restore's placeholder stage, as the cluster stores it.
const PLACEHOLDER_STAGE: &str = "$restore";

/// The stages of an exported API that decide about its short name.
pub struct ShortHubContest<'a> {
    /// The stages that lack the short name, but would get it without the others.
    rivals: BTreeSet<&'a str>,
    /// Once `needed` of these stages are served, no rival can win.
    deciders: BTreeSet<&'a str>,
    needed: usize,
}

/// The facts from a stage's document that decide whether it gets the short name.
#[derive(Clone, Copy, Default)]
pub(super) struct ShortHubClaim {
    lists_hub: bool,
    /// Whether the stage wins among the stages in its own document.
    is_owner_in_document: bool,
}

impl ShortHubClaim {
    pub(super) fn for_stage(api: &Value, stage: &str) -> ShortHubClaim {
        let stages_in_document: Vec<_> = members(&api["stages"])
            .map(|(name, settings)| (&**name, lists_hub(settings)))
            .collect();
        ShortHubClaim {
            lists_hub: lists_hub(&api["stages"][stage]),
            is_owner_in_document: short_hub_of(&stages_in_document) == Some(stage),
        }
    }

    /// Returns the one of the deployed `stages` that gets the short name, if any does.
    pub(super) fn owner<'s>(
        mut stages: impl Iterator<Item = (&'s str, ShortHubClaim)> + Clone,
    ) -> Option<&'s str> {
        let deployed: Vec<_> =
            stages.clone().map(|(name, claim)| (name, claim.lists_hub)).collect();
        if deployed.iter().any(|(name, _)| *name == PLACEHOLDER_STAGE) {
            return None;
        }
        let owner = short_hub_of(&deployed)?;
        stages.any(|(name, claim)| name == owner && claim.is_owner_in_document).then_some(owner)
    }
}

impl Export {
    /// Returns `None` if the stages of this API can be restored in any order.
    pub fn short_hub_contest(&self, api_id: &str) -> Option<ShortHubContest<'_>> {
        let mut listings = Vec::new();
        let mut rivals = BTreeSet::new();
        for exported in self.stages.iter().filter(|exported| exported.api_id == api_id) {
            let ExportedStage { stage, document, .. } = exported;
            let api = &document["apis"][api_id];
            let claim = ShortHubClaim::for_stage(api, stage);
            listings.push((stage.as_str(), claim.lists_hub));
            let has_hub = claim.lists_hub || !api["stages"][stage]["clients"].is_array();
            if claim.is_owner_in_document && has_hub {
                rivals.insert(stage.as_str());
            }
        }

        let (deciders, needed) = if let Some(winner) = short_hub_of(&listings) {
            rivals.remove(winner);
            (BTreeSet::from([winner]), 1)
        } else {
            // Either several stages list a hub, or none does. Two of them are a tie.
            let has_listing = listings.iter().any(|(_, lists_hub)| *lists_hub);
            let tied = listings.iter().filter(|(_, lists_hub)| *lists_hub == has_listing);
            (tied.map(|(name, _)| *name).collect(), 2)
        };
        (!rivals.is_empty()).then_some(ShortHubContest { rivals, deciders, needed })
    }
}

impl ShortHubContest<'_> {
    pub fn is_rival(&self, stage: &str) -> bool {
        self.rivals.contains(stage)
    }

    /// Whether serving this stage helps to settle the contest.
    pub fn is_decider(&self, stage: &str) -> bool {
        self.deciders.contains(stage)
    }

    /// Whether the short name is as in the export with these stages, and with any further ones.
    pub fn is_settled_by(&self, served: &BTreeSet<String>) -> bool {
        self.deciders.iter().filter(|stage| served.contains(**stage)).count() >= self.needed
    }
}

/// Whether the `clients` of a stage name its hub.
pub(super) fn lists_hub(stage: &Value) -> bool {
    let mut kinds = stage["clients"].as_array().into_iter().flatten();
    kinds.any(|kind| kind == "hub" || kind == "anonymous")
}
