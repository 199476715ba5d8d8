//! Changes a connection of this node for a backend.
//!
//! Invariant: once a change has succeeded, it also holds at any node that continues the connection.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use posthorn_core::connection::CloseCause;
use posthorn_core::message::permissions::{PermissionAction, TooManyExceptions};

use crate::exchange::members::Members;
use crate::exchange::outcome::{CommandResult, DeliverError, Outcome, Unavailable};
use crate::exchange::protector::Protector;
use crate::exchange::registry::ConnectionHandle;
use crate::exchange::request::{ConnectionChange, PermissionCommand};

/// A connection joins no group while this many calls of backends wait for it, such as `$joined`. That also limits `$left`.
const CALLS_MAX: u32 = 2000;

#[derive(Clone)]
pub(super) struct Changes {
    pub(super) members: Arc<Members>,
    pub(super) protector: Arc<Protector>,
}

impl Changes {
    /// Makes the change at once. The future resolves when it is certain to last.
    pub(super) fn apply(
        &self,
        handle: &Arc<ConnectionHandle>,
        change: &ConnectionChange,
    ) -> BoxFuture<'static, Outcome> {
        let lasting = match change {
            ConnectionChange::AddToGroups(_) if handle.state.lock().in_flight >= CALLS_MAX => {
                Err(DeliverError::Unavailable(Unavailable::Busy))
            }
            ConnectionChange::AddToGroups(groups) => {
                Ok(self.members.join_groups(handle, groups).boxed())
            }
            ConnectionChange::RemoveFromGroups(groups) => {
                Ok(self.members.leave_groups(handle, groups).boxed())
            }
            ConnectionChange::SetTags(tags) => {
                handle.change_tags(tags).map(|()| handle.replicate().boxed())
            }
            ConnectionChange::Close(frame) => {
                let closed = handle.close(CloseCause::ByBackend(Arc::new(frame.clone())));
                closed.map(|()| self.end_copy(handle).boxed())
            }
        };
        let lasting = lasting.unwrap_or_else(|error| ready(Err(error)).boxed());
        let handle = handle.clone();
        lasting.map(move |outcome| outcome.map_err(|error| handle.unless_moved(error))).boxed()
    }

    /// The client may take seconds to answer the Close frame. If this node fails meanwhile, no other may continue.
    fn end_copy(&self, handle: &Arc<ConnectionHandle>) -> impl Future<Output = Outcome> + use<> {
        let (dropped, handle, protector) =
            (handle.drop_copy(), handle.clone(), self.protector.clone());
        async move {
            let has_ended = dropped.await || protector.end(&handle).await;
            has_ended.then_some(()).ok_or(DeliverError::MOVED)
        }
    }
}

/// Checks or changes a permission at once. The future resolves when the result is certain to last.
pub(super) fn apply_permission(
    handle: &Arc<ConnectionHandle>,
    PermissionCommand { action, permission, group }: &PermissionCommand,
) -> impl Future<Output = Result<CommandResult, DeliverError>> + use<> {
    let has = handle.permissions().map(|own| own.lock().apply(*action, *permission, group));
    if *action != PermissionAction::Check {
        handle.on_changed();
    }
    let replicated = handle.replicate();
    async move {
        // Only clients that can send to groups by themselves have permissions.
        let has = has.ok_or(DeliverError::Gone)?;
        let has = has.map_err(|TooManyExceptions| DeliverError::TooManyGroups)?;
        replicated.await?;
        Ok(if has { CommandResult::Done } else { CommandResult::LacksPermission })
    }
}
