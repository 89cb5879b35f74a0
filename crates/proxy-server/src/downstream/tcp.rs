//! The TCP proxy: relays bytes between a downstream and an upstream connection.
//!
//! Half-close is supported: when one direction ends, that is forwarded and the other direction
//! stays open.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use proxy_balance::PickContext;
use proxy_config::compiled::{AccessLog, Labels, Listener, Protocol, Split};
use rand::RngExt as _;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::cluster::{
    AttemptOutcome, ConnectDeadline, ConnectError, Connection, ConnectionScope, Reuse, Upstream,
    connect,
};
use crate::context::{ActiveListener, ConnectionPermit, Worker, WorkerListener};
use crate::downstream::passthrough::{UNRECOGNIZED_NAME, route};
use crate::http::address_key;
use crate::net::clock::timestamp;
use crate::net::io::{ReadSize, Reader, Stream, Writer, reset};
use crate::net::proxy_protocol::AddressPair;
use crate::net::timer::{Progress, Timer, earlier};
use crate::stats::access_log::Line;
use crate::stats::counters::GaugeGuard;
use crate::stats::flags::ResponseFlag;

/// The maximum number of endpoints tried for one downstream connection.
const CONNECT_ATTEMPTS_MAX: usize = 3;
/// The timeout for sending a TLS alert to a client that cannot be routed.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);
/// After a read of this size, the next one uses a large buffer.
const LARGE_READ_BYTES: usize = 4 * 1024;

/// Serves a connection until it closes.
pub(crate) async fn serve(
    room: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
) {
    let worker = &*room;
    let active = listener.active();
    let counters = active.counters(listener.worker);
    counters.connections.increment();
    let _active = GaugeGuard::new(&counters.connections_active);
    let started = Instant::now();
    let mut timer = Timer::new(started);
    let record = ConnectionRecord::default();
    let (mut reader, writer) = stream.split();
    let target = match &active.config.protocol {
        // The listener has changed its protocol since the accept. The client has to reconnect.
        Protocol::Http(_) | Protocol::Udp(_) => return,
        Protocol::Tcp(tcp) => Ok((&tcp.to, tcp.idle_timeout)),
        Protocol::TlsPassthrough(tls) => {
            let deadline = started + worker.routing().config.defaults.head_timeout;
            let until = (&mut timer, deadline);
            let (split, name) = route(tls, &mut reader, until, counters).await;
            record.server_name.replace(name);
            split.map(|to| (to, tls.idle_timeout))
        }
    };
    let ends = AddressPair {
        client: peer,
        local: match worker.routing().sends_proxy_protocol() {
            true => reader.local_address(active.address),
            false => active.address,
        },
    };
    let client = (reader, writer);
    let flag = match target {
        Ok(target) => {
            proxy(
                (worker, &listener),
                (target, &ends),
                client,
                &mut timer,
                &record,
            )
            .await
        }
        Err(unroutable) => {
            reject(client, &mut timer, unroutable.is_tls).await;
            unroutable.flag
        }
    };

    let ended = Instant::now();
    counters.bytes_received.add(record.received.get());
    counters.bytes_sent.add(record.sent.get());
    counters.time.record(ended - started);
    if let Some(flag) = flag {
        counters.flags[flag.index()].increment();
    }
    if worker.routing().config.defaults.access_log == AccessLog::Json {
        let duration = ended - started;
        worker.log.write(record.line(&active, peer, flag, duration));
    }
}

/// Closes a connection that cannot be routed. A TLS client gets an alert; any other gets a reset.
async fn reject((reader, mut writer): (Reader, Writer), timer: &mut Timer, is_tls: bool) {
    let is_alerted = is_tls && {
        let deadline = Instant::now() + ALERT_TIMEOUT;
        let alert = async {
            writer.send(UNRECOGNIZED_NAME).await?;
            writer.flush().await?;
            writer.shutdown().await
        };
        matches!(timer.until(|| Some(deadline), alert).await, Ok(Ok(())))
    };
    if !is_alerted {
        reset(reader, writer);
    }
}

/// The access log data of one connection.
#[derive(Debug, Default)]
struct ConnectionRecord {
    received: Cell<u64>,
    sent: Cell<u64>,
    upstream: RefCell<Option<Rc<Upstream>>>,
    /// The index of the last endpoint tried.
    endpoint: Cell<Option<usize>>,
    /// The SNI of a passthrough connection.
    server_name: RefCell<Option<Box<str>>>,
}

impl ConnectionRecord {
    fn line(
        self,
        active: &ActiveListener,
        peer: SocketAddr,
        flag: Option<ResponseFlag>,
        duration: Duration,
    ) -> Line {
        let wall = SystemTime::now();
        let mut line = Line::new(&timestamp(wall.checked_sub(duration).unwrap_or(wall)));
        let is_tls = matches!(active.config.protocol, Protocol::TlsPassthrough(_));
        line.text("listener", &active.label);
        line.text("protocol", if is_tls { "TLS" } else { "TCP" });
        line.text("flags", flag.map_or("-", ResponseFlag::code));
        line.number("bytes_received", self.received.get());
        line.number("bytes_sent", self.sent.get());
        line.millis("duration_ms", duration);
        line.text("peer", &peer.to_string());
        if let Some(name) = self.server_name.into_inner() {
            line.text("requested_server_name", &name);
        }
        if let Some(upstream) = self.upstream.into_inner() {
            line.text("cluster", &upstream.cluster.name.to_string());
            if let Some(endpoint) = self.endpoint.get() {
                line.text("upstream", &upstream.endpoints[endpoint].label);
            }
        }
        line
    }
}

/// Connects to an endpoint and relays bytes. Returns a response flag unless both sides closed
/// cleanly.
async fn proxy(
    (worker, listener): (&Worker, &WorkerListener),
    ((to, idle_timeout), ends): ((&Split, Option<Duration>), &AddressPair),
    (mut reader, mut writer): (Reader, Writer),
    timer: &mut Timer,
    record: &ConnectionRecord,
) -> Option<ResponseFlag> {
    let routing = worker.routing_of(listener);
    let draw = worker.rng().random_range(0..to.total.max(1));
    let target = to.choose(draw);
    let Some(upstream) = &routing.upstream(&target.cluster) else {
        return Some(ResponseFlag::NoCluster);
    };
    record.upstream.replace(Some(upstream.clone()));
    let counters = upstream.counters();
    let _active = GaugeGuard::new(&counters.requests_active);
    let (mut connection, endpoint) = match connect_with_retries(
        worker,
        (upstream, target.subset.as_ref()),
        ends,
        timer,
        record,
    )
    .await
    {
        Ok(opened) => opened,
        Err(flag) => {
            // Unlike a close, a reset signals the failure to the client.
            reset(reader, writer);
            return Some(flag);
        }
    };
    let _in_use = upstream.endpoints[endpoint].enter();
    counters.requests.increment();

    let progress = Progress::new(Instant::now());
    let (drained, sent_all, write_error) = (Cell::new(None), Cell::new(false), Cell::new(None));
    let ended = {
        let (client, endpoint) = (
            ResponseFlag::DownstreamTermination,
            ResponseFlag::UpstreamTermination,
        );
        let up = async {
            let to = (&mut connection.writer, endpoint);
            match copy((&mut reader, client), to, &progress, &record.received).await {
                Ok(()) => sent_all.set(true),
                // The upstream has stopped reading, but may have sent an error that the client
                // should get.
                Err((flag, _)) if flag == endpoint => write_error.set(Some(flag)),
                Err(failure) => return Err(failure),
            }
            Ok(())
        };
        let down = copy(
            (&mut connection.reader, endpoint),
            (&mut writer, client),
            &progress,
            &record.sent,
        );
        let both = pin!(futures_util::future::try_join(up, down));
        let both = pin!(async {
            tokio::select! {
                ended = both => ended,
                never = track_drain_deadline(worker, listener, &upstream.cluster.key, &drained) => match never {},
            }
        });
        let idle = || idle_timeout.map(|idle| progress.deadline(idle));
        timer.until(|| earlier(idle(), drained.get()), both).await
    };
    match ended {
        // Reset the upstream, so that it does not take truncated input for complete. A TLS close
        // without `close_notify` is common and counts as a normal close. The client is never reset,
        // so that it receives the bytes in transit.
        Ok(Err((ResponseFlag::DownstreamTermination, kind)))
            if !sent_all.get() && kind != ErrorKind::UnexpectedEof =>
        {
            connection.reset();
        }
        _ => drop(connection),
    }
    upstream.wake_one();
    match ended {
        Ok(Ok(_)) => write_error.get(),
        Ok(Err((flag, _))) => Some(flag),
        Err(_) if drained.get().is_some_and(|end| end <= Instant::now()) => {
            Some(ResponseFlag::DrainTimeout)
        }
        Err(_) => Some(ResponseFlag::StreamIdleTimeout),
    }
}

/// Keeps `deadline` up to date for a connection or UDP session. It is set to the end of the drain
/// when the listener closes or no longer routes to `cluster`, and cleared if that is reverted.
pub(crate) async fn track_drain_deadline(
    worker: &Worker,
    slot: &WorkerListener,
    cluster: &str,
    deadline: &Cell<Option<Instant>>,
) -> Infallible {
    let routes_to_cluster = |to: &Split| to.references_cluster(cluster);
    let mut checked: Option<Arc<Listener>> = None;
    loop {
        if let Some(end) = slot.drain_deadline() {
            deadline.set(earlier(deadline.get(), Some(end)));
            // The drain may be cancelled.
            checked = None;
            slot.drain_changed.notified().await;
            continue;
        }
        let listener = slot.active().config.clone();
        // Most config changes concern other listeners, and this one may have many routes and
        // connections.
        if checked
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(it, &listener))
        {
            tokio::select! {
                () = worker.config_changed.notified() => {}
                () = slot.drain_changed.notified() => {}
            }
            continue;
        }
        let is_routed = match &listener.protocol {
            Protocol::Tcp(tcp) => routes_to_cluster(&tcp.to),
            Protocol::TlsPassthrough(tls) => {
                let routes = tls.routes.routes().iter().map(|route| &route.to);
                routes.chain(&tls.to).any(routes_to_cluster)
            }
            Protocol::Udp(udp) => routes_to_cluster(&udp.to),
            Protocol::Http(_) => false,
        };
        deadline.set(match is_routed {
            true => None,
            false => {
                let drain = worker.routing().config.defaults.drain_timeout;
                deadline.get().or_else(|| Instant::now().checked_add(drain))
            }
        });
        checked = Some(listener);
    }
}

/// Connects to an endpoint, and tries another after a failure.
async fn connect_with_retries(
    worker: &Worker,
    (upstream, subset): (&Rc<Upstream>, Option<&Labels>),
    ends: &AddressPair,
    timer: &mut Timer,
    record: &ConnectionRecord,
) -> Result<(Connection, usize), ResponseFlag> {
    let hashes = upstream.cluster.balance.is_hashing();
    let key = hashes.then(|| address_key(ends.client.ip()));
    let mut failed: SmallVec<[usize; CONNECT_ATTEMPTS_MAX]> = SmallVec::new();
    loop {
        let avoid = &failed;
        let group = upstream.group(subset);
        let picked = group
            .and_then(|group| upstream.pick(&mut worker.rng(), group, PickContext { key, avoid }));
        let Some(endpoint) = picked else {
            upstream.counters().none_healthy.increment();
            return Err(ResponseFlag::NoHealthyUpstream);
        };
        record.endpoint.set(Some(endpoint));
        let started = Instant::now();
        match connect(
            upstream,
            endpoint,
            Reuse::Never(ConnectionScope {
                addresses: Some(ends),
                ..ConnectionScope::default()
            }),
            timer,
            ConnectDeadline(&|| None),
        )
        .await
        {
            Ok(connection) => {
                upstream.record_response(endpoint, 200, started);
                return Ok((connection, endpoint));
            }
            Err(ConnectError::Overflow) => return Err(ResponseFlag::UpstreamOverflow),
            Err(_) => {
                upstream
                    .record_failure(endpoint, AttemptOutcome::LocalFailure, || started.elapsed());
                failed.push(endpoint);
            }
        }
        if failed.len() >= CONNECT_ATTEMPTS_MAX.min(upstream.endpoints.len()) {
            return Err(ResponseFlag::UpstreamConnectFailure);
        }
        upstream.counters().retries.increment();
    }
}

/// Copies one direction until it ends, then shuts down the writer. An error has the flag of the
/// side that failed.
async fn copy(
    (from, source): (&mut Reader, ResponseFlag),
    (to, sink): (&mut Writer, ResponseFlag),
    progress: &Progress,
    copied: &Cell<u64>,
) -> Result<(), (ResponseFlag, ErrorKind)> {
    let tag_error = |flag| move |error: io::Error| (flag, error.kind());
    // There may be many low-traffic connections, so they keep a small buffer.
    let mut size = ReadSize::Small;
    loop {
        // Data may have arrived together with the end of a handshake.
        let count = match from.buffer.len() {
            0 => from.fill(size).await.map_err(tag_error(source))?,
            read_ahead => read_ahead,
        };
        if count == 0 {
            return to.shutdown().await.map_err(tag_error(sink));
        }
        progress.mark();
        to.send(&from.buffer).await.map_err(tag_error(sink))?;
        to.flush().await.map_err(tag_error(sink))?;
        from.buffer.clear();
        progress.mark();
        copied.set(copied.get() + count as u64);
        size = if count >= LARGE_READ_BYTES {
            ReadSize::Large
        } else {
            ReadSize::Small
        };
        if size == ReadSize::Small {
            from.shrink();
        }
    }
}
