//! Lock-free counters for the request path.
//!
//! Each worker writes only its own counters, and a scrape sums them. Metric names are defined in
//! `runtime::metrics`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::stats::flags::ResponseFlag;
use crate::stats::handshake::{HandshakeFailure, InspectionResult};
use crate::stats::rejection::RejectReason;

/// A counter with one writer and any number of readers. With a single writer, an update is a plain
/// load and store instead of a locked instruction.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        let now = self.0.load(Ordering::Relaxed);
        self.0.store(now.wrapping_add(count), Ordering::Relaxed);
    }

    pub(crate) fn increment(&self) {
        self.add(1);
    }

    /// For counters that serve as gauges.
    pub(crate) fn decrement(&self) {
        let now = self.0.load(Ordering::Relaxed);
        self.0.store(now.wrapping_sub(1), Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The upper bounds of the latency buckets in microseconds, which metrics and reports share.
pub(crate) const BUCKETS_MICROS: [u64; 13] = mesh_report::report::LATENCY_BOUNDS_MICROS;

/// The index of the first bucket that holds `duration`.
#[inline]
pub(crate) fn latency_bucket(duration: Duration) -> usize {
    let micros = micros(duration);
    let at = BUCKETS_MICROS.iter().position(|bound| micros <= *bound);
    at.unwrap_or(BUCKETS_MICROS.len())
}

fn micros(duration: Duration) -> u64 {
    duration
        .as_secs()
        .saturating_mul(1_000_000)
        .saturating_add(duration.subsec_micros().into())
}

/// A latency histogram.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// The last bucket counts everything above the largest bound.
    pub(crate) buckets: [Counter; BUCKETS_MICROS.len() + 1],
    pub(crate) sum_micros: Counter,
}

impl Histogram {
    pub(crate) fn record(&self, duration: Duration) {
        self.buckets[latency_bucket(duration)].increment();
        self.sum_micros.add(micros(duration));
    }
}

/// One worker's counters for one listener.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ListenerCounters {
    pub(crate) connections: Counter,
    pub(crate) connections_active: Counter,
    /// The active connections that are parked while they wait for a request.
    pub(crate) connections_parked: Counter,
    pub(crate) requests: Counter,
    pub(crate) requests_active: Counter,
    /// Requests handled by a `redirect` route.
    pub(crate) redirects: Counter,
    /// Requests handled by a `respond` route.
    pub(crate) direct_responses: Counter,
    /// Requests that a `files` route did not forward.
    pub(crate) files: Counter,
    /// By status class, from 1xx.
    pub(crate) responses: [Counter; 5],
    pub(crate) bytes_received: Counter,
    pub(crate) bytes_sent: Counter,
    /// Connections rejected for a missing, invalid or untrusted PROXY header.
    pub(crate) proxy_protocol_rejected: Counter,
    /// ClientHello inspections on a passthrough listener, by [`InspectionResult::index`].
    pub(crate) inspections: [Counter; InspectionResult::ALL.len()],
    pub(crate) udp: UdpCounters,
    pub(crate) http3: Http3Counters,
    /// Successful TLS handshakes.
    pub(crate) handshakes: Counter,
    /// The successful handshakes that resumed a session.
    pub(crate) handshakes_resumed: Counter,
    /// By [`HandshakeFailure::index`].
    pub(crate) handshake_failures: [Counter; HandshakeFailure::COUNT],
    /// By [`ResponseFlag::index`].
    pub(crate) flags: [Counter; ResponseFlag::ALL.len()],
    /// By [`RejectReason::index`].
    pub(crate) rejected: [Counter; RejectReason::ALL.len()],
    pub(crate) time: Histogram,
}

/// One worker's HTTP/3 counters for one listener.
#[derive(Debug, Default)]
pub(crate) struct Http3Counters {
    pub(crate) connections: Counter,
    pub(crate) requests: Counter,
    /// Retry packets, which ask a client to prove its address.
    pub(crate) retries: Counter,
}

/// One worker's datagram counters for one listener. Sessions are counted as connections.
#[derive(Debug, Default)]
pub(crate) struct UdpCounters {
    pub(crate) received: Counter,
    pub(crate) sent: Counter,
    /// Datagrams for which no session could be opened, or that could not be sent to the client.
    pub(crate) dropped: Counter,
    /// Sessions closed by the idle timeout.
    pub(crate) idle: Counter,
}

/// One worker's counters for one virtual host or route.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct RouteCounters {
    pub(crate) requests: Counter,
    /// By status class, from 1xx.
    pub(crate) responses: [Counter; 5],
    /// gRPC calls that ended with a status other than OK. Their HTTP status is 200.
    pub(crate) grpc_errors: Counter,
    pub(crate) bytes_received: Counter,
    pub(crate) bytes_sent: Counter,
    pub(crate) time: Histogram,
}

/// One worker's counters for one cluster.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ClusterCounters {
    pub(crate) connections: Counter,
    pub(crate) connections_active: Counter,
    pub(crate) connect_failures: Counter,
    pub(crate) connect_timeouts: Counter,
    /// Connections that were established but failed the TLS handshake.
    pub(crate) tls_failures: Counter,
    pub(crate) connection_overflows: Counter,
    pub(crate) requests: Counter,
    pub(crate) requests_active: Counter,
    pub(crate) pending_overflows: Counter,
    pub(crate) request_overflows: Counter,
    pub(crate) timeouts: Counter,
    pub(crate) per_try_timeouts: Counter,
    pub(crate) retries: Counter,
    pub(crate) retry_successes: Counter,
    pub(crate) retry_overflows: Counter,
    pub(crate) retry_limits_exceeded: Counter,
    pub(crate) resets_received: Counter,
    pub(crate) resets_sent: Counter,
    pub(crate) none_healthy: Counter,
    pub(crate) closed_unhealthy: Counter,
    /// Mirrored requests sent to this cluster; `mirror_overflows` counts the dropped ones.
    pub(crate) mirrors: Counter,
    pub(crate) mirror_overflows: Counter,
    /// Datagrams dropped because they could not be sent immediately.
    pub(crate) datagrams_dropped: Counter,
    /// By status class, from 1xx.
    pub(crate) responses: [Counter; 5],
    pub(crate) time: Histogram,
}

/// Increments a gauge, and decrements it when dropped.
#[derive(Debug)]
pub(crate) struct GaugeGuard<'a>(&'a Counter);

impl<'a> GaugeGuard<'a> {
    pub(crate) fn new(counter: &'a Counter) -> Self {
        counter.increment();
        Self(counter)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.decrement();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_fall_into_the_first_bucket_that_holds_them() {
        let histogram = Histogram::default();
        for micros in [0, 500, 501, 10_000_000, 10_000_001] {
            histogram.record(Duration::from_micros(micros));
        }
        let counts: Vec<u64> = histogram.buckets.iter().map(Counter::read).collect();
        assert_eq!(counts[..2], [2, 1]);
        assert_eq!(counts[BUCKETS_MICROS.len() - 1..], [1, 1]);
        assert_eq!(histogram.sum_micros.read(), 20_001_002);
    }

    #[test]
    fn a_gauge_guard_decrements_on_drop() {
        let counter = Counter::default();
        let active = GaugeGuard::new(&counter);
        assert_eq!(counter.read(), 1);
        drop(active);
        assert_eq!(counter.read(), 0);
    }
}
