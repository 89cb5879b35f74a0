//! The TCP proxy: relays bytes between a downstream and an upstream connection.
//!
//! Half-close is supported: when one direction ends, that is forwarded and the other direction
//! stays open.

mod link;

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use proxy_config::compiled::{Caller, Protocol, Split};
use rand::RngExt as _;
use tls::{Negotiated, PeerIdentity, Session};
use tokio::time::Instant;

use self::link::{Dialer, Link};
use crate::cluster::{ConnectionScope, Upstream};
use crate::context::{ActiveListener, ConnectionPermit, Worker, WorkerListener};
use crate::downstream::drain::track_drain_deadline;
use crate::downstream::passthrough::{UNRECOGNIZED_NAME, route};
use crate::downstream::report::Opening;
use crate::net::byte_stream::{ByteSink, ByteSource, SocketSource};
use crate::net::io::{Reader, Stream, Writer, reset};
use crate::net::proxy_protocol::AddressPair;
use crate::net::timer::{Progress, Timer, earlier};
use crate::stats::access_log::entry::{Entry, Transferred};
use crate::stats::counters::GaugeGuard;
use crate::stats::flags::ResponseFlag;

/// The timeout for sending a TLS alert to a client that cannot be routed.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client has to receive the data that precedes a reset.
const RESET_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a connection to an edge listener until it closes.
pub(crate) fn serve(
    permit: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
) -> impl Future<Output = ()> {
    serve_as(None, permit, listener, stream, peer)
}

/// Serves a connection until it closes. A Service sees it as coming from `caller`, or from the edge
/// if that is `None`.
pub(crate) async fn serve_as(
    caller: Option<Caller>,
    permit: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
) {
    let worker = &*permit;
    let active = listener.active();
    let counters = active.counters(listener.worker);
    counters.connections.increment();
    let _active = GaugeGuard::new(&counters.connections_active);
    let started = Instant::now();
    let mut timer = Timer::new(started);
    let record = ConnectionRecord::new(&stream);
    let (mut reader, writer) = stream.split();
    let target = match &active.config.protocol {
        // The listener has changed its protocol since the accept. The client has to reconnect.
        Protocol::Http(_) | Protocol::Udp(_) => return,
        Protocol::Tcp(tcp) => Ok((&tcp.to, tcp.idle_timeout)),
        Protocol::TlsPassthrough(tls) => {
            let deadline = started + worker.routing().config.defaults.head_timeout;
            let (split, name) = route(tls, &mut reader, &mut timer, deadline, counters).await;
            record.server_name.replace(name);
            split.map(|to| (to, tls.idle_timeout))
        }
    };
    let addresses = AddressPair {
        client: peer,
        local: match worker.routing().sends_proxy_protocol() || worker.log.needs_local_address() {
            true => reader.local_address(active.address),
            false => active.address,
        },
    };
    let flag = match target {
        Ok((to, idle_timeout)) => {
            let proxy = TcpProxy {
                worker,
                caller: caller.as_ref(),
                listener: &listener,
                addresses: &addresses,
                idle_timeout,
                record: &record,
            };
            proxy.run(to, reader, writer, &mut timer).await
        }
        Err(unroutable) => {
            reject(reader, writer, &mut timer, unroutable.is_tls).await;
            unroutable.flag
        }
    };

    let ended = Instant::now();
    counters.bytes_received.add(record.received.get());
    counters.bytes_sent.add(record.sent.get());
    counters.time.record(ended - started);
    if let Some(flag) = flag {
        counters.flags[flag.index()].increment();
        record.report_failure(Opening::new(worker, &active, peer), flag, ended - started);
    }
    if worker.log.is_enabled() {
        record.write_access_log(worker, &active, &addresses, flag, ended - started);
    }
}

/// Closes a connection that cannot be routed. A TLS client gets an alert; any other gets a reset.
async fn reject(reader: Reader, mut writer: Writer, timer: &mut Timer, is_tls: bool) {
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

/// What the access log and the node's reports show of one connection.
#[derive(Debug, Default)]
struct ConnectionRecord {
    received: Cell<u64>,
    sent: Cell<u64>,
    upstream: RefCell<Option<Rc<Upstream>>>,
    /// The index of the last endpoint tried.
    endpoint: Cell<Option<usize>>,
    is_connected: Cell<bool>,
    /// The SNI of a passthrough connection.
    server_name: RefCell<Option<Box<str>>>,
    tls: Option<Box<Handshake>>,
}

/// The result of the handshake on a listener that terminates TLS.
#[derive(Debug)]
struct Handshake {
    negotiated: Negotiated,
    certificate: Option<PeerIdentity>,
}

impl ConnectionRecord {
    fn new(stream: &Stream) -> Self {
        let handshake = |session: &Session| {
            Some(Box::new(Handshake {
                negotiated: session.negotiated()?,
                certificate: session.peer(),
            }))
        };
        Self {
            tls: stream.session().and_then(handshake),
            ..Self::default()
        }
    }

    /// A connection that reached an endpoint has been reported as a success, however it ended.
    fn report_failure(&self, opening: Opening<'_>, flag: ResponseFlag, duration: Duration) {
        if self.is_connected.get() {
            return;
        }
        let (upstream, server_name) = (self.upstream.borrow(), self.server_name.borrow());
        let opening = Opening {
            upstream: upstream.as_deref(),
            endpoint: self.endpoint.get(),
            server_name: server_name.as_deref(),
            duration,
            ..opening
        };
        opening.failed(flag);
    }

    fn write_access_log(
        &self,
        worker: &Worker,
        active: &ActiveListener,
        addresses: &AddressPair,
        flag: Option<ResponseFlag>,
        duration: Duration,
    ) {
        let protocol = match active.config.protocol {
            Protocol::TlsPassthrough(_) => "TLS",
            _ => "TCP",
        };
        let (upstream, server_name) = (self.upstream.borrow(), self.server_name.borrow());
        let endpoint = upstream.as_ref().zip(self.endpoint.get());
        worker.log.write(&Entry {
            local: Some(addresses.local),
            flags: flag.map(ResponseFlag::code).into_iter().collect(),
            bytes: Transferred {
                received: self.received.get(),
                sent: self.sent.get(),
            },
            cluster: upstream.as_ref().map(|upstream| &upstream.cluster.name),
            upstream: endpoint.map(|(upstream, index)| &*upstream.endpoints[index].label),
            passthrough_name: server_name.as_deref(),
            tls: self.tls.as_ref().map(|tls| &tls.negotiated),
            certificate: self.tls.as_ref().and_then(|tls| tls.certificate.as_ref()),
            ..Entry::new(&active.label, protocol, addresses.client, duration)
        });
    }
}

/// Proxies one downstream connection.
struct TcpProxy<'a> {
    worker: &'a Worker,
    caller: Option<&'a Caller>,
    listener: &'a WorkerListener,
    addresses: &'a AddressPair,
    idle_timeout: Option<Duration>,
    record: &'a ConnectionRecord,
}

/// Both directions of one side of a relay.
struct Peer<'a, R, W> {
    source: &'a mut R,
    sink: &'a mut W,
}

/// How a relay ended.
struct RelayOutcome {
    /// `None` if both sides closed cleanly.
    flag: Option<ResponseFlag>,
    /// The client aborted before it had sent all its data.
    is_truncated: bool,
    /// The upstream aborted before it had sent all its data.
    is_upstream_aborted: bool,
}

impl TcpProxy<'_> {
    /// Connects to an endpoint and relays bytes. Returns a response flag unless both sides closed
    /// cleanly.
    async fn run(
        &self,
        to: &Split,
        mut reader: Reader,
        mut writer: Writer,
        timer: &mut Timer,
    ) -> Option<ResponseFlag> {
        let routing = self.worker.routing_of(self.listener);
        let draw = self.worker.rng().random_range(0..to.total.max(1));
        let target = to.choose(draw);
        let Some(upstream) = &routing.upstream(&target.cluster) else {
            return Some(ResponseFlag::NoCluster);
        };
        self.record.upstream.replace(Some(upstream.clone()));
        let counters = upstream.counters();
        let _active = GaugeGuard::new(&counters.requests_active);
        let certificates = &self.worker.service_certificates;
        let dialer = Dialer {
            worker: self.worker,
            upstream,
            subset: target.subset.as_ref(),
            scope: ConnectionScope {
                addresses: Some(self.addresses),
                identity: upstream.identity_for(self.caller, certificates),
                ..ConnectionScope::default()
            },
        };
        let on_attempt = |endpoint| self.record.endpoint.set(Some(endpoint));
        let (mut link, endpoint) = match dialer.dial(timer, on_attempt).await {
            Ok(opened) => opened,
            Err(flag) => {
                // Unlike a close, a reset signals the failure to the client.
                reset(reader, writer);
                return Some(flag);
            }
        };
        let _in_use = upstream.endpoints[endpoint].enter();
        counters.requests.increment();
        self.report_connected(upstream);

        let cluster = &upstream.cluster.key;
        let client = Peer {
            source: &mut SocketSource::new(&mut reader),
            sink: &mut writer,
        };
        let outcome = match &mut link {
            Link::Socket(connection) => {
                let source = &mut SocketSource::new(&mut connection.reader);
                let sink = &mut connection.writer;
                self.relay(client, Peer { source, sink }, cluster, timer)
                    .await
            }
            Link::Tunnel { tunnel, .. } => {
                let (source, sink) = (&mut tunnel.source, &mut tunnel.sink);
                self.relay(client, Peer { source, sink }, cluster, timer)
                    .await
            }
        };
        // Reset the upstream, so that it does not take truncated input for complete. A Cluster's
        // client is never reset, so that it receives the bytes in transit. A Service's is, as it
        // would be on a direct connection, but only after those bytes.
        match link {
            Link::Socket(connection) if outcome.is_truncated => connection.reset(),
            Link::Tunnel { tunnel, .. } if outcome.is_truncated => tunnel.reset(),
            Link::Tunnel { .. } if outcome.is_upstream_aborted => {
                let deadline = Instant::now() + RESET_TIMEOUT;
                let _ = timer.until(|| Some(deadline), writer.wait_sent()).await;
                reset(reader, writer);
            }
            link => drop(link),
        }
        upstream.wake_one();
        outcome.flag
    }

    fn report_connected(&self, upstream: &Upstream) {
        self.record.is_connected.set(true);
        let active = self.listener.active();
        let opening = Opening {
            upstream: Some(upstream),
            ..Opening::new(self.worker, &active, self.addresses.client)
        };
        opening.succeeded();
    }

    /// Copies both directions until they have ended, one fails, or a deadline passes.
    async fn relay(
        &self,
        client: Peer<'_, impl ByteSource, impl ByteSink>,
        upstream: Peer<'_, impl ByteSource, impl ByteSink>,
        cluster: &str,
        timer: &mut Timer,
    ) -> RelayOutcome {
        use ResponseFlag::{DownstreamTermination, UpstreamTermination};

        let progress = Progress::new(Instant::now());
        let drain_deadline = Cell::new(None);
        let (sent_all, write_error) = (Cell::new(false), Cell::new(None));
        let to_upstream = async {
            match copy(
                client.source,
                upstream.sink,
                &progress,
                &self.record.received,
            )
            .await
            {
                Ok(()) => sent_all.set(true),
                // The upstream has stopped reading, but may have sent an error that the client
                // should get.
                Err(CopyError::Write(_)) => write_error.set(Some(UpstreamTermination)),
                Err(CopyError::Read(kind)) => return Err((DownstreamTermination, kind)),
            }
            Ok(())
        };
        let to_client = async {
            let copied = copy(upstream.source, client.sink, &progress, &self.record.sent).await;
            copied.map_err(|error| match error {
                CopyError::Read(kind) => (UpstreamTermination, kind),
                CopyError::Write(kind) => (DownstreamTermination, kind),
            })
        };
        let both = pin!(futures_util::future::try_join(to_upstream, to_client));
        let both = pin!(async {
            let tracking =
                track_drain_deadline(self.worker, self.listener, cluster, &drain_deadline);
            tokio::select! {
                ended = both => ended,
                never = tracking => match never {},
            }
        });
        let idle_deadline = || self.idle_timeout.map(|idle| progress.deadline(idle));
        let deadline = || earlier(idle_deadline(), drain_deadline.get());
        let ended = timer.until(deadline, both).await;

        // A TLS close without `close_notify` is common and counts as a normal close.
        let is_aborted = matches!(
            ended,
            Ok(Err((DownstreamTermination, kind))) if kind != ErrorKind::UnexpectedEof
        );
        let flag = match ended {
            Ok(Ok(_)) => write_error.get(),
            Ok(Err((flag, _))) => Some(flag),
            Err(_)
                if drain_deadline
                    .get()
                    .is_some_and(|end| end <= Instant::now()) =>
            {
                Some(ResponseFlag::DrainTimeout)
            }
            Err(_) => Some(ResponseFlag::StreamIdleTimeout),
        };
        RelayOutcome {
            flag,
            is_truncated: is_aborted && !sent_all.get(),
            is_upstream_aborted: matches!(ended, Ok(Err((UpstreamTermination, _)))),
        }
    }
}

/// The side on which a [`copy`] failed.
enum CopyError {
    Read(ErrorKind),
    Write(ErrorKind),
}

/// Copies one direction until it ends, then shuts down the writer.
async fn copy(
    from: &mut impl ByteSource,
    to: &mut impl ByteSink,
    progress: &Progress,
    copied: &Cell<u64>,
) -> Result<(), CopyError> {
    let read_error = |error: io::Error| CopyError::Read(error.kind());
    let write_error = |error: io::Error| CopyError::Write(error.kind());
    loop {
        let data = from.peek().await.map_err(read_error)?;
        let count = data.len();
        if count == 0 {
            return to.half_close().await.map_err(write_error);
        }
        progress.mark();
        to.write(data).await.map_err(write_error)?;
        from.consume();
        progress.mark();
        copied.set(copied.get() + count as u64);
    }
}
