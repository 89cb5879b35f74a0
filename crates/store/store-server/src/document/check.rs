//! Runs the guard on a client's write, before that is submitted.

use std::sync::Arc;

use lifecycle::block_in_place;
use store_api::verdict::Proposed;
use store_mvcc::Proposal;
use tonic::Status;

use super::guard::{DocumentGuard, Hidden};
use crate::auth::authorizer::Authorizer;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;

/// Keeps the documents of Services readable. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DocumentCheck {
    pub(crate) guard: Arc<DocumentGuard>,
    pub(crate) authorizer: Authorizer,
    pub(crate) reader: Reader,
}

impl DocumentCheck {
    /// Only a write of a Service's keys waits for this node to have every earlier write.
    pub(crate) async fn run(
        &self,
        write: &Proposal,
        deadline: LeaderDeadline,
    ) -> Result<(), Status> {
        let (caller, command) = (&write.caller, &write.command);
        // The write path rejects an invalid command, and such an id only asks about an earlier attempt.
        if !self
            .guard
            .needs_check(&self.authorizer.store().image(), command)
            || command.validate(usize::MAX).is_err()
            || write.id.as_ref().is_some_and(|it| it.cancels)
        {
            return Ok(());
        }
        self.authorizer.authorize(caller, command, deadline).await?;
        let image = self.reader.linearizable(deadline).await;
        let check =
            |image| block_in_place(|| self.guard.check(&image, caller, command, Hidden::Protect));
        image.and_then(check).map_err(|it| Proposed::No.mark(it))
    }
}
