//! The header of every response.

use store_api::etcdserverpb::ResponseHeader;
use store_raft::RaftStatus;
use tokio::sync::watch;

/// Builds response headers from this node's Raft status.
#[derive(Debug, Clone)]
pub(crate) struct HeaderBuilder {
    status: watch::Receiver<RaftStatus>,
}

impl HeaderBuilder {
    pub(crate) fn new(status: watch::Receiver<RaftStatus>) -> Self {
        Self { status }
    }

    /// The header for a response at `revision`. The mesh id serves as etcd's cluster id.
    pub(crate) fn at(&self, revision: i64) -> ResponseHeader {
        let status = self.status.borrow();
        ResponseHeader {
            cluster_id: status.mesh_id.map_or(0, |id| id.0),
            member_id: status.id.0,
            revision,
            raft_term: status.term,
        }
    }
}
