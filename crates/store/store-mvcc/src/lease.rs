//! Leases, indexed by id, by expiry and by attached key.
//!
//! The indexes are persistent trees, like the rest of an image. A keep-alive changes one entry in
//! two of them.

use std::mem::size_of;

use bytes::Bytes;
use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};

/// The maximum TTL in seconds, as in etcd.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// The memory accounted to a lease: its two index entries, plus tree overhead.
const LEASE_BYTES: u64 = (2 * size_of::<Lease>() + size_of::<i64>() + 64) as u64;

/// The memory accounted to an attached key: its entry, plus tree overhead. The key's bytes are
/// shared.
const ATTACHMENT_BYTES: u64 = (size_of::<(i64, Bytes)>() + 32) as u64;

/// A lease. Its keys are deleted when the lease clock reaches its expiry, which keep-alives
/// postpone.
///
/// Leases are ordered by expiry, then by id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    /// The lease clock reading at which the lease expires.
    pub expires_at_ms: u64,
    /// The lease id, never 0.
    pub id: i64,
    /// The granted TTL in seconds, which each keep-alive restores.
    pub ttl: i64,
}

impl Lease {
    /// The milliseconds remaining when the lease clock reads `clock_ms`.
    pub fn remaining_ms(&self, clock_ms: u64) -> u64 {
        self.expires_at_ms.saturating_sub(clock_ms)
    }

    pub(crate) fn renewed_at(self, now_ms: u64) -> Self {
        // A lease lasts at least one second, whatever was proposed.
        let millis = u64::try_from(self.ttl).unwrap_or(0).max(1) * 1_000;
        Self {
            expires_at_ms: now_ms.saturating_add(millis),
            ..self
        }
    }
}

/// The changes to an image's leases since an older image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseDelta {
    /// The leases that are new or have a different expiry.
    pub renewed: Vec<Lease>,
    /// The ids that only the older image has.
    pub removed: Vec<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    by_id: OrdMap<i64, Lease>,
    by_expiry: OrdSet<Lease>,
    /// The lease id and key of every live key that has a lease.
    attached: OrdSet<(i64, Bytes)>,
}

impl Leases {
    pub(crate) fn get(&self, id: i64) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// All leases, earliest expiry first.
    pub(crate) fn by_expiry(&self) -> impl Iterator<Item = &Lease> {
        self.by_expiry.iter()
    }

    pub(crate) fn first_to_expire(&self) -> Option<&Lease> {
        self.by_expiry.get_min()
    }

    /// Inserts or replaces a lease.
    pub(crate) fn set(&mut self, lease: Lease) {
        if let Some(old) = self.by_id.insert(lease.id, lease) {
            self.by_expiry.remove(&old);
        }
        self.by_expiry.insert(lease);
    }

    /// Extends the lease `id`, unless it already expires later. Returns its TTL.
    pub(crate) fn renew(&mut self, id: i64, now_ms: u64) -> Option<i64> {
        let lease = self.by_id.get_mut(&id)?;
        let renewed = lease.renewed_at(now_ms);
        if renewed > *lease {
            self.by_expiry.remove(lease);
            self.by_expiry.insert(renewed);
            *lease = renewed;
        }
        Some(renewed.ttl)
    }

    /// Removes a lease. Its keys must be detached separately.
    pub(crate) fn remove(&mut self, id: i64) {
        if let Some(lease) = self.by_id.remove(&id) {
            self.by_expiry.remove(&lease);
        }
    }

    pub(crate) fn attach(&mut self, id: i64, key: &[u8]) {
        // A clone would pin the value that the key has now.
        self.attached.insert((id, Bytes::copy_from_slice(key)));
    }

    pub(crate) fn detach(&mut self, id: i64, key: &Bytes) {
        self.attached.remove(&(id, key.clone()));
    }

    /// The keys attached to a lease, in order.
    pub(crate) fn keys(&self, id: i64) -> impl Iterator<Item = &Bytes> {
        self.keys_from(id, Bytes::new())
    }

    /// Like [`Self::keys`], starting at `first`.
    pub(crate) fn keys_from(&self, id: i64, first: Bytes) -> impl Iterator<Item = &Bytes> {
        self.attached
            .range((id, first)..)
            .take_while(move |(lease, _)| *lease == id)
            .map(|(_, key)| key)
    }

    /// The id of a lease that has keys attached but does not exist, if any.
    pub(crate) fn missing(&self) -> Option<i64> {
        let mut attached = self.attached.iter().map(|(id, _)| *id);
        attached.find(|id| !self.by_id.contains_key(id))
    }

    /// The memory accounted to leases, which is the same on every node.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.by_id.len() as u64 * LEASE_BYTES + self.attached.len() as u64 * ATTACHMENT_BYTES
    }

    /// The changes since `older`. Shared subtrees are skipped, so the cost is proportional to the
    /// changes.
    pub(crate) fn delta_since(&self, older: &Self) -> LeaseDelta {
        let mut delta = LeaseDelta::default();
        for change in older.by_expiry.diff(&self.by_expiry) {
            match change {
                DiffItem::Add(lease) => delta.renewed.push(*lease),
                DiffItem::Remove(lease) if self.get(lease.id).is_none() => {
                    delta.removed.push(lease.id);
                }
                DiffItem::Remove(_) => {}
            }
        }
        delta
    }
}
