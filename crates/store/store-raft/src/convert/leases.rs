//! Converts lease commands and leases to and from protobuf.
//!
//! The encoding is packed: a keep-alive costs eight bytes of log per lease, and a page of leases
//! uses parallel lists instead of one message per lease.

use store_api::skeinpb as pb;
use store_mvcc::{GrantOp, KeepAliveOp, Lease, TickOp};

use super::ConvertError;

pub(crate) const LEASES_PER_PAGE: usize = 4_096;

pub(super) fn grant_to_pb(op: GrantOp) -> pb::LeaseGrant {
    let GrantOp { id, ttl, age_ms } = op;
    pb::LeaseGrant { id, ttl, age_ms }
}

pub(super) fn grant_from_pb(request: pb::LeaseGrant) -> GrantOp {
    let pb::LeaseGrant { id, ttl, age_ms } = request;
    GrantOp { id, ttl, age_ms }
}

pub(super) fn keep_alive_to_pb(op: &KeepAliveOp) -> pb::LeaseKeepAlive {
    pb::LeaseKeepAlive {
        ids: op.ids.clone(),
        age_ms: op.age_ms,
    }
}

pub(super) fn keep_alive_from_pb(request: pb::LeaseKeepAlive) -> KeepAliveOp {
    let pb::LeaseKeepAlive { ids, age_ms } = request;
    KeepAliveOp { ids, age_ms }
}

pub(super) fn tick_to_pb(op: TickOp) -> pb::LeaseTick {
    let TickOp {
        from_ms,
        advance_ms,
        term,
    } = op;
    pb::LeaseTick {
        from_ms,
        advance_ms,
        term,
    }
}

pub(super) fn tick_from_pb(request: pb::LeaseTick) -> TickOp {
    let pb::LeaseTick {
        from_ms,
        advance_ms,
        term,
    } = request;
    TickOp {
        from_ms,
        advance_ms,
        term,
    }
}

/// Encodes a page of existing leases and the ids of removed ones.
pub(crate) fn leases_to_pb(leases: &[Lease], ended: &[i64]) -> pb::LeasePage {
    pb::LeasePage {
        ids: leases.iter().map(|lease| lease.id).collect(),
        ttls: leases.iter().map(|lease| lease.ttl).collect(),
        expires_at_ms: leases.iter().map(|lease| lease.expires_at_ms).collect(),
        ended: ended.to_vec(),
    }
}

/// Decodes the existing leases in a page.
pub(crate) fn leases_from_pb(page: &pb::LeasePage) -> Result<Vec<Lease>, ConvertError> {
    let count = page.ids.len();
    if (page.ttls.len(), page.expires_at_ms.len()) != (count, count) {
        return Err(ConvertError::Unknown("lease field"));
    }
    let parts = page.ids.iter().zip(&page.ttls).zip(&page.expires_at_ms);
    let lease = |((&id, &ttl), &expires_at_ms): ((&i64, &i64), &u64)| Lease {
        expires_at_ms,
        id,
        ttl,
    };
    Ok(parts.map(lease).collect())
}
