//! Counts the attempts at each endpoint of a cluster, for the node's reports.
//!
//! An endpoint gets counters with its first attempt, so those without traffic cost nothing.

use std::collections::HashMap;
use std::sync::Arc;

use mesh_report::report::EndpointTraffic;
use parking_lot::Mutex;

use crate::stats::counters::Counter;

/// One worker's counters for one endpoint.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(super) struct AttemptCounters {
    pub(super) requests: Counter,
    pub(super) errors: Counter,
}

/// An endpoint's counters, by worker index.
pub(super) type EndpointAttempts = Arc<[AttemptCounters]>;

/// The counters of a cluster's endpoints, by label. A worker takes the lock once per endpoint.
#[derive(Debug, Default)]
pub(crate) struct AttemptTable(Mutex<HashMap<Arc<str>, EndpointAttempts>>);

impl AttemptTable {
    #[cold]
    pub(super) fn counters(&self, label: &str, workers: usize) -> EndpointAttempts {
        let zeros = || (0..workers).map(|_| AttemptCounters::default()).collect();
        self.0
            .lock()
            .entry(label.into())
            .or_insert_with(zeros)
            .clone()
    }

    /// Appends the counts to `all`, and forgets the endpoints that no worker holds any more.
    pub(crate) fn read(&self, cluster: &Arc<str>, all: &mut Vec<EndpointTraffic>) {
        self.0.lock().retain(|address, workers| {
            all.push(EndpointTraffic {
                cluster: cluster.clone(),
                address: address.clone(),
                requests: workers.iter().map(|it| it.requests.read()).sum(),
                errors: workers.iter().map(|it| it.errors.read()).sum(),
            });
            Arc::strong_count(workers) > 1
        });
    }
}
