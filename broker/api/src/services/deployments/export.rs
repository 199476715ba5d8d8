//! Streams an *export*, the backup of the deployed APIs and the bans, to a caller.
//!
//! Invariants:
//!
//! * The export has only what the caller can also read with other calls: the APIs that it may
//!   deploy, and the bans that it may list. It says what it lacks.
//! * An export takes a blocking thread until its caller has read it. Each principal has at most one
//!   at a time, so none can keep another from taking a backup.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use posthorn_base::count_limit::CountPermit;
use posthorn_engine::deployments::export::ExportSource;
use posthorn_proto::v1::ExportDeploymentsResponse;
use serde_json::value::RawValue;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::calls::responses::Responses;
use crate::checks::grpc_status::ApiError;
use crate::services::bans::may_list;
use crate::services::deployments::access::DeploymentAccess;

/// The size limit for one response, far below the 4 MiB that gRPC clients accept by default.
const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// An export ends if its caller reads nothing for this long.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Sends the bytes that are written to it as responses. It blocks while the caller is behind.
struct ChunkSender {
    queue: mpsc::Sender<Result<ExportDeploymentsResponse, Status>>,
    runtime: Handle,
}

/// Returns the responses with the part of `source` that the caller may read.
pub(super) fn stream(
    source: ExportSource,
    access: DeploymentAccess,
    permit: CountPermit,
) -> Responses<ExportDeploymentsResponse> {
    let (queue, responses) = mpsc::channel(2);
    let sender = ChunkSender { queue, runtime: Handle::current() };
    let writing = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        write_export(source, &access, sender)
    });

    // The stream must not end as a success if the export is incomplete.
    let failure = futures_util::stream::once(writing).filter_map(|outcome| async move {
        let error = outcome.unwrap_or_else(|error| Err(error.into())).err()?;
        Some(Err(busy(&format!("the export is incomplete: {error}"))))
    });
    ReceiverStream::new(responses).chain(failure).boxed()
}

/// Returns the error for an export that may succeed if it is retried.
pub(super) fn busy(message: &str) -> Status {
    ApiError::new(Code::Unavailable, "BUSY", message).into()
}

/// Writes the part of `source` that the caller may read, as JSON. Blocks.
fn write_export(
    mut source: ExportSource,
    access: &DeploymentAccess,
    sender: ChunkSender,
) -> io::Result<()> {
    let mut omissions = remove_forbidden_apis(&mut source, access);
    let mut lacks_bans = false;
    let mut export = source.to_export(serde_json::from_str::<&RawValue>, |key| {
        let is_allowed = may_list(&access.caller, key);
        lacks_bans |= !is_allowed;
        is_allowed
    })?;
    if lacks_bans {
        omissions.push("bans are left out: all of them need the permission `*/*/list`".to_owned());
    }
    export.omissions.extend(omissions);

    let mut writer = BufWriter::with_capacity(CHUNK_BYTES_MAX, sender);
    let written = serde_json::to_writer(&mut writer, &export).map_err(io::Error::from);
    let flushed = written.and_then(|()| writer.flush());
    // Dropping a `BufWriter` would wait for the caller again.
    drop(writer.into_parts());
    flushed
}

/// Removes the APIs that the caller may not deploy, and returns sentences that say so. They name
/// only the APIs that the caller may see.
fn remove_forbidden_apis(source: &mut ExportSource, access: &DeploymentAccess) -> Vec<String> {
    let mut omissions = Vec::new();
    let mut lacks_hidden_apis = false;
    source.deployments.apis.retain(|id, api| {
        if access.may_deploy(id) {
            return true;
        }
        if api.stages.keys().any(|stage| access.may_inspect(id, stage)) {
            omissions.push(format!("{id} is left out: it needs the permission `{id}/*/deploy`"));
        } else {
            lacks_hidden_apis = true;
        }
        false
    });
    if lacks_hidden_apis {
        let omission = "other APIs are left out: all of them need the permission `*/*/deploy`";
        omissions.push(omission.to_owned());
    }
    omissions
}

impl Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES_MAX);
        let response =
            ExportDeploymentsResponse { chunk: Bytes::copy_from_slice(&bytes[..length]) };
        match self.runtime.block_on(self.queue.send_timeout(Ok(response), STALL_MAX)) {
            Ok(()) => Ok(length),
            Err(_) => Err(io::Error::other("the caller has stopped reading")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
