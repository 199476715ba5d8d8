//! Calls the gRPC service `DeploymentService`, which changes the APIs of a running cluster. Repeats
//! calls that may succeed later, and explains errors.
//!
//! If a response is lost, the command cannot know whether the change was made. The outcome of that
//! attempt is *unknown*. A node's errors have a *reason*, such as `NOT_LIVE`. Errors from the
//! connection or from a proxy have none.
//!
//! Invariants:
//!
//! * All attempts of a call send the same request. Its request ID and its expected *revision* (the
//!   state of the API that it applies to) keep it from taking effect twice.
//! * Once an attempt may have taken effect, no later error claims that nothing was done.

use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use posthorn_config::deployed::{Locator, locate};
use posthorn_proto::v1::admin_service_client::AdminServiceClient;
use posthorn_proto::v1::deployment_service_client::DeploymentServiceClient;
use posthorn_proto::v1::{
    DeployRequest, DeployResponse, DeployedApi, DeployedStage, GetClusterRequest,
    GetDeploymentRequest, ListDeploymentsRequest, ListDeploymentsResponse, RemoveStageRequest,
    RemoveStageResponse, RestoreBansRequest,
};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt as _;

use super::arguments::{CallArguments, StagePath};
use super::{fail, warn};
use crate::cli::Exit;
use crate::cli::api_client::access::ApiAccess;

/// The longest timeout of one attempt. A change waits until each node serves it or is evicted as
/// failed, so this exceeds the time for an eviction.
const ATTEMPT_MAX: Duration = Duration::from_secs(20);
const ATTEMPT_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const LIST_STAGES: &str = "`posthorn apis list` shows the deployed stages that you may see";

type Client = DeploymentServiceClient<Channel>;
/// One method of the service, with the request `T` and the response `R`.
type Method<T, R> = fn(&mut Client, Request<T>) -> BoxFuture<'_, Result<Response<R>, Status>>;

/// A client of `DeploymentService`. Its methods print their errors, and return the exit code.
pub(super) struct DeploymentClient<'a> {
    arguments: &'a CallArguments,
    access: ApiAccess,
    /// Whether a node has responded to any call. Until then, a broken connection suggests a wrong
    /// address, and is not retried.
    has_responded: bool,
    /// Is shared by the APIs of a file, so that the file is parsed once for all their warnings.
    pub locator: Locator,
}

/// The result of a deployment's dry run.
pub(super) enum DryRun {
    /// The document is valid. The deployment would need `force` for these reasons, if any.
    Valid { needs_force: Vec<String> },
    /// The document is invalid, so the node has not compared it with anything.
    Invalid { first_error: String },
}

/// Why all attempts of a call have failed.
struct CallError {
    /// The error to report if no attempt has taken effect.
    last: Status,
    /// The most definite error of an attempt that may have taken effect.
    unknown: Option<Status>,
}

impl<'a> DeploymentClient<'a> {
    fn new(arguments: &'a CallArguments, access: ApiAccess) -> DeploymentClient<'a> {
        DeploymentClient { arguments, access, has_responded: false, locator: Locator::default() }
    }

    pub async fn connect(arguments: &'a CallArguments) -> Result<DeploymentClient<'a>, Exit> {
        let access = arguments.api.connect().await?;
        Ok(DeploymentClient::new(arguments, access))
    }

    /// Like [`Self::connect`], but waits up to `--timeout-s` for a node or a port-forward that is
    /// still starting.
    pub async fn connect_once_listening(
        arguments: &'a CallArguments,
    ) -> Result<DeploymentClient<'a>, Exit> {
        let patience = Duration::from_secs(arguments.timeout_s.into());
        let access = arguments.api.connect_within(patience).await?;
        Ok(DeploymentClient::new(arguments, access))
    }

    /// Lists the deployments of all APIs.
    pub async fn list_all(&mut self) -> Result<ListDeploymentsResponse, Exit> {
        self.list("").await
    }

    /// Lists the deployments of one API, or of all APIs if the ID is empty.
    pub async fn list(&mut self, api_id: &str) -> Result<ListDeploymentsResponse, Exit> {
        let request = ListDeploymentsRequest { api_id: api_id.to_owned() };
        let listed =
            self.call(&request, |client, request| client.list_deployments(request).boxed()).await;
        listed.map_err(|error| self.explain(&error.last, None))
    }

    /// Returns one API, and fails if it has no deployment.
    pub async fn api(&mut self, api_id: &str) -> Result<DeployedApi, Exit> {
        let missing = format!("the API `{api_id}` has no deployment");
        let api = self.list(api_id).await?.apis.pop();
        api.ok_or_else(|| fail(Exit::Usage, &missing, Some(LIST_STAGES)))
    }

    /// Returns one stage and its API, and fails if the stage has no deployment.
    pub async fn stage(&mut self, path: &StagePath) -> Result<(DeployedApi, DeployedStage), Exit> {
        let api = self.api(&path.api_id).await?;
        let Some(stage) = api.stages.iter().find(|stage| stage.name == path.stage).cloned() else {
            return Err(fail(Exit::Usage, &format!("{path} has no deployment"), Some(LIST_STAGES)));
        };
        Ok((api, stage))
    }

    /// Like [`Self::stage`], but also fails if the stage's restore has not finished. Its deployment
    /// may then be an outdated one.
    pub async fn settled_stage(
        &mut self,
        path: &StagePath,
    ) -> Result<(DeployedApi, DeployedStage), Exit> {
        let (api, stage) = self.stage(path).await?;
        if stage.is_restoring {
            let what = format!("the restore of {path} has not finished");
            return Err(fail(Exit::Failed, &what, Some("repeat `posthorn apis restore`")));
        }
        Ok((api, stage))
    }

    /// Returns the *document* (the API's definition) of a deployment. Never returns the form with
    /// masked secrets, which someone might save and deploy.
    pub async fn document(&mut self, api_id: &str, deployment: u64) -> Result<Value, Exit> {
        let request = GetDeploymentRequest { api_id: api_id.to_owned(), deployment };
        let response =
            self.call(&request, |client, request| client.get_deployment(request).boxed()).await;
        let document = response.map_err(|error| self.explain(&error.last, None))?.document;
        if document.is_empty() {
            let what = format!("reading a document needs the permission `{api_id}/*/deploy`");
            return Err(fail(Exit::Failed, &what, Some("the console shows it without secrets")));
        }
        serde_json::from_str(&document).map_err(|error| {
            fail(Exit::Failed, &format!("deployment {deployment} of {api_id}: {error}"), None)
        })
    }

    /// Sends a deployment or its dry run. `file` is the source of the request's document.
    pub async fn deploy(
        &mut self,
        request: &DeployRequest,
        file: Option<&Path>,
    ) -> Result<DeployResponse, Exit> {
        let response = self.call(request, |client, request| client.deploy(request).boxed()).await;
        response.map_err(|error| match error.unknown {
            Some(unknown) if !request.dry_run => {
                let hint = "`posthorn apis list` shows each stage's deployment, and `posthorn cluster status` the nodes";
                explain_unknown(&unknown, hint)
            }
            _ => self.explain(&error.last, file),
        })
    }

    /// Checks a deployment without applying it. Does not print the errors of an invalid document.
    pub async fn dry_run(&mut self, request: DeployRequest) -> Result<DryRun, Exit> {
        let request = DeployRequest { dry_run: true, ..request };
        match self.call(&request, |client, request| client.deploy(request).boxed()).await {
            Ok(preview) => Ok(DryRun::Valid { needs_force: preview.needs_force }),
            Err(error) if error.last.code() == Code::InvalidArgument => {
                let first_error = error.last.message().lines().next().unwrap_or_default();
                Ok(DryRun::Invalid { first_error: first_error.to_owned() })
            }
            Err(error) => Err(self.explain(&error.last, None)),
        }
    }

    /// Whether the dry run of a deployment fails with a conflict, such as a file with the API's ID.
    /// An invalid document is not a conflict.
    pub async fn has_conflict(&mut self, request: DeployRequest) -> Result<bool, Exit> {
        let request = DeployRequest { dry_run: true, ..request };
        let result = self.call(&request, |client, request| client.deploy(request).boxed()).await;
        let Err(CallError { last, .. }) = result else { return Ok(false) };
        match reason_of(&last).as_deref() {
            Some("DEPLOYMENT_CONFLICT") => Ok(true),
            Some("INVALID_DOCUMENT") => Ok(false),
            _ => Err(self.explain(&last, None)),
        }
    }

    /// Returns the cluster's `cell.id`. Returns `None` if it has none, or if that is unknown.
    pub async fn cell_id(&self) -> Option<u32> {
        let mut client = AdminServiceClient::new(self.access.channel.clone());
        let response = client.get_cluster(self.access.request(GetClusterRequest {}));
        let response = timeout_at(Instant::now() + ATTEMPT_MAX, response).await.ok()?.ok()?;
        response.into_inner().cluster?.cell_id
    }

    /// Removes a stage. Returns `None` if an attempt has removed it, but the response was lost.
    pub async fn remove(
        &mut self,
        request: &RemoveStageRequest,
    ) -> Result<Option<RemoveStageResponse>, Exit> {
        match self.call(request, |client, request| client.remove_stage(request).boxed()).await {
            Ok(removed) => Ok(Some(removed)),
            Err(CallError { last, unknown: None }) => Err(self.explain(&last, None)),
            // An earlier attempt had an unknown outcome, and now the stage is gone.
            Err(CallError { last, .. }) if last.code() == Code::NotFound => Ok(None),
            Err(CallError { unknown: Some(unknown), .. }) => {
                Err(explain_unknown(&unknown, "run the command again to continue the removal"))
            }
        }
    }

    /// Returns the JSON of an export.
    pub async fn export(&mut self, stale: bool) -> Result<Vec<u8>, Exit> {
        let request = posthorn_proto::v1::ExportDeploymentsRequest { stale };
        let response =
            self.call(&request, |client, request| client.export_deployments(request).boxed()).await;
        let mut chunks = match response {
            Ok(chunks) => chunks,
            Err(error) => {
                let exit = self.explain(&error.last, None);
                if reason_of(&error.last).is_some_and(|reason| reason == "NO_QUORUM") {
                    crate::cli::print::hint("with --stale, the node exports its own data");
                }
                return Err(exit);
            }
        };

        let mut json = Vec::new();
        loop {
            let silence_max = ATTEMPT_MAX.max(Duration::from_secs(self.arguments.timeout_s.into()));
            match timeout_at(Instant::now() + silence_max, chunks.message()).await {
                Ok(Ok(Some(response))) => json.extend_from_slice(&response.chunk),
                Ok(Ok(None)) => return Ok(json),
                Ok(Err(status)) => return Err(self.explain(&status, None)),
                Err(_) => {
                    return Err(fail(Exit::Unavailable, "the node has stopped sending", None));
                }
            }
        }
    }

    /// Adds a batch of bans from a backup.
    pub async fn restore_bans(&mut self, request: &RestoreBansRequest) -> Result<(), Exit> {
        match self.call(request, |client, request| client.restore_bans(request).boxed()).await {
            Ok(_) => Ok(()),
            Err(CallError { unknown: Some(unknown), .. }) => {
                Err(explain_unknown(&unknown, "run the command again to continue the restore"))
            }
            Err(CallError { last, .. }) => Err(self.explain(&last, None)),
        }
    }

    /// Makes a call, and repeats it after temporary errors until `--timeout-s` has passed.
    async fn call<T: Clone, R>(
        &mut self,
        message: &T,
        method: Method<T, R>,
    ) -> Result<R, CallError> {
        let deadline = Instant::now() + Duration::from_secs(self.arguments.timeout_s.into());
        let mut unknown: Option<Status> = None;
        let mut warned_code = None;
        // The last error that came from a node, and not from the connection.
        let mut node_error: Option<Status> = None;
        loop {
            let attempt_timeout = (deadline - Instant::now()).clamp(ATTEMPT_MIN, ATTEMPT_MAX);
            let mut request = self.access.request(message.clone());
            request.set_timeout(attempt_timeout);
            let mut client = Client::new(self.access.channel.clone());
            let attempt_deadline = Instant::now() + attempt_timeout;
            let outcome = timeout_at(attempt_deadline, method(&mut client, request)).await;
            let last = match outcome {
                Ok(Ok(response)) => {
                    self.has_responded = true;
                    return Ok(response.into_inner());
                }
                Ok(Err(status))
                    if Instant::now() < attempt_deadline || reason_of(&status).is_some() =>
                {
                    status
                }
                // The attempt has timed out. An error that arrives after its deadline, and has no
                // reason, is only a result of the timeout.
                _ => Status::deadline_exceeded("the node did not respond in time"),
            };

            if reason_of(&last).is_some() {
                self.has_responded = true;
                node_error = Some(last.clone());
            }
            // Keep an error that says that the change is committed, because it is the most
            // definite.
            if is_unknown(&last) && !unknown.as_ref().is_some_and(is_committed) {
                unknown = Some(last.clone());
            }

            let is_temporary = is_unknown(&last) || last.code() == Code::Unavailable;
            if !is_temporary || !self.has_responded {
                return Err(CallError { last, unknown });
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                // The last attempt may have been too short for the node to name the cause.
                return Err(CallError { last: node_error.unwrap_or(last), unknown });
            }

            if warned_code != Some(last.code()) {
                warned_code = Some(last.code());
                warn(&format!("{}; trying again", last.message()));
            }
            sleep(RETRY_PAUSE).await;
            self.arguments.api.reconnect(&mut self.access);
        }
    }

    /// Prints the error of a call that has changed nothing.
    fn explain(&self, status: &Status, file: Option<&Path>) -> Exit {
        let message = status.message();
        match reason_of(status).as_deref() {
            Some("INVALID_DOCUMENT") => {
                let mut locator = Locator::default();
                for line in message.lines() {
                    fail(Exit::Usage, &located(&mut locator, file, line), None);
                }
                Exit::Usage
            }
            Some(reason @ ("UNKNOWN_DEPLOYMENT" | "UNKNOWN_STAGE")) => {
                let hint = "`posthorn apis list API` shows the API's stages and their deployments";
                fail(Exit::Usage, &format!("{reason}: {message}"), Some(hint))
            }
            Some(reason @ "PERMISSION_DENIED") => {
                let hint = "use a principal with the permission `API/*/deploy`. Neither `*` nor `admin` includes it";
                fail(Exit::Failed, &format!("{reason}: {message}"), Some(hint))
            }
            _ if status.code() == Code::DeadlineExceeded
                || (self.has_responded && is_unknown(status)) =>
            {
                let hint = "the request had no effect. `posthorn cluster status` shows the cause";
                fail(Exit::Unavailable, message, Some(hint))
            }
            // This call has changed nothing, so its outcome is never unknown.
            _ => match self.arguments.api.report_error(status) {
                Exit::Unknown => Exit::Unavailable,
                exit => exit,
            },
        }
    }
}

/// Adds the file and the line to a node's error or warning, if it begins with the key of a setting.
pub(super) fn located(locator: &mut Locator, file: Option<&Path>, remark: &str) -> String {
    match file {
        Some(file) if remark.starts_with("apis.") => locate(locator, file, remark).to_string(),
        _ => remark.to_owned(),
    }
}

/// Prints the error of a change that may have taken effect. `hint` says what the user can do.
fn explain_unknown(status: &Status, hint: &str) -> Exit {
    let state = if is_committed(status) { "NOT_LIVE" } else { "the outcome is unknown" };
    fail(Exit::Unknown, &format!("{state}: {}", status.message()), Some(hint))
}

/// Whether the attempt may have taken effect. Errors without a reason come from the connection or
/// from a proxy.
fn is_unknown(status: &Status) -> bool {
    match status.code() {
        Code::DeadlineExceeded => true,
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => {
            reason_of(status).is_none()
        }
        _ => false,
    }
}

/// Whether the error says that the change is committed, but not live at all nodes yet.
fn is_committed(status: &Status) -> bool {
    reason_of(status).is_some_and(|reason| reason == "NOT_LIVE")
}

/// Returns the reason in an error. Only errors from a node have one.
fn reason_of(status: &Status) -> Option<String> {
    status.get_details_error_info().map(|info| info.reason)
}
