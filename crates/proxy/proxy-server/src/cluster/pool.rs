//! One worker's connection pool for one endpoint.
//!
//! Idle connections are reused last in, first out, so that surplus ones age and are closed. This
//! module does not open connections.

pub(crate) mod client_session;
pub(crate) mod http2;
pub(crate) mod service_link;
mod sweep_trigger;

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use proxy_balance::Ewma;
use proxy_config::compiled::{self, Caller, Connections, Instance};
use tokio::time::Instant;

use self::client_session::Owner;
use self::http2::Http2Pool;
use self::service_link::{CallerIdentity, ServiceLink};
use self::sweep_trigger::SweepTrigger;
use super::attempts::EndpointAttempts;
use super::connect_backoff::{ConnectBackoff, ConnectBackoffs};
use super::contact::Contact;
use super::dialer::{Access, Dialer};
use super::shared::{ClusterShared, Permit};
use crate::net::io::{Reader, Writer, reset};
use crate::net::proxy_protocol::AddressPair;
use crate::net::timer::earlier;
use crate::net::turn;
use crate::stats::counters::Counter;

/// A worker's limit of idle connections per endpoint.
const IDLE_MAX: usize = 512;
/// The idle timeout of a connection whose PROXY header ties it to one client. The pool is not
/// notified when that client disconnects.
const PROXY_PROTOCOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// An endpoint, with one worker's connections to it.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// The path of the Unix socket, if it is one.
    pub(crate) socket: Option<Arc<str>>,
    /// The DNS name that it was resolved from, if any.
    pub(crate) hostname: Option<Arc<str>>,
    /// The instance of a Service that it stands for, if any. `address` is then not dialled.
    pub(crate) instance: Option<Arc<Instance>>,
    /// The address as text, for the access log.
    pub(crate) label: Box<str>,
    active: Cell<u32>,
    /// Set by this worker's first attempt.
    pub(super) attempts: OnceCell<EndpointAttempts>,
    /// The moving average of its response times.
    pub(super) ewma: Cell<Ewma>,
    /// When this node's probe of it last timed out.
    pub(super) probe_timed_out: Cell<Option<Instant>>,
    /// A filter's call has timed out on it, and no dial is known to have reached it since.
    pub(super) is_doubted: Cell<bool>,
    /// Since when it has been eligible, if it is.
    pub(super) eligible_since: Cell<Option<Instant>>,
    /// Oldest first.
    idle: RefCell<Vec<Idle>>,
    sweep_trigger: SweepTrigger,
    /// Its HTTP/2 connections.
    pub(super) http2: Http2Pool,
    /// With `http: auto`, whether the last handshake negotiated HTTP/1.1.
    pub(super) speaks_http1: Cell<bool>,
    /// With `auto_sni`, the server name of the last successful handshake.
    pub(super) last_sni: RefCell<Option<Box<str>>>,
    pub(crate) backoff: ConnectBackoff,
    /// How its pooled connections were dialled.
    access: Cell<Access>,
    /// The version of the dialer that `access` is for; `None` before the first connection.
    access_version: Cell<Option<u64>>,
    /// When it was removed from the cluster. Requests that started earlier may still use it.
    retired: Cell<Option<Instant>>,
}

#[derive(Debug)]
struct Idle {
    connection: Box<Connection>,
    since: Instant,
}

impl Idle {
    #[inline(always)]
    fn idle_deadline(&self, idle_timeout: Duration) -> Option<Instant> {
        let idle_timeout = match self.connection.proxied_client {
            None => idle_timeout,
            Some(_) => idle_timeout.min(PROXY_PROTOCOL_IDLE_TIMEOUT),
        };
        self.since.checked_add(idle_timeout)
    }

    /// The earliest time at which [`Self::is_usable`] can turn false without input.
    fn next_sweep(&self, now: Instant, idle_timeout: Duration) -> Option<Instant> {
        let connection = &self.connection;
        if connection.owner.is_some() {
            return Some(now);
        }
        let end = earlier(connection.reusable_until, connection.lifetime.until);
        earlier(end, self.idle_deadline(idle_timeout))
    }

    /// Whether it can take another request under `idle_timeout`.
    #[inline(always)]
    fn is_usable(&self, now: Instant, idle_timeout: Duration) -> bool {
        let connection = &self.connection;
        self.idle_deadline(idle_timeout).is_none_or(|end| now < end)
            && connection.reusable_until.is_none_or(|until| now < until)
            && !connection.lifetime.is_expired_at(now)
            && !connection.is_orphan()
            && connection.reader.is_quiet()
    }
}

/// Restricts which requests may share a connection. By default all may.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ConnectionScope<'a> {
    /// The downstream connection's addresses, for clusters that use the PROXY protocol.
    pub(crate) addresses: Option<&'a AddressPair>,
    /// The server name, for clusters with `auto_sni`.
    pub(crate) host: Option<&'a str>,
    /// The client that the connection is private to, or `None` if it is shared.
    pub(crate) owner: Option<&'a Owner>,
    /// Makes a new TLS connection offer only HTTP/1.1, whatever the cluster's ALPN list.
    pub(crate) http1_only: bool,
    /// An HTTP/2 connection carries no other request at the same time, because this one may make
    /// the endpoint close it.
    pub(crate) is_exclusive: bool,
    /// The identity that the connection is authenticated as, for a Service.
    pub(crate) identity: Option<CallerIdentity<'a>>,
}

impl<'a> ConnectionScope<'a> {
    fn caller(self) -> Option<&'a Caller> {
        self.identity.map(|identity| identity.caller)
    }
}

/// What an idle connection must have in common with a request to carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct PoolKey<'a> {
    pub(super) proxied_client: Option<SocketAddr>,
    pub(super) sni: Option<&'a str>,
    pub(super) owner: Option<&'a Owner>,
}

/// A connection to an endpoint. It is boxed, because each request moves it many times.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
    /// Whether it has served a request before. If so, the endpoint may have just closed it.
    pub(crate) reused: bool,
    /// The client address in its PROXY header, if it sent one. It serves only that client.
    pub(super) proxied_client: Option<SocketAddr>,
    /// Its server name, if the cluster has `auto_sni`. It serves only that host.
    pub(super) sni: Option<Box<str>>,
    /// The client that it is private to, because it may be authenticated as that client.
    pub(crate) owner: Option<Owner>,
    /// The identities on it, if it leads to an instance of a Service.
    pub(super) link: Option<Rc<ServiceLink>>,
    pub(crate) contact: Rc<Contact>,
    /// When the endpoint is about to close it, if its last response announced that.
    pub(crate) reusable_until: Option<Instant>,
    pub(super) lifetime: Lifetime,
    pub(super) access: Access,
    /// Counts it for the node and for this worker until it is closed.
    pub(crate) _permit: Permit,
    pub(super) _active: OpenConnection,
}

impl Connection {
    fn key(&self) -> PoolKey<'_> {
        PoolKey {
            proxied_client: self.proxied_client,
            sni: self.sni.as_deref(),
            owner: self.owner.as_ref(),
        }
    }

    fn is_orphan(&self) -> bool {
        self.owner.as_ref().is_some_and(Owner::is_gone)
    }

    /// Closes it with a TCP reset.
    pub(crate) fn reset(self) {
        reset(self.reader, self.writer);
    }

    /// Closes an idle connection cleanly.
    pub(super) fn close(self) {
        self.send_close_notify();
    }

    fn send_close_notify(&self) {
        self.writer.send_close_notify();
    }
}

/// A connection's remaining lifetime, in requests and in time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    /// The number of requests left, if limited.
    requests: Option<u32>,
    /// When it expires, if ever.
    until: Option<Instant>,
}

impl Lifetime {
    /// The lifetime of a connection opened now.
    pub(super) fn new(connections: &Connections) -> Self {
        let max_duration = connections.max_duration;
        Self {
            requests: connections.max_requests,
            until: max_duration.and_then(|duration| Instant::now().checked_add(duration)),
        }
    }

    /// Ends the lifetime after `duration` from now, unless it ends earlier.
    pub(super) fn limit_to(&mut self, duration: Duration) {
        self.until = earlier(self.until, Instant::now().checked_add(duration));
    }

    /// Counts a finished HTTP/1.1 request. Returns whether the connection may be reused.
    pub(super) fn finish_request(&mut self, now: Instant) -> bool {
        self.requests = self.requests.map(|remaining| remaining.saturating_sub(1));
        self.requests != Some(0) && !self.is_expired_at(now)
    }

    /// Counts a new HTTP/2 stream. Returns whether another may be opened.
    pub(super) fn start_request(&mut self) -> bool {
        self.requests = self.requests.map(|remaining| remaining.saturating_sub(1));
        self.requests != Some(0)
    }

    pub(super) fn is_expired_at(self, now: Instant) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    /// Reads the clock only if there is a time limit.
    pub(super) fn is_expired(self) -> bool {
        self.until.is_some() && self.is_expired_at(Instant::now())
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

/// Counts a request as in flight at its endpoint, for `least_request`.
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
    pub(crate) fn new(
        endpoint: &compiled::Endpoint,
        ewma: Ewma,
        backoffs: Arc<ConnectBackoffs>,
    ) -> Self {
        Self {
            address: endpoint.address,
            socket: endpoint.socket.clone(),
            hostname: endpoint.hostname.clone(),
            instance: endpoint.instance.clone(),
            label: endpoint.label().into(),
            active: Cell::new(0),
            attempts: OnceCell::new(),
            ewma: Cell::new(ewma),
            probe_timed_out: Cell::new(None),
            is_doubted: Cell::new(false),
            eligible_since: Cell::new(None),
            idle: RefCell::new(Vec::new()),
            sweep_trigger: SweepTrigger::default(),
            http2: Http2Pool::default(),
            speaks_http1: Cell::new(false),
            last_sni: RefCell::default(),
            backoff: ConnectBackoff::new(endpoint.address, backoffs),
            access: Cell::default(),
            access_version: Cell::new(None),
            retired: Cell::new(None),
        }
    }

    /// The number of this worker's in-flight requests and TCP connections.
    pub(crate) fn active(&self) -> u32 {
        self.active.get()
    }

    /// Records that its machine does not respond, so that the requests in flight do not measure its latency.
    pub(super) fn note_stall(&self) {
        let now = Instant::now().into_std();
        self.ewma.update(|ewma| ewma.ignoring_before(now));
    }

    /// Whether the load balancer may pick it.
    pub(crate) fn is_eligible(&self) -> bool {
        self.eligible_since.get().is_some()
    }

    /// When it was removed from the cluster, if it was.
    pub(crate) fn retired_since(&self) -> Option<Instant> {
        self.retired.get()
    }

    /// Counts an in-flight request until the guard is dropped.
    pub(crate) fn enter(self: &Rc<Self>) -> InUse {
        self.active.set(self.active.get() + 1);
        InUse(self.clone())
    }

    /// Decides how new connections are dialled, and stops reusing those that were dialled otherwise.
    pub(super) fn update_access(&self, dialer: &Dialer) -> Access {
        self.access_version.set(Some(dialer.version()));
        let access = dialer.access(self.address, self.socket.as_deref());
        if self.access.replace(access) != access {
            self.clear();
            self.http2.clear();
        }
        access
    }

    /// The same, if it has had connections and the dialer has changed since.
    pub(super) fn review_access(&self, dialer: &Dialer) {
        if self
            .access_version
            .get()
            .is_some_and(|it| it != dialer.version())
        {
            self.update_access(dialer);
        }
    }

    /// The most recently used idle connection for `key` that is still usable.
    #[inline(always)]
    pub(super) fn take(&self, key: PoolKey<'_>, idle_limit: Duration) -> Option<Box<Connection>> {
        let mut idle = self.idle.borrow_mut();
        loop {
            let index = idle
                .iter()
                .rposition(|entry| entry.connection.key() == key)?;
            let mut found = idle.remove(index);
            if found.is_usable(turn::now(), idle_limit) {
                found.connection.reused = true;
                return Some(found.connection);
            }
            found.connection.close();
        }
    }

    /// Whether it has a reusable connection whose server name satisfies the predicate.
    pub(super) fn has_connection(&self, matches_sni: impl Fn(Option<&str>) -> bool) -> bool {
        let idle = self.idle.borrow();
        let mut idle = idle.iter().map(|entry| entry.connection.sni.as_deref());
        idle.any(&matches_sni) || self.http2.has_any(matches_sni)
    }

    /// Returns a connection to the pool, or closes it if the pool is full.
    pub(super) fn put(&self, mut connection: Box<Connection>, now: Instant) {
        connection.reader.shrink();
        let mut idle = self.idle.borrow_mut();
        let is_private = |connection: &Connection| connection.key() != PoolKey::default();
        if idle.len() >= IDLE_MAX && (is_private(&connection) || is_private(&idle[0].connection)) {
            // Evict the oldest. If it is private, its client has most likely disconnected.
            idle.remove(0).connection.close();
        }
        if idle.len() < IDLE_MAX
            && self.retired.get().is_none()
            && connection.access == self.access.get()
        {
            idle.push(Idle {
                connection,
                since: now,
            });
            self.sweep_trigger.fire();
        } else {
            connection.close();
        }
    }

    /// Closes the idle connections that have exceeded `idle_timeout` or their lifetime, or that the
    /// endpoint has closed. Returns when the next sweep is due, unless `waker` asks for one before.
    pub(super) fn sweep(
        &self,
        now: Instant,
        idle_timeout: Duration,
        waker: &Waker,
    ) -> Option<Instant> {
        self.retain_idle(|idle| idle.is_usable(now, idle_timeout));
        self.sweep_trigger.arm(waker);
        let mut next = self.http2.sweep(now, idle_timeout, waker);
        for idle in self.idle.borrow().iter() {
            idle.connection.reader.wake_on_input(waker);
            next = earlier(next, idle.next_sweep(now, idle_timeout));
        }
        next
    }

    /// Closes the idle private connections of clients that have disconnected.
    pub(super) fn close_orphans(&self) {
        self.retain_idle(|idle| !idle.connection.is_orphan());
    }

    /// Closes the idle connections whose acknowledgement is overdue.
    pub(super) fn close_stalled(&self) {
        self.retain_idle(|idle| !idle.connection.contact.is_stalled());
        self.http2.close_stalled();
    }

    fn retain_idle(&self, keeps: impl Fn(&Idle) -> bool) {
        self.idle.borrow_mut().retain(|idle| {
            let stays = keeps(idle);
            if !stays {
                idle.connection.send_close_notify();
            }
            stays
        });
    }

    /// Closes all idle connections.
    pub(crate) fn clear(&self) {
        for idle in self.idle.borrow_mut().drain(..) {
            idle.connection.close();
        }
        self.http2.close_all_idle();
    }

    /// Closes idle connections now and the others when their requests finish, because a removed
    /// endpoint is no longer swept. HTTP/2 connections that earlier requests still open are closed
    /// with the last of those requests.
    pub(super) fn retire(&self) {
        self.retired.set(Some(Instant::now()));
        self.clear();
        self.http2.clear();
    }

    /// Closes the oldest idle connection. Returns whether there was one.
    pub(super) fn close_oldest(&self) -> bool {
        let mut idle = self.idle.borrow_mut();
        if idle.is_empty() {
            return self.http2.close_idle();
        }
        idle.remove(0).connection.close();
        true
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::{Endpoint as Compiled, EndpointSource, Labels, Limits};
    use tokio::net::{TcpSocket, TcpStream};

    use super::*;
    use crate::net::io::Stream;

    #[tokio::test]
    async fn a_private_connection_evicts_the_oldest_from_a_full_pool() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // Accepting the connections would double the number of open files.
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
                instance: None,
                source: EndpointSource::Config,
            },
            Ewma::new(&[], Instant::now().into_std()),
            Arc::default(),
        );
        let shared = Arc::new(ClusterShared::new(1));
        let limits = Limits {
            requests: 100,
            connections: u32::MAX,
            ..Limits::default()
        };
        for host in 0..=IDLE_MAX {
            let stream = TcpStream::connect(address).await.unwrap();
            let (reader, writer) = Stream::from(stream).split();
            let connection = Connection {
                contact: Rc::new(Contact::unwatched(reader.socket_owner())),
                reader,
                writer,
                reused: false,
                proxied_client: None,
                sni: Some(host.to_string().into()),
                owner: None,
                link: None,
                access: Access::Direct,
                reusable_until: None,
                lifetime: Lifetime::new(&Connections::default()),
                _permit: shared.connection_permit(&limits).unwrap(),
                _active: OpenConnection::new(shared.clone(), 0),
            };
            endpoint.put(Box::new(connection), Instant::now());
        }
        let is_kept = |host: usize| {
            let host = host.to_string();
            let key = PoolKey {
                sni: Some(&host),
                ..PoolKey::default()
            };
            endpoint.take(key, Duration::MAX).is_some()
        };
        assert_eq!([0, 1, IDLE_MAX].map(is_kept), [false, true, true]);
    }
}
