//! Finds out what became of a write whose response was lost.
//!
//! A proposal with the same id is committed, which only uses up the id. Whichever of the two is
//! first in the log decides, so afterwards the write has either been applied or never will be.

use bytes::Bytes;
use model::reason::Reason;
use store_api::verdict::{Proposed, reason_of};
use store_api::{errors, write_id};
use store_mvcc::{Caller, Command, Proposal, ProposalId, TxnOp};
use store_raft::Receipt;
use tokio::time::timeout_at;
use tonic::{Code, Status};

use super::{Submission, Writer};
use crate::corruption;
use crate::request::deadline::LeaderDeadline;
use crate::request::response::WriteOutcome;

impl Writer {
    /// Returns the outcome and the note of the write with `id`, or cancels it.
    ///
    /// # Errors
    /// [`write_id::cancelled`] if it was not applied. After any other error it may have been.
    pub async fn settle(
        &self,
        caller: &Caller,
        id: &ProposalId,
        deadline: LeaderDeadline,
    ) -> Result<(WriteOutcome, Option<Bytes>), Status> {
        let store = &self.inner.store;
        let decided = async {
            tokio::select! {
                biased;
                receipt = store.receipt(caller, id) => Ok(receipt),
                Err(status) = self.cancel(caller, id, deadline) => Err(status),
            }
        };
        let receipt = timeout_at(deadline.at, decided)
            .await
            .unwrap_or_else(|_| Err(errors::timeout()));
        Err(
            Proposed::Unknown.mark(match corruption::check(store).and(receipt) {
                Ok(Receipt::Applied { outcome, note }) => {
                    return Ok((WriteOutcome::new(outcome)?, note));
                }
                Ok(Receipt::Cancelled) => return Err(Proposed::No.mark(write_id::cancelled())),
                Ok(Receipt::TooLarge) => write_id::too_large(),
                Ok(Receipt::Foreign) => errors::permission_denied(),
                Ok(Receipt::Expired) => write_id::expired(),
                Err(status) => status,
            }),
        )
    }

    /// Returns once the id is used up.
    async fn cancel(
        &self,
        caller: &Caller,
        id: &ProposalId,
        deadline: LeaderDeadline,
    ) -> Result<(), Status> {
        let mut cancellation = Submission::new(caller, Command::Txn(TxnOp::default()), deadline);
        cancellation.proposal.id = Some(ProposalId {
            cancels: true,
            note: None,
            ..*id
        });
        loop {
            match self.send(&mut cancellation, false).await {
                Err(status) if is_lost(&status) => {
                    tokio::time::sleep_until(deadline.next_attempt()).await
                }
                Err(status) if reason_of(&status) != Some(Reason::IdRepeated) => {
                    return Err(status);
                }
                _ => return Ok(()),
            }
        }
    }

    /// Continues after a write has failed with `status`. With `is_own_id`, this node chose its id,
    /// and retries in place of the client.
    pub(super) async fn recover(
        &self,
        write: &mut Submission<'_>,
        is_own_id: bool,
        mut status: Status,
    ) -> Result<WriteOutcome, Status> {
        while let Some(id) = write.proposal.id.take() {
            let (caller, deadline) = (&write.proposal.caller, write.deadline);
            // This node lags too far to choose an id.
            let has_expired = reason_of(&status) == Some(Reason::IdExpired);
            if reason_of(&status) == Some(Reason::IdRepeated) {
                return Ok(self.settle(caller, &id, deadline).await?.0);
            } else if is_own_id && is_lost(&status) {
                match self.settle(caller, &id, deadline).await {
                    Ok((outcome, _)) => return Ok(outcome),
                    Err(error) if Proposed::of(&error) == Some(Proposed::No) => {}
                    Err(_) => break,
                }
            } else if !is_own_id || !has_expired {
                break;
            }
            status = match self.send(write, !has_expired).await {
                Ok(outcome) => return Ok(outcome),
                Err(status) => status,
            };
        }
        Err(status)
    }

    /// An id for a write that is forwarded, if its result can be kept.
    pub(super) fn new_id(&self, proposal: &Proposal) -> Option<ProposalId> {
        use Command::{Delete, Grant, Put, Revoke, Txn};
        let has_receipt = matches!(
            proposal.command,
            Put(_) | Delete(_) | Txn(_) | Grant(_) | Revoke { .. }
        );
        let position = self.inner.store.write_position().filter(|_| has_receipt)?;
        Some(ProposalId {
            position,
            nonce: rand::random(),
            ..ProposalId::default()
        })
    }
}

fn is_lost(status: &Status) -> bool {
    status.code() == Code::Unavailable && Proposed::of(status) == Some(Proposed::Unknown)
}
