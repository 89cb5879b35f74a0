//! Connections to one endpoint: those in use are counted, idle ones wait to be used again.
//!
//! Owns the idle stack (last in, first out, so that what is not needed grows old and goes). Never
//! connects.

pub(crate) mod client_session;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proxy_balance::Ewma;
use proxy_config::compiled::{self, Connections};
use tokio::time::Instant;

use super::connect_backoff::{PassedBy, Reach};
use super::pool::client_session::Owner;
use super::shared::{ClusterShared, Permit};
use super::upstream::http2::Streams;
use crate::net::io::{Reader, Writer, reset};
use crate::stats::counters::Counter;

/// A worker keeps at most so many idle connections to one endpoint; one more is closed instead.
const IDLE_MAX: usize = 512;
/// A connection that is for one client alone waits for its next request for so long: nobody tells when
/// that client has left.
const INTRODUCED_IDLE: Duration = Duration::from_secs(10);

/// An upstream address with this worker's connections to it.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// The path of the Unix socket, if it is one.
    pub(crate) socket: Option<Arc<str>>,
    /// The name of its host, if it has one.
    pub(crate) hostname: Option<Arc<str>>,
    /// The address as text, for the access log.
    pub(crate) label: Box<str>,
    active: Cell<u32>,
    /// How long its answers take.
    pub(super) ewma: Cell<Ewma>,
    /// Since when it may be chosen, if it may.
    pub(super) eligible_since: Cell<Option<Instant>>,
    /// The oldest first.
    idle: RefCell<Vec<Idle>>,
    /// Where HTTP/2 is spoken to it.
    pub(super) streams: Streams,
    /// Where it is agreed on: the last time it was HTTP/1.1.
    pub(super) speaks_http1: Cell<bool>,
    pub(crate) reach: Reach,
    /// Since when the cluster has it no more; requests from before may still use it.
    retired: Cell<Option<Instant>>,
}

#[derive(Debug)]
struct Idle {
    connection: Connection,
    since: Instant,
}

impl Idle {
    /// Whether it can still take a request, if connections may be idle for `limit`.
    fn is_usable(&self, now: Instant, limit: Duration) -> bool {
        let connection = &self.connection;
        let limit = match connection.introduced {
            None => limit,
            Some(_) => limit.min(INTRODUCED_IDLE),
        };
        now - self.since < limit
            && connection.reusable_until.is_none_or(|until| now < until)
            && !connection.life.is_old(now)
            && !connection.is_orphan()
            && connection.reader.is_quiet()
    }
}

/// What an idle connection must have in common with a request to carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct PoolKey<'a> {
    pub(super) introduced: Option<SocketAddr>,
    pub(super) called: Option<&'a str>,
    pub(super) owner: Option<&'a Owner>,
}

/// A connection to an endpoint.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
    /// Whether it served a request before: if so, the other side may have just closed it.
    pub(crate) reused: bool,
    /// The client that it was introduced as, if the cluster wants to know: it is for that one alone.
    pub(super) introduced: Option<SocketAddr>,
    /// The host that the endpoint was called by, if requests say that: it is for that host alone.
    pub(super) called: Option<Box<str>>,
    /// The client that it is private to, because it may be authenticated as that client.
    pub(crate) owner: Option<Owner>,
    /// When the endpoint is about to close it, if its last response announced that.
    pub(crate) reusable_until: Option<Instant>,
    pub(super) life: Life,
    /// Counts it for the node and for this worker until it is closed.
    pub(crate) _permit: Permit,
    pub(super) _active: OpenConnection,
}

impl Connection {
    fn key(&self) -> PoolKey<'_> {
        PoolKey {
            introduced: self.introduced,
            called: self.called.as_deref(),
            owner: self.owner.as_ref(),
        }
    }

    fn is_orphan(&self) -> bool {
        self.owner.as_ref().is_some_and(Owner::is_gone)
    }

    /// Closes it so that the other side sees that it broke.
    pub(crate) fn reset(self) {
        reset(self.reader, self.writer);
    }

    /// Closes it while nothing flows.
    pub(super) fn give_up(self) {
        self.say_end();
    }

    fn say_end(&self) {
        self.writer.say_end();
    }
}

/// How long a connection may be used.
#[derive(Debug, Clone, Copy)]
pub(super) struct Life {
    /// Requests that it may still carry, if there is a limit.
    requests: Option<u32>,
    /// When it is too old, if ever.
    until: Option<Instant>,
}

impl Life {
    /// That of a connection which is made now.
    pub(super) fn new(connections: &Connections) -> Self {
        let most = connections.max_duration;
        Self {
            requests: connections.max_requests,
            until: most.and_then(|most| Instant::now().checked_add(most)),
        }
    }

    /// Takes in that a request ended on it. Whether it may be used once more.
    pub(super) fn goes_on(&mut self, now: Instant) -> bool {
        self.requests = self.requests.map(|left| left.saturating_sub(1));
        self.requests != Some(0) && !self.is_old(now)
    }

    /// Takes in that a request begins on it, beside others. Whether one more may.
    pub(super) fn begins(&mut self) -> bool {
        self.requests = self.requests.map(|left| left.saturating_sub(1));
        self.requests != Some(0)
    }

    pub(super) fn is_old(self, now: Instant) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    /// The clock is read only where there is a limit.
    pub(super) fn is_over(self) -> bool {
        self.until.is_some() && self.is_old(Instant::now())
    }
}

/// Counts an open connection.
#[derive(Debug)]
pub(super) struct OpenConnection {
    shared: Arc<ClusterShared>,
    worker: usize,
}

impl OpenConnection {
    pub(super) fn new(shared: Arc<ClusterShared>, worker: usize) -> Self {
        let open = Self { shared, worker };
        open.counter().increment();
        open
    }

    fn counter(&self) -> &Counter {
        &self.shared.workers[self.worker].connections_active
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.counter().decrement();
    }
}

/// Counts a request as active at its endpoint, which is what least_request looks at.
#[derive(Debug)]
pub(crate) struct InUse(Rc<Endpoint>);

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.active.set(self.0.active.get() - 1);
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.clear();
    }
}

impl Endpoint {
    pub(crate) fn new(endpoint: &compiled::Endpoint, ewma: Ewma, told: Arc<PassedBy>) -> Self {
        Self {
            address: endpoint.address,
            socket: endpoint.socket.clone(),
            hostname: endpoint.hostname.clone(),
            label: endpoint.label().into(),
            active: Cell::new(0),
            ewma: Cell::new(ewma),
            eligible_since: Cell::new(None),
            idle: RefCell::new(Vec::new()),
            streams: Streams::default(),
            speaks_http1: Cell::new(false),
            reach: Reach::new(endpoint.address, told),
            retired: Cell::new(None),
        }
    }

    /// This worker's requests and connections at it right now.
    pub(crate) fn active(&self) -> u32 {
        self.active.get()
    }

    /// Whether the balancer may choose it, as far as is known now.
    pub(crate) fn may_be_chosen(&self) -> bool {
        self.eligible_since.get().is_some()
    }

    /// Since when the cluster has it no more, if so.
    pub(crate) fn retired_since(&self) -> Option<Instant> {
        self.retired.get()
    }

    /// Counts one more until the result is dropped.
    pub(crate) fn enter(self: &Rc<Self>) -> InUse {
        self.active.set(self.active.get() + 1);
        InUse(self.clone())
    }

    /// The most recently used idle connection for `key` that is still usable.
    pub(super) fn take(&self, key: PoolKey<'_>, idle_limit: Duration) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        loop {
            let at = idle.iter().rposition(|one| one.connection.key() == key)?;
            let mut found = idle.remove(at);
            if found.is_usable(Instant::now(), idle_limit) {
                found.connection.reused = true;
                return Some(found.connection);
            }
            found.connection.give_up();
        }
    }

    /// Whether it has a connection that others can use, by a name of which this is true.
    pub(super) fn has_connection(&self, is_it: impl Fn(Option<&str>) -> bool) -> bool {
        let idle = self.idle.borrow();
        let mut idle = idle.iter().map(|one| one.connection.called.as_deref());
        idle.any(&is_it) || self.streams.has_any(is_it)
    }

    /// Keeps a connection for later.
    pub(super) fn put(&self, mut connection: Connection, now: Instant) {
        connection.reader.shrink();
        let mut idle = self.idle.borrow_mut();
        let is_for_one = |connection: &Connection| connection.key() != PoolKey::default();
        if idle.len() >= IDLE_MAX && (is_for_one(&connection) || is_for_one(&idle[0].connection)) {
            // Who the oldest is for has most likely left.
            idle.remove(0).connection.give_up();
        }
        if idle.len() < IDLE_MAX && self.retired.get().is_none() {
            idle.push(Idle {
                connection,
                since: now,
            });
        } else {
            connection.give_up();
        }
    }

    /// Closes the idle connections that are unused for longer than `limit`, are too old, or were closed by the other side.
    pub(super) fn sweep(&self, now: Instant, limit: Duration) {
        self.keep_idle(|idle| idle.is_usable(now, limit));
        self.streams.sweep(now, limit);
    }

    /// Closes the idle private connections of clients that have disconnected.
    pub(super) fn close_orphans(&self) {
        self.keep_idle(|idle| !idle.connection.is_orphan());
    }

    fn keep_idle(&self, keeps: impl Fn(&Idle) -> bool) {
        self.idle.borrow_mut().retain(|idle| {
            let stays = keeps(idle);
            if !stays {
                idle.connection.say_end();
            }
            stays
        });
    }

    /// Closes all idle connections.
    pub(crate) fn clear(&self) {
        for idle in self.idle.borrow_mut().drain(..) {
            idle.connection.give_up();
        }
        self.streams.close_all_idle();
    }

    /// Closes all connections as soon as what is under way on them is over: nobody would sweep them any more. Those of
    /// HTTP/2 that requests from before still open go with the last of these.
    pub(super) fn retire(&self) {
        self.retired.set(Some(Instant::now()));
        self.clear();
        self.streams.clear();
    }

    /// Closes one idle connection, the oldest; whether there was one.
    pub(super) fn close_oldest(&self) -> bool {
        let mut idle = self.idle.borrow_mut();
        if idle.is_empty() {
            return self.streams.close_idle();
        }
        idle.remove(0).connection.give_up();
        true
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::{Endpoint as Compiled, Labels, Limits, Source};
    use tokio::net::{TcpSocket, TcpStream};

    use super::*;
    use crate::net::io::Stream;

    #[tokio::test]
    async fn a_connection_for_one_host_is_kept_in_place_of_the_oldest() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // Nobody accepts: that would take as many files again.
        let listener = socket.listen(1024).unwrap();
        let address = listener.local_addr().unwrap();
        let endpoint = Endpoint::new(
            &Compiled {
                address,
                socket: None,
                weight: 1,
                zone: None,
                priority: 0,
                labels: Labels::default(),
                hostname: None,
                source: Source::Config,
            },
            Ewma::new(&[], Instant::now().into_std()),
            Arc::default(),
        );
        let shared = Arc::new(ClusterShared::new(1));
        let limits = Limits {
            requests: 100,
            connections: u32::MAX,
            pending: 0,
            retries: 0,
            retry_budget: 0,
        };
        for host in 0..=IDLE_MAX {
            let stream = TcpStream::connect(address).await.unwrap();
            let (reader, writer) = Stream::from(stream).split();
            let connection = Connection {
                reader,
                writer,
                reused: false,
                introduced: None,
                called: Some(host.to_string().into()),
                owner: None,
                reusable_until: None,
                life: Life::new(&Connections::default()),
                _permit: shared.connection(&limits).unwrap(),
                _active: OpenConnection::new(shared.clone(), 0),
            };
            endpoint.put(connection, Instant::now());
        }
        let is_kept = |host: usize| {
            let host = host.to_string();
            let key = PoolKey {
                called: Some(&host),
                ..PoolKey::default()
            };
            endpoint.take(key, Duration::MAX).is_some()
        };
        assert_eq!([0, 1, IDLE_MAX].map(is_kept), [false, true, true]);
    }
}
