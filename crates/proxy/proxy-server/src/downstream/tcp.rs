//! The TCP proxy: relays bytes between a downstream and an upstream connection.

pub(super) mod copy;
pub(crate) mod forwarded;
mod link;

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::{Caller, Cluster, Protocol, Split};
use rand::RngExt as _;
use tls::{Negotiated, PeerIdentity, Session};
use tokio::time::Instant;

use self::copy::ByteCopy;
use self::link::{Dialer, Link};
use crate::cluster::{ConnectionScope, Endpoint, Upstream};
use crate::context::{ActiveListener, ConnectionPermit, Worker, WorkerListener};
use crate::downstream::drain::track_drain_deadline;
use crate::downstream::passthrough::{UNRECOGNIZED_NAME, route};
use crate::downstream::report::Opening;
use crate::downstream::sample;
use crate::net::byte_stream::{ByteSink, ByteSource};
use crate::net::io::{Reader, Stream, Writer, reset};
use crate::net::proxy_protocol::AddressPair;
use crate::net::relay::Relay;
use crate::net::timer::{Progress, Timer, earlier};
use crate::sample::shape::Shape;
use crate::sample::{Hold, Observed};
use crate::stats::access_log::entry::{Entry, Transferred};
use crate::stats::counters::GaugeGuard;
use crate::stats::flags::ResponseFlag;
use crate::stats::flows::FlowCounters;
use crate::stats::signal::Signal;

/// The timeout for sending a TLS alert to a client that cannot be routed.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);

/// What sets a local service's connection apart from one to an edge listener.
pub(crate) struct ServiceCall {
    pub(crate) caller: Caller,
    /// Set if only an instance with this name will do.
    pub(crate) instance_name: Option<Arc<str>>,
}

/// Serves a connection to an edge listener until it closes.
pub(crate) fn serve(
    permit: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: Stream,
    peer: SocketAddr,
) -> impl Future<Output = ()> {
    serve_as(None, permit, listener, stream, peer)
}

/// Serves a connection until it closes. Without `call`, a Service sees it as coming from the edge.
pub(crate) async fn serve_as(
    call: Option<Box<ServiceCall>>,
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
    let mut record = ConnectionRecord::new(&stream);
    let caller = call.as_ref().map(|call| &call.caller);
    record.shape = sample::connection(worker, &active, caller, &stream, peer);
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
                call: call.as_deref(),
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
    /// Set once the connection has reached an endpoint.
    flow: OnceCell<Rc<FlowCounters>>,
    /// The SNI of a passthrough connection.
    server_name: RefCell<Option<Box<str>>>,
    tls: Option<Box<Handshake>>,
    shape: Option<Box<Shape>>,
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

    fn add_received(&self, bytes: u64) {
        self.received.update(|total| total + bytes);
    }

    fn add_sent(&self, bytes: u64) {
        if self.sent.get() == 0
            && let Some(flow) = self.flow.get()
        {
            flow.count_signal(Signal::Replied);
        }
        self.sent.update(|total| total + bytes);
    }

    /// A connection that reached an endpoint has been reported as a success, however it ended.
    fn report_failure(&self, opening: Opening<'_>, flag: ResponseFlag, duration: Duration) {
        if let Some(flow) = self.flow.get() {
            if let Some(signal) = Signal::of_close(flag) {
                flow.count_signal(signal);
            }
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
    call: Option<&'a ServiceCall>,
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
    resets_upstream: bool,
    resets_client: bool,
}

impl RelayOutcome {
    /// The endpoint turned unhealthy.
    const UNHEALTHY: Self = Self {
        flag: Some(ResponseFlag::NoHealthyUpstream),
        resets_upstream: true,
        resets_client: true,
    };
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
            instance_name: self.call.and_then(|it| it.instance_name.as_deref()),
            scope: ConnectionScope {
                addresses: Some(self.addresses),
                identity: upstream.identity_for(self.call.map(|it| &it.caller), certificates),
                ..ConnectionScope::default()
            },
        };
        let (mut link, endpoint) = match self.dial(&dialer, timer).await {
            Ok(opened) => opened,
            Err(flag) => {
                self.sample(&reader, Observed::Error);
                // Unlike a close, a reset signals the failure to the client.
                reset(reader, writer);
                return Some(flag);
            }
        };
        let _sampled = self.sample(&reader, Observed::Success);
        let _in_use = endpoint.enter();
        counters.requests.increment();

        let outcome = tokio::select! {
            // No further byte may reach an unhealthy endpoint.
            biased;
            () = upstream.session_closed(&endpoint) => RelayOutcome::UNHEALTHY,
            outcome = self.relay_link(&mut reader, &mut writer, &mut link, upstream, timer) => outcome,
        };
        match link {
            Link::Socket(connection) if outcome.resets_upstream => connection.reset(),
            Link::Tunnel { tunnel, .. } if outcome.resets_upstream => tunnel.reset(),
            link => drop(link),
        }
        if outcome.resets_client {
            reset(reader, writer);
        }
        upstream.wake_one();
        outcome.flag
    }

    /// Connects to an endpoint, and reports the wait and a success.
    async fn dial(
        &self,
        dialer: &Dialer<'_>,
        timer: &mut Timer,
    ) -> Result<(Link, Rc<Endpoint>), ResponseFlag> {
        let active = self.listener.active();
        let opening = || Opening {
            upstream: Some(dialer.upstream),
            ..Opening::new(self.worker, &active, self.addresses.client)
        };
        let (flow, in_flight) = (opening().counters(), &self.worker.flows.in_flight);
        let _waiting = in_flight.track(flow.clone(), Instant::now());
        let on_attempt = |upstream: &Rc<Upstream>, endpoint| {
            self.record.upstream.replace(Some(upstream.clone()));
            self.record.endpoint.set(Some(endpoint));
        };
        let opened = dialer.dial(timer, on_attempt).await?;
        opening().succeeded();
        self.record.flow.get_or_init(|| flow);
        Ok(opened)
    }

    fn sample(&self, reader: &Reader, observed: Observed) -> Option<Hold> {
        let (shape, active) = (self.record.shape.as_ref()?, self.listener.active());
        let name = self.record.server_name.borrow();
        let name = name.as_deref();
        sample::record(self.worker, &active, shape, name, &reader.buffer, observed)
    }

    async fn relay_link(
        &self,
        reader: &mut Reader,
        writer: &mut Writer,
        link: &mut Link,
        upstream: &Upstream,
        timer: &mut Timer,
    ) -> RelayOutcome {
        let cluster = &upstream.configured;
        let client = Peer {
            source: reader,
            sink: writer,
        };
        match link {
            Link::Socket(connection) => {
                let source = &mut connection.reader;
                let sink = &mut connection.writer;
                self.relay(client, Peer { source, sink }, cluster, timer)
                    .await
            }
            Link::Tunnel { tunnel, .. } => {
                let (source, sink) = (&mut tunnel.source, &mut tunnel.sink);
                self.relay(client, Peer { source, sink }, cluster, timer)
                    .await
            }
        }
    }

    /// Copies both directions until they have ended, one fails, or a deadline passes.
    async fn relay(
        &self,
        client: Peer<'_, impl ByteSource, impl ByteSink>,
        upstream: Peer<'_, impl ByteSource, impl ByteSink>,
        cluster: &Cluster,
        timer: &mut Timer,
    ) -> RelayOutcome {
        use ResponseFlag::{DownstreamTermination, DrainTimeout, UpstreamTermination};

        let progress = Progress::new(Instant::now());
        let drain_deadline = Cell::new(None);
        let relay = match self.call {
            Some(_) => Relay::lingering(),
            None => Relay::default(),
        };
        let mut to_upstream = ByteCopy {
            source: client.source,
            sink: upstream.sink,
            is_from_client: true,
            on_copied: |bytes| self.record.add_received(bytes),
        };
        let mut to_client = ByteCopy {
            source: upstream.source,
            sink: client.sink,
            is_from_client: false,
            on_copied: |bytes| self.record.add_sent(bytes),
        };
        let both = pin!(relay.run(&mut to_upstream, &mut to_client, &progress));
        let both = pin!(async {
            let tracking =
                track_drain_deadline(self.worker, self.listener, cluster, &drain_deadline);
            tokio::select! {
                () = both => {}
                never = tracking => match never {},
            }
        });
        let idle_deadline = || self.idle_timeout.map(|idle| progress.deadline(idle));
        let deadline = || earlier(idle_deadline(), drain_deadline.get());
        let ended = timer.until(deadline, both).await;

        let has_passed = |end| end <= Instant::now();
        let flag = match (relay.first_failure(), ended) {
            (Some(failure), _) if failure.is_client => Some(DownstreamTermination),
            (Some(_), _) => Some(UpstreamTermination),
            (None, Ok(())) => None,
            (None, Err(_)) if drain_deadline.get().is_some_and(has_passed) => Some(DrainTimeout),
            (None, Err(_)) => Some(ResponseFlag::StreamIdleTimeout),
        };
        RelayOutcome {
            flag,
            resets_upstream: relay.client.is_aborted(),
            resets_client: relay.upstream.is_aborted(),
        }
    }
}
