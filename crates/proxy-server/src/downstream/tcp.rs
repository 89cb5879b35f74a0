//! TCP proxying: a client's connection is joined to one of an upstream's.
//!
//! Owns the copying both ways, with half-close: an end in one direction is passed on, and the other
//! direction goes on. Never looks at the bytes.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use proxy_balance::Ask;
use proxy_config::compiled::{AccessLog, Labels, Listener, Protocol, Split};
use rand::RngExt as _;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::cluster::{ConnectFault, Connection, Limit, Seen, Upstream, Wanted, Whose, connect};
use crate::context::{Room, Serving, Slot, Worker};
use crate::downstream::passthrough::{UNRECOGNIZED_NAME, route};
use crate::http::address_key;
use crate::net::clock::timestamp;
use crate::net::io::{Amount, Reader, Stream, Writer, reset};
use crate::net::proxy_protocol::Ends;
use crate::net::timer::{Progress, Timer, earlier};
use crate::stats::access_log::Line;
use crate::stats::counters::Active;
use crate::stats::flags::Flag;

/// A client's connection is tried at so many endpoints at most.
const TRIES_MAX: usize = 3;
/// What is told a client that goes nowhere must be taken within this time.
const PARTING: Duration = Duration::from_secs(1);
/// After a read of this size the next one is prepared for more.
const MUCH: usize = 4 * 1024;

/// Serves a connection to its end.
pub(crate) async fn serve(room: Room, slot: Rc<Slot>, stream: Stream, peer: SocketAddr) {
    let worker = &*room;
    let serving = slot.serving();
    let counters = serving.counters(slot.worker);
    counters.connections.increment();
    let _active = Active::count(&counters.connections_active);
    let started = Instant::now();
    let mut timer = Timer::new(started);
    let story = Story::default();
    let (mut reader, writer) = stream.split();
    let way = match &serving.listener.protocol {
        // The listener became another one; its old clients come again.
        Protocol::Http(_) | Protocol::Udp(_) => return,
        Protocol::Tcp(tcp) => Ok((&tcp.to, tcp.idle_timeout)),
        Protocol::TlsPassthrough(tls) => {
            let limit = started + worker.routing().config.defaults.head_timeout;
            let until = (&mut timer, limit);
            let (way, name) = route(tls, &mut reader, until, counters).await;
            story.server_name.replace(name);
            way.map(|to| (to, tls.idle_timeout))
        }
    };
    let ends = Ends {
        client: peer,
        local: match worker.routing().introduces() {
            true => reader.local_end(serving.address),
            false => serving.address,
        },
    };
    let client = (reader, writer);
    let flag = match way {
        Ok(way) => join((worker, &slot), (way, &ends), client, &mut timer, &story).await,
        Err(unroutable) => {
            turn_away(client, &mut timer, unroutable.is_tls).await;
            unroutable.flag
        }
    };

    let ended = Instant::now();
    counters.bytes_received.add(story.received.get());
    counters.bytes_sent.add(story.sent.get());
    counters.time.record(ended - started);
    if let Some(flag) = flag {
        counters.flags[flag.index()].increment();
    }
    if worker.routing().config.defaults.access_log == AccessLog::Json {
        let took = ended - started;
        worker.log.write(story.line(&serving, peer, flag, took));
    }
}

/// Ends a connection that goes nowhere; if it speaks TLS, it is told why.
async fn turn_away((reader, mut writer): (Reader, Writer), timer: &mut Timer, is_tls: bool) {
    let is_told = is_tls && {
        let limit = Instant::now() + PARTING;
        let told = async {
            writer.send(UNRECOGNIZED_NAME).await?;
            writer.flush().await?;
            writer.finish().await
        };
        matches!(timer.until(|| Some(limit), told).await, Ok(Ok(())))
    };
    if !is_told {
        reset(reader, writer);
    }
}

/// What is told of a connection.
#[derive(Debug, Default)]
struct Story {
    received: Cell<u64>,
    sent: Cell<u64>,
    upstream: RefCell<Option<Rc<Upstream>>>,
    /// The number of the endpoint that was tried last.
    endpoint: Cell<Option<usize>>,
    /// What it asked for, where TLS is passed on.
    server_name: RefCell<Option<Box<str>>>,
}

impl Story {
    fn line(self, serving: &Serving, peer: SocketAddr, flag: Option<Flag>, took: Duration) -> Line {
        let wall = SystemTime::now();
        let mut line = Line::new(&timestamp(wall.checked_sub(took).unwrap_or(wall)));
        let is_tls = matches!(serving.listener.protocol, Protocol::TlsPassthrough(_));
        line.text("listener", &serving.label);
        line.text("protocol", if is_tls { "TLS" } else { "TCP" });
        line.text("flags", flag.map_or("-", Flag::short));
        line.number("bytes_received", self.received.get());
        line.number("bytes_sent", self.sent.get());
        line.millis("duration_ms", took);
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

/// Connects and copies; why it ended, unless both sides ended in good order.
async fn join(
    (worker, slot): (&Worker, &Slot),
    ((to, idle_timeout), ends): ((&Split, Option<Duration>), &Ends),
    (mut reader, mut writer): (Reader, Writer),
    timer: &mut Timer,
    story: &Story,
) -> Option<Flag> {
    let routing = worker.routing_of(slot);
    let draw = worker.rng().random_range(0..to.total.max(1));
    let way = to.choose(draw);
    let Some(upstream) = &routing.upstream(&way.cluster) else {
        return Some(Flag::NoCluster);
    };
    story.upstream.replace(Some(upstream.clone()));
    let counters = upstream.counters();
    let _active = Active::count(&counters.requests_active);
    let (mut connection, endpoint) =
        match open(worker, (upstream, way.subset.as_ref()), ends, timer, story).await {
            Ok(opened) => opened,
            Err(flag) => {
                // A reset tells the client more than an end would.
                reset(reader, writer);
                return Some(flag);
            }
        };
    let _in_use = upstream.endpoints[endpoint].enter();
    counters.requests.increment();

    let progress = Progress::new(Instant::now());
    let (drained, sent_all, refused) = (Cell::new(None), Cell::new(false), Cell::new(None));
    let ended = {
        let (client, endpoint) = (Flag::DownstreamTermination, Flag::UpstreamTermination);
        let up = async {
            let to = (&mut connection.writer, endpoint);
            match copy((&mut reader, client), to, &progress, &story.received).await {
                Ok(()) => sent_all.set(true),
                // It takes no more, and may have said why: that is still to be read.
                Err((flag, _)) if flag == endpoint => refused.set(Some(flag)),
                Err(broke) => return Err(broke),
            }
            Ok(())
        };
        let down = copy(
            (&mut connection.reader, endpoint),
            (&mut writer, client),
            &progress,
            &story.sent,
        );
        let both = pin!(futures_util::future::try_join(up, down));
        let both = pin!(async {
            tokio::select! {
                ended = both => ended,
                never = see_it_go(worker, slot, &upstream.cluster.key, &drained) => match never {},
            }
        });
        let idle = || idle_timeout.map(|idle| progress.limit(idle));
        timer.until(|| earlier(idle(), drained.get()), both).await
    };
    match ended {
        // Half of what it had to say is not to pass for the whole. (Many end TLS without a word: that is an end. And
        // a client keeps what is on its way to it, whatever became of the upstream.)
        Ok(Err((Flag::DownstreamTermination, kind)))
            if !sent_all.get() && kind != ErrorKind::UnexpectedEof =>
        {
            connection.reset();
        }
        _ => drop(connection),
    }
    upstream.wake_one();
    match ended {
        Ok(Ok(_)) => refused.get(),
        Ok(Err((flag, _))) => Some(flag),
        Err(_) if drained.get().is_some_and(|end| end <= Instant::now()) => {
            Some(Flag::DrainTimeout)
        }
        Err(_) => Some(Flag::StreamIdleTimeout),
    }
}

/// Sets when a connection, or a session, is over whose listener closed, or leads to its cluster no more: after the
/// time that drains have.
pub(crate) async fn see_it_go(
    worker: &Worker,
    slot: &Slot,
    cluster: &str,
    over: &Cell<Option<Instant>>,
) -> Infallible {
    let leads_there = |to: &Split| to.leads_to(cluster);
    let mut judged: Option<Arc<Listener>> = None;
    loop {
        if let Some(end) = slot.cut_at() {
            over.set(earlier(over.get(), Some(end)));
            // The drain may be called off.
            judged = None;
            slot.drain.notified().await;
            continue;
        }
        let listener = slot.serving().listener.clone();
        // Most changes are of other listeners, and this one may have many routes and connections.
        if judged.as_ref().is_some_and(|it| Arc::ptr_eq(it, &listener)) {
            tokio::select! {
                () = worker.changed.notified() => {}
                () = slot.drain.notified() => {}
            }
            continue;
        }
        let is_wanted = match &listener.protocol {
            Protocol::Tcp(tcp) => leads_there(&tcp.to),
            Protocol::TlsPassthrough(tls) => {
                let routes = tls.routes.routes().iter().map(|route| &route.to);
                routes.chain(&tls.to).any(leads_there)
            }
            Protocol::Udp(udp) => leads_there(&udp.to),
            Protocol::Http(_) => false,
        };
        over.set(match is_wanted {
            true => None,
            false => {
                let drain = worker.routing().config.defaults.drain_timeout;
                over.get().or_else(|| Instant::now().checked_add(drain))
            }
        });
        judged = Some(listener);
    }
}

/// A connection to an endpoint; after a failure, to another one.
async fn open(
    worker: &Worker,
    (upstream, subset): (&Rc<Upstream>, Option<&Labels>),
    ends: &Ends,
    timer: &mut Timer,
    story: &Story,
) -> Result<(Connection, usize), Flag> {
    let hashes = upstream.cluster.balance.is_hashing();
    let key = hashes.then(|| address_key(ends.client.ip()));
    let mut failed: SmallVec<[usize; TRIES_MAX]> = SmallVec::new();
    loop {
        let avoid = &failed;
        let group = upstream.group(subset);
        let picked =
            group.and_then(|group| upstream.pick(&mut worker.rng(), group, Ask { key, avoid }));
        let Some(endpoint) = picked else {
            upstream.counters().none_healthy.increment();
            return Err(Flag::NoHealthyUpstream);
        };
        story.endpoint.set(Some(endpoint));
        let began = Instant::now();
        match connect(
            upstream,
            endpoint,
            Wanted::Fresh(Whose {
                ends: Some(ends),
                ..Whose::default()
            }),
            timer,
            Limit(&|| None),
        )
        .await
        {
            Ok(connection) => {
                upstream.answered(endpoint, 200, began);
                return Ok((connection, endpoint));
            }
            Err(ConnectFault::Overflow) => return Err(Flag::UpstreamOverflow),
            Err(_) => {
                upstream.failed(endpoint, Seen::Local, || began.elapsed());
                failed.push(endpoint);
            }
        }
        if failed.len() >= TRIES_MAX.min(upstream.endpoints.len()) {
            return Err(Flag::UpstreamConnectFailure);
        }
        upstream.counters().retries.increment();
    }
}

/// Copies one direction until it ends, and passes the end on. If a side breaks, returns the flag that it is given with, and how.
async fn copy(
    (from, source): (&mut Reader, Flag),
    (to, sink): (&mut Writer, Flag),
    progress: &Progress,
    copied: &Cell<u64>,
) -> Result<(), (Flag, ErrorKind)> {
    let broke = |flag| move |error: io::Error| (flag, error.kind());
    // A connection that carries little keeps a small buffer; there may be many of them.
    let mut amount = Amount::Little;
    loop {
        // Something may have come along with the end of a handshake.
        let count = match from.buffer.len() {
            0 => from.fill(amount).await.map_err(broke(source))?,
            ahead => ahead,
        };
        if count == 0 {
            return to.finish().await.map_err(broke(sink));
        }
        progress.mark();
        to.send(&from.buffer).await.map_err(broke(sink))?;
        to.flush().await.map_err(broke(sink))?;
        from.buffer.clear();
        progress.mark();
        copied.set(copied.get() + count as u64);
        amount = if count >= MUCH {
            Amount::Much
        } else {
            Amount::Little
        };
        if amount == Amount::Little {
            from.shrink();
        }
    }
}
