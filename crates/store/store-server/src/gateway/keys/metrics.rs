//! Counts reads by their HTTP status, and as calls of `KV.Range`. A write counts as its `KV.Txn`.

use std::time::Duration;

use http::StatusCode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use rpc::CallMetrics;
use telemetry::Registry;
use tonic::Status;

use super::read::RANGE_PATH;

/// These series exist from the start, so that `rate()` sees the first error.
const STATUSES: [u16; 9] = [200, 304, 400, 401, 403, 404, 422, 429, 503];

/// The counters of reads. Clones share them.
#[derive(Clone)]
pub(crate) struct ReadMetrics {
    calls: CallMetrics,
    by_status: Family<[(&'static str, u16); 1], Counter>,
}

impl ReadMetrics {
    pub(crate) fn new(calls: CallMetrics) -> Self {
        let by_status = Family::default();
        for status in STATUSES {
            drop(by_status.get_or_create(&[("status", status)]));
        }
        Self { calls, by_status }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Reads of keys over HTTP, by status";
        registry.register("skein_store_http_reads", help, self.by_status.clone());
    }

    /// `took` leaves out the wait for a change. A missing key is no `error`, as in etcd's API.
    pub(super) fn record(&self, status: StatusCode, error: Option<&Status>, took: Duration) {
        let labels = [("status", status.as_u16())];
        self.by_status.get_or_create(&labels).inc();
        self.calls.record(RANGE_PATH, error, took);
    }
}
