//! Undoes the version of a roll-out, as a new version.

use model::ConfigRevision;
use node_base::state::records;
use store_mvcc::{Caller, Compare, DeleteOp, Image, KeyRange, Op, PutOp, TxnOp};
use store_server::{LeaderDeadline, StoreServer};
use tonic::Status;

use crate::history::author::Author;
use crate::history::commit::commit;
use crate::history::difference::{Difference, inverse, preceding};
use crate::history::request::{ChangeRequest, Delivery, MESSAGE_BYTES_MAX};

/// The most keys and values that a roll-out may replace, in bytes. With the overhead of encoding and
/// forwarding them, they must fit into one proposal.
pub(crate) const UNDO_BYTES_MAX: usize = 6 << 20;

/// A request to undo a version. The changes that have overtaken it stay.
pub struct Undo {
    pub version: ConfigRevision,
    pub author: Author,
    pub reason: String,
    /// Only its expectations count, and only in [`revert`].
    pub expect: records::Change,
}

/// Undoes a version as Skein itself, which only the leader can. Returns the new version, or `None`
/// if an expectation failed or the config is no longer that of `image`.
///
/// # Errors
/// As for any config change.
pub async fn revert(
    server: &StoreServer,
    image: &Image,
    undo: Undo,
    deadline: LeaderDeadline,
) -> Result<Option<ConfigRevision>, Status> {
    let compares = undo.expect.clone().into_txn().compares;
    let planned = undo.plan(image, Delivery::Revert, compares)?;
    planned.commit(server, &Caller::Internal, deadline).await
}

/// Like [`revert`], for an operator and on any server.
pub async fn abort(
    server: &StoreServer,
    image: &Image,
    caller: &Caller,
    undo: Undo,
    deadline: LeaderDeadline,
) -> Result<Option<ConfigRevision>, Status> {
    let planned = undo.plan(image, Delivery::Rollback, Vec::new())?;
    planned.commit(server, caller, deadline).await
}

/// The writes that give each resource its value `after`.
pub fn operations(differences: &[Difference]) -> Vec<Op> {
    let write = |difference: &Difference| match difference.after.clone() {
        Some(value) => Op::Put(PutOp::new(difference.key.clone(), value)),
        None => Op::Delete(DeleteOp::new(KeyRange::key(difference.key.clone()))),
    };
    differences.iter().map(write).collect()
}

struct PlannedUndo {
    txn: TxnOp,
    request: ChangeRequest,
}

impl Undo {
    fn plan(
        self,
        image: &Image,
        delivery: Delivery,
        compares: Vec<Compare>,
    ) -> Result<PlannedUndo, Status> {
        let (base, restored) = (image.config_revision(), preceding(self.version));
        let mut reason = self.reason;
        reason.truncate(reason.floor_char_boundary(MESSAGE_BYTES_MAX));
        Ok(PlannedUndo {
            txn: TxnOp {
                compares,
                success: operations(&inverse(image, self.version)?),
                failure: Vec::new(),
            },
            request: ChangeRequest {
                author: self.author,
                message: String::new(),
                delivery,
                restored: Some(restored),
                reason,
                base: Some(base),
                accepted: Vec::new(),
                is_manual: false,
            },
        })
    }
}

impl PlannedUndo {
    async fn commit(
        self,
        server: &StoreServer,
        caller: &Caller,
        deadline: LeaderDeadline,
    ) -> Result<Option<ConfigRevision>, Status> {
        let committed = commit(server, caller, self.txn, &self.request, None, deadline).await?;
        Ok(committed.map(|outcome| outcome.config_revision))
    }
}
