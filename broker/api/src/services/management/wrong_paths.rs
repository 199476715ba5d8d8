//! Rejects calls whose path is malformed or selects no stage, with advice on the right path.

use std::time::Instant;

use axum::body::Body;
use axum::http::Method;
use axum::http::header::SEC_WEBSOCKET_KEY;
use axum::http::request::Parts;
use posthorn_api_gateway::address::SHARED_STAGE;
use posthorn_authorization::callers::Caller;
use posthorn_stages::wrong_address::WrongAddress;

use crate::checks::callers::hosts::request_host;
use crate::checks::grpc_status::ApiError;
use crate::checks::posts::named_connection;
use crate::checks::posts::record::PostRecord;
use crate::checks::stages::known_stages::StageDoubt;
use crate::checks::stages::misdirected::MisdirectedCall;
use crate::services::management::ManagementApi;
use crate::services::management::address::BackendAddress;
use crate::services::management::path::{ManagementPath, PathResource};
use crate::services::management::response::ManagementRejection;

const NO_API_GATEWAY_V2: &str = "Posthorn does not have the ApiGatewayV2 API. Convert your definition with `posthorn import`, \
                                 and deploy it with `posthorn deploy`";
const WRONG_PORT: &str = "this port is for backends: clients connect to edge.listen";

impl ManagementApi {
    /// Returns the rejection for a path that has none of this API's forms. Only an authenticated
    /// caller gets advice on the right path.
    pub(super) async fn reject_malformed_path(
        &self,
        head: &Parts,
        body: Body,
        post: &mut Option<PostRecord>,
    ) -> ManagementRejection {
        let stages = self.engine.stages();
        let path = head.uri.path().replace("%40", "@");
        let wrong = WrongAddress::new(&stages, request_host(head), &path, None);
        // A WebSocket client has connected to the wrong port.
        if head.headers.contains_key(SEC_WEBSOCKET_KEY) {
            wrong.record_stranger(WRONG_PORT);
            return ManagementRejection::UnknownPath;
        }
        // An AWS tool is calling the API that manages API definitions.
        if path.starts_with("/v2/") && PathResource::in_path(&path).is_none() {
            return ManagementRejection::WrongPath(NO_API_GATEWAY_V2.to_owned());
        }
        let Some(resource) = PathResource::in_path(&path) else {
            return ManagementRejection::UnknownPath;
        };
        if resource == PathResource::Connection && head.method == Method::POST {
            *post = Some(self.begin_post(head, named_connection::in_path(&path), None));
        }
        let Ok((caller, _)) = self.authenticate(head, body, None, post.as_mut()).await else {
            return ManagementRejection::UnknownPath;
        };

        let misdirected = MisdirectedCall::new(&stages, wrong, &caller);
        let advice = format!(
            "the path is malformed. Use {endpoint}{}, and give an SDK only {endpoint}",
            resource.route(),
            endpoint = misdirected.endpoint()
        );
        let connection = named_connection::in_path(&path);
        misdirected.record_with_connection(&self.engine, &caller, connection, &advice);
        ManagementRejection::WrongPath(advice)
    }

    /// Fails if another node may have a stage at this address for the caller, who should then
    /// retry.
    pub(super) async fn fail_if_served_elsewhere(
        &self,
        address: &BackendAddress<'_>,
        target: &ManagementPath,
        caller: &Caller,
    ) -> Result<(), StageDoubt> {
        let deadline = Instant::now() + self.timeout;
        address.fail_if_served_elsewhere(caller, target.connection(), deadline).await
    }

    /// Records a call whose path prefix selects no stage, and returns its rejection.
    pub(super) fn reject_address(
        &self,
        address: &BackendAddress<'_>,
        head: &Parts,
        target: &ManagementPath,
        caller: &Caller,
    ) -> ManagementRejection {
        let stages = self.engine.stages();
        let wrong = WrongAddress::new(&stages, request_host(head), &target.prefix, None);
        let misdirected = MisdirectedCall::new(&stages, wrong, caller);
        let is_shared = address.is_shared() && !address.is_empty();
        let cause =
            if is_shared { "several APIs have a stage of this name" } else { misdirected.cause() };
        let advice = format!("{cause}. Use {}{}", misdirected.endpoint(), target.resource.route());

        if target.resource == PathResource::Connection {
            misdirected.record_with_connection(&self.engine, caller, target.connection(), &advice);
            return ManagementRejection::WrongPath(advice);
        }

        let no_api_id = "";
        misdirected.record(&self.engine, [no_api_id, &target.prefix], &advice);
        if head.method == Method::POST {
            self.engine.metrics().publishes.on_unknown_stage();
        }
        let mut unknown = ApiError::unknown_stage(&self.engine, &target.prefix);
        if is_shared {
            SHARED_STAGE.clone_into(&mut unknown.message);
        }
        unknown.into()
    }
}
