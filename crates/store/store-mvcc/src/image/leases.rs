//! Read access to an image's leases.

use bytes::Bytes;

use crate::image::Image;
use crate::lease::{Lease, LeaseDelta};

impl Image {
    /// The lease `id`.
    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(id)
    }

    /// All leases, earliest expiry first.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.leases.by_expiry()
    }

    /// The number of leases.
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// The lease that expires next.
    pub fn first_lease_to_expire(&self) -> Option<&Lease> {
        self.leases.first_to_expire()
    }

    /// The keys attached to the lease `id`, in order.
    pub fn lease_keys(&self, id: i64) -> impl Iterator<Item = &Bytes> {
        self.leases.keys(id)
    }

    /// The lease changes since `older`, an earlier state of the same store.
    pub fn leases_since(&self, older: &Self) -> LeaseDelta {
        self.leases.delta_since(&older.leases)
    }
}
