//! The config version that the founder of a mesh commits: the
//! [initial `KeyPolicy`](proxy_config::initial_policy).

use std::time::Duration;

use model::ConfigRevision;
use proxy_config::initial_policy;
use store_mvcc::{Caller, Op, PutOp, TxnOp};
use store_server::{LeaderDeadline, Limits, StoreServer};
use tonic::Status;

use crate::history::{self, Author, ChangeRequest, Version};

const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Attempts fail until this node has elected itself, which takes less time.
const QUIET_ATTEMPTS: u32 = 100;

/// Returns once the mesh has a config version. If it had one before, nothing is written, so a policy
/// that was deleted does not return.
pub async fn commit(server: &StoreServer, limits: &Limits) {
    let mut attempts = 0;
    while server.store().image().config_revision().0 == 0
        && let Err(status) = try_commit(server, limits).await
    {
        attempts += 1;
        if attempts == QUIET_ATTEMPTS {
            let error = status.message();
            tracing::error!(error, "failed to create the first KeyPolicy; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether [`commit`] made `version`.
pub fn is(version: &Version) -> bool {
    version.number.0 == 1 && version.author == Author::skein()
}

async fn try_commit(server: &StoreServer, limits: &Limits) -> Result<(), Status> {
    let policy = initial_policy::resource();
    let txn = TxnOp {
        success: vec![Op::Put(PutOp::new(policy.key(), policy.canonical_json()))],
        ..TxnOp::default()
    };
    let request = ChangeRequest {
        author: Author::skein(),
        message: "Keep the recent history of all keys".to_owned(),
        base: Some(ConfigRevision(0)),
        ..ChangeRequest::default()
    };
    let deadline = LeaderDeadline::internal(limits);
    history::commit(server, &Caller::Internal, txn, &request, None, deadline).await?;
    Ok(())
}
