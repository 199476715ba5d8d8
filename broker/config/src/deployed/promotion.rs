//! Decides which settings a stage has after a *promotion*, which gives it the deployment of another
//! stage, the *source*.
//!
//! A stage's settings are its entry in a document's `stages`. They belong to the stage, so the
//! target of a promotion keeps them. The exception is a target whose settings come from a file that
//! was also deployed to the source. It gets the settings of the promoted version of that file.
//! A return to an older version must be forced.
//!
//! Invariant: a draft of the console names only its own stage, and a document that a promotion
//! creates names only the targets. If these are several, it has the tag [`COPY_TAG`]. So their
//! settings are never mistaken for those of a shared file.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::deployed::document::Document;
use crate::deployed::review::Review;

/// The tag of an API whose stages have their own settings, although one document names them all.
const COPY_TAG: &str = "posthorn:promoted";

/// The documents that a promotion depends on.
pub struct Promotion<'a> {
    /// The number of the promoted deployment.
    pub number: u64,
    pub document: &'a Document,
    /// The stage whose settings a new target gets, if `document` has none for it.
    pub source: Option<&'a str>,
    /// The documents that the source has served, by their numbers.
    pub source_history: &'a BTreeMap<u64, Document>,
    /// Each target, with the document that it serves now. A new stage has none.
    pub targets: &'a [(&'a str, Option<Document>)],
}

/// The result of a [`Promotion`].
pub struct Promoted {
    /// A copy of the document with the targets' settings. `None` if the document has them already.
    pub copy: Option<Document>,
    /// The warnings, and the reasons why the promotion needs `force`.
    pub review: Review,
}

impl Promotion<'_> {
    pub fn decide(&self) -> Promoted {
        let mut stages = Map::new();
        let mut review = Review::default();
        for (target, current) in self.targets {
            let own = current.as_ref().and_then(|current| current.stored_settings(target));
            let settings = match (own, self.document.stored_settings(target)) {
                (Some(own), Some(listed)) if own != listed && is_shared_file(self.document) => {
                    Some(self.choose(target, own, listed, &mut review))
                }
                (None, None) => self.copy_from_source(target, &mut review),
                (own, listed) => own.or(listed),
            };
            // The trial reports a stage without settings.
            if let Some(settings) = settings {
                stages.insert((*target).to_owned(), settings.clone());
            }
        }

        let is_listed =
            stages.iter().all(|(name, own)| self.document.stored_settings(name) == Some(own));
        let copy = if is_listed { None } else { self.copy_with(stages) };
        Promoted { copy, review }
    }

    fn copy_with(&self, stages: Map<String, Value>) -> Option<Document> {
        self.document.edited(|api| {
            if stages.len() > 1 {
                api["tags"][COPY_TAG] = "true".into();
            }
            api["stages"] = Value::Object(stages);
        })
    }

    /// Chooses between the settings that `target` has, and others that the document lists for it.
    fn choose<'v>(
        &self,
        target: &str,
        own: &'v Value,
        listed: &'v Value,
        review: &mut Review,
    ) -> &'v Value {
        let Some(version) = self.latest_version_with(target, own) else {
            review.warnings.push(format!(
                "the stage `{target}` keeps its own settings, although the promoted file has \
                 others: to replace them, deploy the file to `{target}`"
            ));
            return own;
        };
        if version > self.number {
            review
                .needs_force
                .push(format!("the stage `{target}` returns to the settings of an older file"));
        }
        listed
    }

    /// Returns the number of the source's latest file that has these settings for `target`.
    fn latest_version_with(&self, target: &str, settings: &Value) -> Option<u64> {
        let (number, _) = self.source_history.iter().rfind(|(_, version)| {
            is_shared_file(version) && version.stored_settings(target) == Some(settings)
        })?;
        Some(*number)
    }

    fn copy_from_source(&self, target: &str, review: &mut Review) -> Option<&Value> {
        let source = self.source?;
        let settings = self.document.stored_settings(source)?;
        review.warnings.push(format!("the new stage `{target}` gets the settings of `{source}`"));
        Some(settings)
    }
}

fn is_shared_file(document: &Document) -> bool {
    document.api()["tags"].get(COPY_TAG).is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document(stages: &Value) -> Document {
        let text = json!({ "apis": { "chat": { "description": "new", "stages": stages } } });
        Document::stored("chat", Document::FORMAT, &text.to_string()).unwrap()
    }

    fn limit(connections_max: u32) -> Value {
        json!({ "connections_max": connections_max })
    }

    /// A file with this limit for `prod`.
    fn file(prod: u32) -> Value {
        json!({ "dev": limit(1), "test": limit(2), "prod": limit(prod) })
    }

    /// Promotes deployment `number` to `prod`. `dev` has served the deployments from 1, of which
    /// only the stages are given.
    fn decide(dev: &[Value], number: u64, prod: Option<&Value>) -> Promoted {
        let history: BTreeMap<u64, Document> = (1..).zip(dev.iter().map(document)).collect();
        let promotion = Promotion {
            number,
            document: &history[&number],
            source: Some("dev"),
            source_history: &history,
            targets: &[("prod", prod.map(document))],
        };
        promotion.decide()
    }

    /// Promotes the last deployment. Returns the stages of the copy, and the number of warnings.
    fn promote(dev: &[Value], prod: Option<&Value>) -> (Option<Value>, usize) {
        let Promoted { copy, review } = decide(dev, dev.len() as u64, prod);
        assert!(review.needs_force.is_empty());
        assert!(copy.iter().all(|copy| copy.api()["description"] == "new"));
        (copy.map(|copy| copy.api()["stages"].clone()), review.warnings.len())
    }

    #[test]
    fn a_stage_keeps_its_own_settings() {
        let own = json!({ "prod": limit(77) });
        assert_eq!(promote(&[json!({ "dev": limit(1) })], Some(&own)), (Some(own.clone()), 0));
        assert_eq!(promote(&[file(10), file(20)], Some(&own)), (Some(own.clone()), 1));
        assert_eq!(promote(&[file(10)], Some(&file(77))), (Some(own), 1));
    }

    #[test]
    fn a_stage_follows_the_file_that_its_settings_come_from() {
        assert_eq!(promote(&[file(10), file(20), file(30)], Some(&file(10))), (None, 0));
        assert_eq!(promote(&[file(10), file(20), file(10)], Some(&file(20))), (None, 0));
    }

    #[test]
    fn a_return_to_an_older_file_must_be_forced() {
        let Promoted { copy, review } = decide(&[file(10), file(20)], 1, Some(&file(20)));
        assert!(copy.is_none());
        assert_eq!(review.needs_force.len(), 1);
    }

    #[test]
    fn a_stage_follows_the_file_again_once_that_has_had_its_settings() {
        let own = json!({ "prod": limit(77) });
        assert_eq!(promote(&[file(77)], Some(&own)), (None, 0));
        assert_eq!(promote(&[file(77), file(80)], Some(&own)), (None, 0));
    }

    #[test]
    fn a_promotion_to_several_stages_is_no_version_of_the_file() {
        let own = |name: &'static str, max| (name, Some(document(&json!({ name: limit(max) }))));
        let promote_last = |history: &BTreeMap<u64, Document>, targets: &[_]| {
            let (&number, document) = history.last_key_value().unwrap();
            let source = Some("dev");
            Promotion { number, document, source, source_history: history, targets }.decide()
        };
        let fix = BTreeMap::from([(1, document(&json!({ "fix": limit(3) })))]);
        let both = promote_last(&fix, &[own("dev", 1), own("prod", 77)]).copy.unwrap();
        let prod_after = |dev: [Document; 2], prod| {
            let copy = promote_last(&(1..).zip(dev).collect(), &[own("prod", prod)]).copy.unwrap();
            copy.api()["stages"].clone()
        };

        let file = document(&json!({ "dev": limit(1), "prod": limit(10) }));
        assert_eq!(prod_after([both.clone(), file.clone()], 77), json!({ "prod": limit(77) }));
        assert_eq!(prod_after([file, both], 10), json!({ "prod": limit(10) }));
    }

    #[test]
    fn a_stage_follows_a_file_that_has_gained_a_stage() {
        let first = json!({ "dev": limit(1), "prod": limit(10) });
        assert_eq!(promote(&[first.clone(), file(20)], Some(&first)), (None, 0));
    }

    #[test]
    fn a_new_stage_gets_its_entry_of_the_file_or_else_the_settings_of_the_source() {
        assert_eq!(promote(&[file(10)], None), (None, 0));
        let copied = json!({ "prod": limit(1) });
        assert_eq!(promote(&[json!({ "dev": limit(1) })], None), (Some(copied), 1));
    }
}
