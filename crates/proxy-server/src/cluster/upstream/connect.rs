//! Gets a connection to an endpoint: an idle one, a new one, or the next one that becomes free.
//!
//! Owns connect time-outs and the waiting at the connection limit. Never sends a byte.

use std::borrow::Cow;
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use proxy_config::compiled::{TcpKeepalive, UpstreamHttp};
use proxy_config::normalize_host;
use socket2::SockRef;
use tls::BreachClass;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::Upstream;
use crate::cluster::pool::client_session::Owner;
use crate::cluster::pool::{Connection, Endpoint};
use crate::cluster::pool::{Life, OpenConnection, PoolKey};
use crate::cluster::shared::Permit;
use crate::net::io::{Alpn, HandshakeFault, Stream, connect_unix};
use crate::net::proxy_protocol::{Ends, introduction};
use crate::net::timer::{Timer, earlier};

/// A request that waits at the limit looks this often whether another worker freed a place. Places
/// that this worker frees wake it at once.
pub(crate) const WAIT_TICK: Duration = Duration::from_millis(10);

/// Why there is no connection.
#[derive(Debug)]
pub(crate) enum ConnectFault {
    /// The endpoint refused, or there is no way to it.
    Failed(io::Error),
    /// It was reached, but no TLS connection came of it.
    Tls(Option<BreachClass>),
    /// The endpoint did not answer within the connect time-out.
    TimedOut,
    /// One of those, perhaps only because it does not go by the name that the request calls it by.
    Name(Box<Self>),
    /// The limits of connections and of waiting requests are reached.
    Overflow,
    /// The caller's own limit passed.
    Late,
    /// It did so while the endpoint had left this unanswered since then.
    Unanswered(Instant),
}

/// Until when a request may wait. That moves when a drain begins or is called off.
#[derive(Clone, Copy)]
pub(crate) struct Limit<'a>(pub(crate) &'a dyn Fn() -> Option<Instant>);

impl Limit<'_> {
    /// The earlier of it and this.
    pub(crate) fn or(self, other: Instant) -> Option<Instant> {
        earlier(self.0(), Some(other))
    }

    pub(crate) fn is_before(self, other: Instant) -> bool {
        self.0().is_some_and(|at| at <= other)
    }
}

/// Whom a connection is for, if not for anybody.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Whose<'a> {
    /// The ends of the client's connection; it matters to endpoints that are told.
    pub(crate) ends: Option<&'a Ends>,
    /// The host that the endpoint is called by, where each request says that.
    pub(crate) host: Option<&'a str>,
    /// The client that the connection is private to; `None`: it is shared.
    pub(crate) owner: Option<&'a Owner>,
    /// A new TLS connection offers HTTP/1.1 alone, whatever the cluster offers otherwise.
    pub(crate) http1_only: bool,
}

/// Whether a connection that was used before will do, and for whom it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted<'a> {
    /// Yes.
    Any(Whose<'a>),
    /// No: what flows there has no end but the connection's, or the request was lost on one already.
    Fresh(Whose<'a>),
}

impl<'a> Wanted<'a> {
    pub(crate) fn whose(self) -> Whose<'a> {
        match self {
            Self::Any(whose) | Self::Fresh(whose) => whose,
        }
    }

    /// An idle connection to the endpoint, if one will do and is there.
    fn idle(self, upstream: &Upstream, endpoint: usize) -> Option<Connection> {
        let Self::Any(whose) = self else { return None };
        let introduced = upstream.cluster.proxy_protocol.and(whose.ends);
        let key = PoolKey {
            introduced: introduced.map(|ends| ends.client),
            called: whose.host,
            owner: whose.owner,
        };
        upstream.endpoints[endpoint].take(key, upstream.cluster.idle_timeout)
    }
}

/// The name by which TLS calls this host: without its port, and an address without its brackets.
pub(crate) fn server_name(host: &str) -> Option<Cow<'_, str>> {
    let name = normalize_host(host).ok()?;
    let address = name.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let address = address.map(str::to_owned);
    Some(address.map_or(name, Cow::Owned))
}

impl Upstream {
    /// What the endpoints are called by for a request that is sent with this host, where the cluster
    /// leaves that to requests.
    pub(crate) fn called<'a>(&self, host: &'a str) -> Option<Cow<'a, str>> {
        let tls = self.cluster.tls.as_ref();
        tls.filter(|tls| tls.auto_sni)?;
        server_name(host)
    }

    /// Whether an endpoint may be sound and only not go by this name. Clients can make names up. So the fault is its
    /// own only where another one has a connection by that name, and it has none by any.
    fn may_lack_name(&self, endpoint: usize, called: Option<&str>) -> bool {
        let has_it = |one: &Rc<Endpoint>| one.has_connection(|name| name == called);
        called.is_some()
            && (self.endpoints[endpoint].has_connection(|_| true)
                || !self.endpoints.iter().any(has_it))
    }
}

/// A connection to the endpoint of this number. At the connection limit it waits in a
/// bounded queue for as long as connecting may take.
pub(crate) async fn connect(
    upstream: &Upstream,
    endpoint: usize,
    wanted: Wanted<'_>,
    timer: &mut Timer,
    limit: Limit<'_>,
) -> Result<Connection, ConnectFault> {
    if let Some(connection) = wanted.idle(upstream, endpoint) {
        return Ok(connection);
    }
    // Apart, so that exchanges have no room for it: most find an idle connection.
    let anew = Box::pin(async move {
        let permit = match upstream.shared.connection(&upstream.cluster.limits) {
            Some(permit) => permit,
            None => match wait(upstream, endpoint, wanted, timer, limit).await? {
                Place::Idle(connection) => return Ok(connection),
                Place::New(permit) => permit,
            },
        };
        let reached = (endpoint, wanted.whose());
        open(upstream, reached, permit, timer, limit).await
    });
    anew.await
}

/// What a request that waited got.
// A short-lived return value; boxing would allocate for every request.
#[allow(clippy::large_enum_variant)]
enum Place {
    Idle(Connection),
    New(Permit),
}

async fn wait(
    upstream: &Upstream,
    endpoint: usize,
    wanted: Wanted<'_>,
    timer: &mut Timer,
    limit: Limit<'_>,
) -> Result<Place, ConnectFault> {
    let limits = &upstream.cluster.limits;
    upstream.counters().connection_overflows.increment();
    let Some(_place) = upstream.shared.pending(limits) else {
        upstream.counters().pending_overflows.increment();
        return Err(ConnectFault::Overflow);
    };
    let _waiting = Waiting::new(upstream);
    let patience = Instant::now() + upstream.cluster.connect_timeout;
    let due = || limit.or(patience);
    let turn = async {
        loop {
            if let Some(connection) = wanted.idle(upstream, endpoint) {
                return Place::Idle(connection);
            }
            if let Some(permit) = upstream.shared.connection(limits) {
                return Place::New(permit);
            }
            // An idle connection to another endpoint only holds a place. One of HTTP/2 gives it up a moment later.
            if upstream.endpoints.iter().any(|other| other.close_oldest())
                && let Some(permit) = upstream.shared.connection(limits)
            {
                return Place::New(permit);
            }
            tokio::select! {
                () = upstream.freed.notified() => {}
                () = sleep(WAIT_TICK) => {}
            }
        }
    };
    match timer.until(due, turn).await {
        Ok(place) => Ok(place),
        Err(_) if limit.is_before(patience) => Err(ConnectFault::Late),
        Err(_) => {
            upstream.counters().pending_overflows.increment();
            Err(ConnectFault::Overflow)
        }
    }
}

impl Upstream {
    /// Whether requests of this worker wait at the limit of connections.
    pub(crate) fn has_waiting(&self) -> bool {
        self.waiting.get() > 0
    }
}

/// Counts a request of this worker that waits at the limit of connections. Other workers give up idle ones for it.
pub(crate) struct Waiting<'a> {
    upstream: &'a Upstream,
    _starving: Option<Permit>,
}

impl<'a> Waiting<'a> {
    pub(crate) fn new(upstream: &'a Upstream) -> Self {
        upstream.waiting.set(upstream.waiting.get() + 1);
        Self {
            upstream,
            _starving: upstream.shared.starve(),
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.upstream.waiting.set(self.upstream.waiting.get() - 1);
    }
}

async fn open(
    upstream: &Upstream,
    (endpoint, whose): (usize, Whose<'_>),
    permit: Permit,
    timer: &mut Timer,
    limit: Limit<'_>,
) -> Result<Connection, ConnectFault> {
    let counters = upstream.counters();
    counters.connections.increment();
    let began = Instant::now();
    let patience = began + upstream.cluster.connect_timeout;
    let due = || limit.or(patience);
    let stands = Cell::new(false);
    let reached = reach(upstream, &upstream.endpoints[endpoint], whose, &stands);
    let note = |reached| upstream.endpoints[endpoint].reach.note(reached);
    let may_lack_name = || stands.get() && upstream.may_lack_name(endpoint, whose.host);
    let stream = match timer.until(due, reached).await {
        Ok(Ok(stream)) => {
            note(true);
            stream
        }
        Ok(Err(fault)) => {
            counters.connect_failures.increment();
            let is_tls = matches!(fault, ConnectFault::Tls(_));
            if is_tls {
                counters.tls_failures.increment();
            }
            let may_lack_name = is_tls && may_lack_name();
            note(may_lack_name);
            return Err(match may_lack_name {
                true => ConnectFault::Name(fault.into()),
                false => fault,
            });
        }
        Err(_) if limit.is_before(patience) => {
            return Err(match may_lack_name() {
                true => ConnectFault::Late,
                false => ConnectFault::Unanswered(began),
            });
        }
        Err(_) => {
            counters.connect_failures.increment();
            counters.connect_timeouts.increment();
            if may_lack_name() {
                return Err(ConnectFault::Name(ConnectFault::TimedOut.into()));
            }
            note(false);
            return Err(ConnectFault::TimedOut);
        }
    };
    let (reader, writer) = stream.split();
    Ok(Connection {
        reader,
        writer,
        reused: false,
        introduced: upstream
            .cluster
            .proxy_protocol
            .and_then(|_| whose.ends.map(|ends| ends.client)),
        called: whose.host.map(Into::into),
        owner: whose.owner.cloned(),
        reusable_until: None,
        life: Life::new(&upstream.cluster.connections),
        _permit: permit,
        _active: OpenConnection::new(upstream.shared.clone(), upstream.worker),
    })
}

/// A connection to this endpoint, ready for the first byte of a request. `stands` tells when there is one at all.
async fn reach(
    upstream: &Upstream,
    endpoint: &Endpoint,
    whose: Whose<'_>,
    stands: &Cell<bool>,
) -> Result<Stream, ConnectFault> {
    let stream = match &endpoint.socket {
        Some(path) => connect_unix(path).await,
        None => connect_tcp(upstream, endpoint.address).await,
    };
    let mut stream = stream.map_err(ConnectFault::Failed)?;
    stands.set(true);
    if let Some(version) = upstream.cluster.proxy_protocol {
        // By itself, for an upstream may be the first to speak.
        let header = introduction(version, whose.ends);
        let written = stream.write_all(&header).await;
        written.map_err(ConnectFault::Failed)?;
    }
    let Some(tls) = &upstream.cluster.tls else {
        return Ok(stream.into());
    };
    let Some(calling) = upstream.shared.calling() else {
        // That it could not be loaded was told when the config came.
        return Err(ConnectFault::Tls(None));
    };
    let handshake = async {
        let host = whose.host.or(tls.sni.as_deref());
        let host = host.or(endpoint.hostname.as_deref());
        let session = match whose.http1_only {
            true => calling.session_http1(host, endpoint.address.ip())?,
            false => calling.session(host, endpoint.address.ip())?,
        };
        Stream::secure(stream, &[], session).await
    };
    let secured = handshake.await.map_err(|fault| {
        tracing::debug!(endpoint = &*endpoint.label, %fault, "a TLS handshake with an upstream failed");
        ConnectFault::Tls(match fault {
            HandshakeFault::Breach(breach) => Some(breach.class()),
            HandshakeFault::Unbegun | HandshakeFault::Closed(_) => None,
        })
    })?;
    // Who agreed to something else, or to nothing, would take HTTP/2 for a bad request.
    let wants_http2 = upstream.cluster.http == UpstreamHttp::H2;
    if wants_http2 && secured.alpn() != Some(Alpn::Http2) {
        return Err(ConnectFault::Tls(Some(BreachClass::Alpn)));
    }
    Ok(secured)
}

async fn connect_tcp(upstream: &Upstream, address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    // Answers a request in one piece; without it small pieces of a body would wait for
    // acknowledgements.
    stream.set_nodelay(true)?;
    if let Some(keepalive) = &upstream.cluster.connections.tcp_keepalive {
        keep_alive(&stream, keepalive)?;
    }
    Ok(stream)
}

/// Lets the kernel ask the other side while it is silent.
fn keep_alive(stream: &TcpStream, keepalive: &TcpKeepalive) -> io::Result<()> {
    let mut asks = socket2::TcpKeepalive::new();
    if let Some(time) = keepalive.time {
        asks = asks.with_time(time);
    }
    if let Some(interval) = keepalive.interval {
        asks = asks.with_interval(interval);
    }
    if let Some(probes) = keepalive.probes {
        asks = asks.with_retries(probes);
    }
    SockRef::from(stream).set_tcp_keepalive(&asks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_is_told_when_to_ask_a_silent_endpoint() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let socket = SockRef::from(&stream);
        assert!(!socket.keepalive().unwrap());
        let keepalive = TcpKeepalive {
            time: Some(Duration::from_secs(77)),
            interval: Some(Duration::from_secs(7)),
            probes: None,
        };
        let usual = socket.tcp_keepalive_retries().unwrap();
        keep_alive(&stream, &keepalive).unwrap();
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap().as_secs(), 77);
        assert_eq!(socket.tcp_keepalive_interval().unwrap().as_secs(), 7);
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), usual);
    }
}
