//! Decides which deployed stage's hub has the API's ID as its name.
//!
//! The rule is that of a file, but it must hold both among the deployed stages and in the stage's
//! own document. So `dev` does not get the clients of `prod` just because that is removed.

use serde_json::Value;

use crate::api::short_hub_of;
use crate::deployed::document::members;

/// The facts about one stage, from its document.
#[derive(Clone, Copy, Default)]
pub(super) struct Claim {
    lists_hub: bool,
    is_owner_in_document: bool,
}

impl Claim {
    pub(super) fn of(api: &Value, stage: &str) -> Claim {
        let written = members(&api["stages"]).map(|(name, own)| (&**name, lists_hub(own)));
        Claim {
            lists_hub: lists_hub(&api["stages"][stage]),
            is_owner_in_document: short_hub_of(&written.collect::<Vec<_>>()) == Some(stage),
        }
    }

    pub(super) fn owner<'s>(
        mut stages: impl Iterator<Item = (&'s str, Claim)> + Clone,
    ) -> Option<&'s str> {
        let deployed: Vec<_> = stages.clone().map(|(name, own)| (name, own.lists_hub)).collect();
        let owner = short_hub_of(&deployed)?;
        stages.any(|(name, own)| name == owner && own.is_owner_in_document).then_some(owner)
    }
}

/// Whether the `clients` of a stage name its hub.
pub(super) fn lists_hub(stage: &Value) -> bool {
    let mut kinds = stage["clients"].as_array().into_iter().flatten();
    kinds.any(|kind| kind == "hub" || kind == "anonymous")
}
