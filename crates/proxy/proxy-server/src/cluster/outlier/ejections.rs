//! A cluster's outlier ejections, published for metrics and `explain`. The request path never reads
//! them.

use std::net::SocketAddr;

use parking_lot::Mutex;
use proxy_balance::{Ejection, OutlierKind};

/// A snapshot of a cluster's ejections.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ejections {
    /// The endpoints that are currently ejected.
    pub(crate) active: Vec<(SocketAddr, Ejection)>,
    /// The total ejections, by [`OutlierKind::index`].
    pub(crate) enforced: [u64; OutlierKind::ALL.len()],
    /// The ejections skipped because `max_ejection_percent` was reached, or no other endpoint was
    /// usable.
    pub(crate) overflows: u64,
}

/// The latest snapshot.
#[derive(Debug, Default)]
pub(crate) struct SharedEjections(Mutex<Ejections>);

impl SharedEjections {
    /// Publishes a snapshot and returns the previous one.
    pub(crate) fn replace(&self, ejections: Ejections) -> Ejections {
        let mut current = self.0.lock();
        std::mem::replace(&mut current, ejections)
    }

    pub(crate) fn read(&self) -> Ejections {
        self.0.lock().clone()
    }
}
