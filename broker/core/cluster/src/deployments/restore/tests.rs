//! Restores random histories, also with interruptions, and compares the result with the original.

use proptest::prelude::*;

use super::*;

const API: &str = "chat";
const STAGES: [&str; 3] = ["dev", "test", "prod"];
/// More than any restore of one stage needs.
const STEPS_MAX: usize = 100;

/// A user's change of one stage.
#[derive(Debug, Clone)]
enum Edit {
    Deploy { document: usize, is_first: bool, is_behind_file: bool },
    Rollback,
    Remove,
}

fn edits() -> impl Strategy<Value = Vec<(usize, Edit)>> {
    let deploy = (0..60_usize, any::<bool>(), any::<bool>()).prop_map(
        |(document, is_first, is_behind_file)| Edit::Deploy { document, is_first, is_behind_file },
    );
    let edit = prop_oneof![12 => deploy, 4 => Just(Edit::Rollback), 1 => Just(Edit::Remove)];
    prop::collection::vec((0..STAGES.len(), edit), 1..90)
}

/// Every 20th document is so large that it displaces others.
fn document(number: usize) -> StoredDocument {
    let padding = if number.is_multiple_of(20) { API_BYTES_MAX / 3 } else { 0 };
    let text = format!("{number}{}", " ".repeat(padding));
    StoredDocument { format: 1, text: text.into(), digest: number.to_string().into() }
}

fn deploy(
    deployments: &mut Deployments,
    stage: &str,
    source: DocumentSource,
    precedence: Option<Precedence>,
) -> Result<(), DeployRejection> {
    let at_ms = deployments.revision;
    let deploy = Deploy {
        request: DeployRequestId { id: at_ms + 1, content: 0 },
        source,
        stages: [stage.into()].into(),
        authorship: Authorship { at_ms, ..Authorship::default() },
        quota: None,
        is_restoring: false,
    };
    let action = DeploymentAction::Deploy(deploy);
    let expected = deployments.revision_of(API);
    deployments.apply(&DeploymentChange { api: API.into(), expected, action, precedence })
}

fn edited(edits: &[(usize, Edit)]) -> Deployments {
    let mut deployments = Deployments::default();
    for (stage, edit) in edits {
        let stage = STAGES[*stage];
        // Some edits are rejected, like those of a real user.
        match *edit {
            Edit::Deploy { document: number, is_first, is_behind_file } => {
                let first_stages = is_first.then(|| stage.into()).into_iter().collect();
                let precedence = Some(Precedence { is_behind_file, first_stages });
                let source = DocumentSource::New(document(number));
                let _ = deploy(&mut deployments, stage, source, precedence);
            }
            Edit::Rollback => {
                let previous = deployments.stage(API, stage).and_then(DeployedStage::previous);
                let source = DocumentSource::Stored(previous.unwrap_or_default());
                let _ = deploy(&mut deployments, stage, source, Some(Precedence::default()));
            }
            Edit::Remove => {
                for action in [DeploymentAction::Close, DeploymentAction::Remove] {
                    let _ = deployments.apply(&DeploymentChange {
                        api: API.into(),
                        expected: deployments.revision_of(API),
                        action: action(stage.into()),
                        precedence: None,
                    });
                }
            }
        }
    }
    deployments
}

/// Returns a stage's history with documents instead of numbers, the current one first.
fn history_of(api: &DeployedApi, stage: &str) -> Vec<Deployment> {
    let entries = api.stages[stage].history.iter().map(|(number, authorship)| Deployment {
        document: api.deployments[number].document.clone(),
        authorship: authorship.clone(),
    });
    let mut history: Vec<_> = entries.collect();
    history.dedup_by(|earlier, later| earlier.document == later.document);
    history
}

fn restore_of(backup: &DeployedApi, stage: &Arc<str>) -> StageRestore {
    let mut history = history_of(backup, stage);
    let current = DocumentSource::New(history[0].document.clone());
    history.reverse();
    let mut precedence = backup.precedence.clone();
    precedence.as_mut().unwrap().first_stages.retain(|name| name == stage);
    StageRestore {
        api: API.into(),
        stage: stage.clone(),
        current,
        past: StagePast::new(backup.deployments.values().cloned().collect(), history),
        precedence,
        quota: None,
        keeps_placeholder: false,
    }
}

/// Performs at most `steps` steps. Checks after each that no outdated deployment is served.
fn perform(deployments: &mut Deployments, restore: &StageRestore, steps: usize) -> bool {
    for _ in 0..steps {
        match restore.step(deployments) {
            RestoreStep::Propose(change) => deployments.apply(&change).unwrap(),
            RestoreStep::Serve(_) => {
                let precedence = restore.precedence_to_record(deployments);
                deploy(deployments, &restore.stage, restore.current.clone(), precedence).unwrap();
            }
            RestoreStep::Unchanged(_) => return true,
            RestoreStep::Rejected(rejection) => panic!("{rejection}"),
        }
        let api = deployments.apis.get(API).map(Arc::as_ref);
        if let Some((api, served)) = api.zip(restore.served_stage(api)) {
            assert_eq!(api.number_of(&restore.current), Some(served.current()));
        }
    }
    false
}

proptest! {
    #[test]
    fn a_restored_api_equals_the_old_one_wherever_the_restore_is_interrupted(
        edits in edits(),
        interruptions in prop::collection::vec((0..STAGES.len(), 0..40_usize), 0..4),
    ) {
        let old = edited(&edits);
        let Some(old) = old.apis.get(API) else { return Ok(()) };
        let restores: Vec<_> = old.stages.keys().map(|stage| restore_of(old, stage)).collect();

        let mut deployments = Deployments::default();
        for (stage, steps) in interruptions {
            perform(&mut deployments, &restores[stage % restores.len()], steps);
        }
        for restore in &restores {
            prop_assert!(perform(&mut deployments, restore, STEPS_MAX));
        }

        let new = deployments.apis[API].clone();
        prop_assert!(new.stages.keys().eq(old.stages.keys()));
        for stage in old.stages.keys() {
            prop_assert!(history_of(&new, stage) == history_of(old, stage), "{stage}");
        }
        prop_assert_eq!(&new.precedence, &old.precedence);
        prop_assert!(new.deployments.values().eq(old.deployments.values()));
        if old.deployments.len() as u64 == old.last_number {
            prop_assert!(new.deployments.keys().eq(old.deployments.keys()));
        }

        // A repetition changes nothing.
        for restore in &restores {
            prop_assert!(matches!(restore.step(&deployments), RestoreStep::Unchanged(_)));
        }
    }

    #[test]
    fn a_restore_succeeds_after_an_interrupted_restore_of_another_backup(
        edits in [edits(), edits()],
        steps in 0..40_usize,
    ) {
        let [wrong, right] = edits.map(|edits| edited(&edits));
        let (Some(wrong), Some(right)) = (wrong.apis.get(API), right.apis.get(API)) else {
            return Ok(());
        };
        let Some(stage) = wrong.stages.keys().find(|name| right.stages.contains_key(*name)) else {
            return Ok(());
        };
        let mut deployments = Deployments::default();
        perform(&mut deployments, &restore_of(wrong, stage), steps);
        if deployments.stage(API, stage).is_some_and(|stage| !stage.is_restoring) {
            return Ok(());
        }

        let restore = restore_of(right, stage);
        prop_assert!(perform(&mut deployments, &restore, STEPS_MAX));
        let new = &deployments.apis[API];
        prop_assert!(new.stages.keys().eq([stage]));
        let numbers = |api| -> Vec<_> {
            history_of(api, stage).into_iter().map(|entry| entry.document.digest).collect()
        };
        prop_assert_eq!(numbers(new), numbers(right));
    }
}

fn plain(stage: usize, document: usize, is_first: bool) -> (usize, Edit) {
    (stage, Edit::Deploy { document, is_first, is_behind_file: false })
}

#[test]
fn a_stage_that_someone_has_deployed_meanwhile_is_kept() {
    let backup = edited(&[plain(0, 1, true), plain(0, 2, true)]);
    let restore = restore_of(&backup.apis[API], &"dev".into());
    let deployments = edited(&[plain(0, 3, false)]);
    assert_eq!(restore.step(&deployments), RestoreStep::Rejected(DeployRejection::RevisionChanged));
}

#[test]
fn a_served_stage_gets_only_its_precedence() {
    let backup = edited(&[plain(0, 1, true), plain(0, 2, true)]);
    let mut deployments = edited(&[plain(0, 2, false)]);
    let before = deployments.apis[API].clone();
    assert!(perform(&mut deployments, &restore_of(&backup.apis[API], &"dev".into()), STEPS_MAX));
    let after = &deployments.apis[API];
    assert_eq!(after.precedence, backup.apis[API].precedence);
    assert_eq!((&after.stages, &after.deployments), (&before.stages, &before.deployments));
}

#[test]
fn a_past_that_does_not_fit_is_left_out() {
    let backup = edited(&(1..20).map(|number| plain(0, number, true)).collect::<Vec<_>>());
    let mut deployments =
        edited(&(21..40).map(|number| plain(1, number, true)).collect::<Vec<_>>());
    assert!(perform(&mut deployments, &restore_of(&backup.apis[API], &"dev".into()), STEPS_MAX));
    let api = &deployments.apis[API];
    assert_eq!([api.stages["dev"].history.len(), api.stages["test"].history.len()], [1, 19]);
}

#[test]
fn no_ordinary_deployment_changes_or_promotes_a_restoring_stage() {
    let backup = edited(&[plain(0, 1, true), plain(0, 2, true), plain(0, 3, true)]);
    let restore = restore_of(&backup.apis[API], &"dev".into());
    let check = |deployments: &Deployments, source, stage: &str| {
        let deploy = Deploy {
            request: REPLAY_REQUEST,
            source,
            stages: [stage.into()].into(),
            authorship: Authorship::default(),
            quota: None,
            is_restoring: false,
        };
        check_ordinary_deploy(&deployments.apis[API], &deploy)
    };
    let mut deployments = Deployments::default();
    while deployments.stage(API, "dev").is_none_or(|stage| stage.current() != 2) {
        perform(&mut deployments, &restore, 1);
    }

    let rejection = Err(DeployRejection::Restoring("dev".into()));
    assert_eq!(check(&deployments, DocumentSource::Stored(1), "dev"), rejection);
    assert_eq!(check(&deployments, DocumentSource::Stored(2), "prod"), rejection);
    assert_eq!(check(&deployments, DocumentSource::New(document(3)), "dev"), rejection);
    assert_eq!(check(&deployments, DocumentSource::New(document(3)), "prod"), Ok(()));

    assert!(perform(&mut deployments, &restore, STEPS_MAX));
    assert_eq!(check(&deployments, DocumentSource::Stored(2), "dev"), Ok(()));
}
