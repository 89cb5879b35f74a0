//! Acquires a stream on an HTTP/2 connection to an endpoint, opening a connection if necessary.

use std::cell::Cell;

use http_head::HeaderList;
use proxy_config::compiled::UpstreamHttp;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::Upstream;
use super::connect::{Reuse, WAIT_TICK, Waiting, connect};
use super::connect_error::{ConnectDeadline, ConnectError};
use super::service::wait_for_certificate;
use crate::cluster::pool::http2::StreamSlot;
use crate::cluster::pool::{Connection, ConnectionScope};
use crate::net::io::Alpn;
use crate::net::timer::Timer;

/// The stream limit that an endpoint is assumed to have until it announces one (RFC 9113, 6.5.2).
const ASSUMED_STREAMS: u32 = 100;
/// The header list that an endpoint is assumed to accept if it announces no limit. nginx closes the
/// connection for a larger field.
const ASSUMED_LIST_BYTES: usize = 8 * 1024;
/// The same for the number of fields, without the proxy's own. HAProxy accepts 101 in all.
const ASSUMED_FIELDS: usize = 85;
/// An allowance for the pseudo-headers and the proxy's own fields.
const ADDED_BYTES: usize = 768;
/// RFC 9113, 6.5.2.
const FIELD_OVERHEAD: usize = 32;

/// Increments a count until it is dropped.
struct CountGuard<'a>(&'a Cell<usize>);

impl<'a> CountGuard<'a> {
    fn new(count: &'a Cell<usize>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Wakes all waiters when dropped, even if the request that was connecting for them is cancelled.
struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// The transport for a request, after protocol negotiation.
#[derive(Debug)]
pub(crate) enum Negotiated {
    /// The endpoint chose HTTP/1.1. Only possible with `http: auto`.
    Http1(Box<Connection>),
    Http2(StreamSlot),
}

impl Upstream {
    /// Whether the endpoint at this index may close an HTTP/2 connection because of a request head
    /// with these fields, and `other_bytes` in its target and elsewhere.
    pub(crate) fn is_oversized(
        &self,
        endpoint: usize,
        fields: &HeaderList,
        other_bytes: usize,
    ) -> bool {
        let limit = self.endpoints[endpoint].http2.header_list_limit();
        let (count, bytes) =
            limit.map_or((ASSUMED_FIELDS, ASSUMED_LIST_BYTES), |it| (usize::MAX, it));
        let bytes = bytes.checked_sub(other_bytes + ADDED_BYTES);
        bytes.is_none_or(|bytes| fields.exceeds(count, bytes, FIELD_OVERHEAD))
    }

    /// How many waiting requests a new connection can take, besides the one that opens it.
    fn further_streams(&self) -> usize {
        let cluster = &self.cluster;
        let streams = cluster.http2.max_concurrent_streams.min(ASSUMED_STREAMS);
        streams.min(cluster.connections.max_requests.unwrap_or(u32::MAX)) as usize - 1
    }

    /// Reserves a stream on a pooled connection to the endpoint at this index, without waiting.
    pub(crate) fn pooled_stream(&self, endpoint: usize, reuse: Reuse<'_>) -> Option<StreamSlot> {
        let target = &self.endpoints[endpoint];
        match reuse {
            Reuse::Allowed(scope) if !target.speaks_http1.get() => {
                target.http2.acquire(&self.cluster, scope)
            }
            _ => None,
        }
    }
}

/// Acquires a stream to the endpoint at this index: on an existing connection, on one being
/// established, or on a new one. A connection with active streams counts as fresh.
pub(crate) async fn acquire_stream(
    upstream: &Upstream,
    endpoint: usize,
    reuse: Reuse<'_>,
    timer: &mut Timer,
    deadline: ConnectDeadline<'_>,
) -> Result<Negotiated, ConnectError> {
    let scope @ ConnectionScope { host, .. } = reuse.scope();
    let target = &upstream.endpoints[endpoint];
    let pool = &target.http2;
    if matches!(reuse, Reuse::Never(_)) {
        pool.close_all_idle();
    }
    if let Some(identity) = scope.identity {
        wait_for_certificate(identity, timer, deadline).await?;
    }
    let connect_deadline = Instant::now() + upstream.cluster.connect_timeout;
    let due = || deadline.or(connect_deadline);
    loop {
        if target.speaks_http1.get() {
            let connection = connect(upstream, endpoint, reuse, timer, deadline).await?;
            return Ok(negotiate(upstream, endpoint, connection, scope));
        }
        if let Some(slot) = pool.acquire(&upstream.cluster, scope) {
            return Ok(Negotiated::Http2(slot));
        }
        if scope.is_exclusive {
            let connecting = connect(upstream, endpoint, Reuse::Never(scope), timer, deadline);
            return Ok(negotiate(upstream, endpoint, connecting.await?, scope));
        }
        // At the connection limit, a stream that ends also frees capacity.
        let limits = &upstream.cluster.limits;
        let is_at_limit = || upstream.shared.connection_permit(limits).is_none();
        let pending = pool.pending_for(scope);
        let is_connecting = pool.will_have_capacity(&pending, upstream.further_streams());
        let must_wait = is_connecting || (pool.has_connection_for(scope) && is_at_limit());
        if !must_wait {
            // Requests waiting for this connection then get a stream on it, or open another.
            let _notify = NotifyOnDrop(&pool.changed);
            let _opening = CountGuard::new(&pending.opening);
            let connection =
                connect(upstream, endpoint, Reuse::Never(scope), timer, deadline).await?;
            return Ok(negotiate(upstream, endpoint, connection, scope));
        }
        let Some(_pending) = upstream.shared.pending_permit(limits) else {
            upstream.counters().pending_overflows.increment();
            return Err(ConnectError::Overflow);
        };
        let _waiting = CountGuard::new(&pending.waiting);
        if !is_connecting {
            // Close an idle connection to another endpoint to free its permit.
            let mut others = upstream.endpoints.iter();
            others.any(|other| other.close_oldest());
        }
        // The request that is opening a connection may itself be waiting at the limit.
        let is_full = !is_connecting || upstream.waiting.get() > 0;
        let _starving = (!is_connecting).then(|| Waiting::new(upstream));
        let changed_or_tick = async {
            tokio::select! {
                () = pool.changed.notified() => {}
                // Another worker does not notify this one when it closes a connection.
                () = sleep(WAIT_TICK), if !is_connecting => {}
            }
        };
        let waited = timer.until(due, changed_or_tick).await;
        let has_failed = is_connecting && target.backoff.is_active(Instant::now());
        if has_failed && upstream.is_suspect(endpoint) {
            // The connect has timed out, and another would delay this request as long again.
            return Err(ConnectError::TimedOut);
        }
        if waited.is_err() {
            let is_late = deadline.is_before(connect_deadline);
            return Err(wait_error(is_late, is_full, host.is_some()));
        }
    }
}

/// Why a request has waited in vain for a stream.
fn wait_error(is_late: bool, is_full: bool, has_sni: bool) -> ConnectError {
    if is_late {
        ConnectError::DeadlineExceeded
    } else if is_full {
        ConnectError::Overflow
    } else if has_sni {
        // The request that is opening the connection determines whether the endpoint is to blame.
        ConnectError::SniMismatch(ConnectError::TimedOut.into())
    } else {
        ConnectError::TimedOut
    }
}

/// Starts HTTP/2 on a connection and reserves its first stream, unless the endpoint chose HTTP/1.1.
fn negotiate(
    upstream: &Upstream,
    endpoint: usize,
    connection: Box<Connection>,
    scope: ConnectionScope<'_>,
) -> Negotiated {
    let target = &upstream.endpoints[endpoint];
    let is_http1 = upstream.cluster.http == UpstreamHttp::Auto
        && connection.reader.alpn() != Some(Alpn::Http2);
    target.speaks_http1.set(is_http1);
    if is_http1 {
        return Negotiated::Http1(connection);
    }
    Negotiated::Http2(
        target
            .http2
            .start(&upstream.cluster, connection, scope.is_exclusive),
    )
}
