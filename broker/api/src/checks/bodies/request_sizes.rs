//! The maximum size of each method's request, in its protobuf encoding.

use posthorn_config::deployed::Document;
use posthorn_config::node::ApiSettings;
use posthorn_engine::cells::wire::MESSAGE_BYTES_MAX;

use crate::checks::descriptors::{
    CELL_SERVICE, CONNECTION_SERVICE, GROUP_SERVICE, HEALTH_SERVICE, service_name,
};

/// Maximum size of requests by operators and for reflection, which contain only names and numbers.
pub(crate) const OTHER_REQUEST_BYTES_MAX: usize = 16 * 1024;
/// A health check contains only the name of a service.
pub(crate) const HEALTH_REQUEST_BYTES_MAX: usize = 1024;
/// Allowance for the IDs of connections that a message must not reach.
const EXCEPTIONS_BYTES_MAX: usize = 32 * 1024;
/// Allowance for IDs, keys and framing, in addition to the payload.
const REQUEST_BYTES_BESIDE_PAYLOAD: usize = 4 * 1024;
/// A batch may be this much larger than one publish.
const BATCH_BYTES: usize = 1024 * 1024;
/// Maximum size of a `Deploy` request. The limit for documents applies to their JSON form, and YAML
/// with comments is longer. A restore also has all stored documents of its API.
pub(crate) const DEPLOY_REQUEST_BYTES_MAX: usize = 6 * Document::BYTES_MAX;
const DEPLOY: &str = "/posthorn.v1.DeploymentService/Deploy";
const RESTORE_BANS: &str = "/posthorn.v1.DeploymentService/RestoreBans";
const BATCH: &str = "/posthorn.v1.GroupService/PublishBatch";

/// The maximum sizes of the requests that grow with `api.payload_bytes_max`.
#[derive(Clone, Copy)]
pub(crate) struct RequestSizes {
    pub(crate) post: usize,
    publish: usize,
    pub(crate) batch: usize,
}

impl RequestSizes {
    pub(crate) fn new(settings: &ApiSettings) -> RequestSizes {
        let post = settings.payload_bytes_max as usize + REQUEST_BYTES_BESIDE_PAYLOAD;
        let publish = post + EXCEPTIONS_BYTES_MAX;
        RequestSizes { post, publish, batch: publish + BATCH_BYTES }
    }

    /// Returns the maximum size of a request for the method at `path`.
    pub(crate) fn for_path(self, path: &str) -> usize {
        match service_name(path) {
            GROUP_SERVICE if path == BATCH => self.batch,
            GROUP_SERVICE => self.publish,
            CONNECTION_SERVICE => self.post,
            CELL_SERVICE => MESSAGE_BYTES_MAX,
            HEALTH_SERVICE => HEALTH_REQUEST_BYTES_MAX,
            _ if path == DEPLOY || path == RESTORE_BANS => DEPLOY_REQUEST_BYTES_MAX,
            _ => OTHER_REQUEST_BYTES_MAX,
        }
    }
}
