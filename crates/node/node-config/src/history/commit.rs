//! Submits a planned config change with its author and options.

use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, ProposalId, TxnOp};
use store_server::{CommandResponse, LeaderDeadline, StoreServer, WriteOutcome};
use tonic::{Code, Status};

use crate::history::request::ChangeRequest;

/// Commits `txn`. Returns `None`, having changed nothing, if its plan is out of date: a compare
/// failed, or the config revision is no longer the request's `base`.
///
/// # Errors
/// As for any write; [`Proposed::of`] states whether it may still be committed.
pub async fn commit(
    server: &StoreServer,
    caller: &Caller,
    txn: TxnOp,
    request: &ChangeRequest,
    id: Option<ProposalId>,
    deadline: LeaderDeadline,
) -> Result<Option<WriteOutcome>, Status> {
    let context = Some(request.to_context());
    let writer = server.writer();
    let submitted = writer.submit_change(caller, Command::Txn(txn), context, id, deadline);
    match submitted.await {
        Ok(outcome) => {
            let succeeded = matches!(&outcome.response, CommandResponse::Txn(txn) if txn.succeeded);
            Ok(succeeded.then_some(outcome))
        }
        Err(status) if request.base.is_some() && is_refusal(&status) => {
            match server.linearizable_image(deadline).await {
                Ok(image) if Some(image.config_revision()) != request.base => Ok(None),
                _ => Err(status),
            }
        }
        Err(status) => Err(status),
    }
}

fn is_refusal(status: &Status) -> bool {
    status.code() == Code::InvalidArgument && Proposed::of(status) == Some(Proposed::No)
}
