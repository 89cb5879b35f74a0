//! One worker's pool of HTTP/2 connections to an endpoint, and the reservation of their streams.

mod driver;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use http2_proto::Client;
use proxy_config::compiled::{Caller, Cluster, Http2Options};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::Instant;

use self::driver::Driver;
use crate::cluster::contact::Contact;
use crate::cluster::pool::client_session::Owner;
use crate::cluster::pool::service_link::ServiceLink;
use crate::cluster::pool::sweep_trigger::SweepTrigger;
use crate::cluster::pool::{Connection, ConnectionScope, Lifetime};
use crate::net::io::reunite;
use crate::net::timer::earlier;
use crate::net::turn;
use crate::protocol::http2::{ResponseLimits, StreamOpener, Transport, settings};

/// A connection is replaced after this many resets. Servers close one that has many, as a defence
/// against CVE-2023-44487, so one client's cancellations would fail the requests of others.
const RESETS_MAX: u64 = 100;

/// One worker's HTTP/2 connections to an endpoint.
#[derive(Debug, Default)]
pub(crate) struct Http2Pool {
    open: RefCell<Vec<Rc<Http2Connection>>>,
    pending: RefCell<Vec<Rc<PendingConnections>>>,
    /// Notified when a stream ends, or a connection is established or fails.
    pub(crate) changed: Rc<Notify>,
    sweep_trigger: Rc<SweepTrigger>,
}

/// The connections being established for one SNI, owner and caller. Other requests do not wait for
/// them, because a client can invent a host whose handshake never completes.
#[derive(Debug)]
pub(crate) struct PendingConnections {
    sni: Option<Box<str>>,
    owner: Option<Owner>,
    caller: Option<Caller>,
    /// The number of connections being established.
    pub(crate) opening: Cell<usize>,
    /// The number of requests waiting for them.
    pub(crate) waiting: Cell<usize>,
}

/// A pooled HTTP/2 connection. It closes when the last reference is dropped.
#[derive(Debug)]
struct Http2Connection {
    client: Client,
    limits: ResponseLimits,
    options: Http2Options,
    /// It carries one request at a time.
    is_exclusive: bool,
    streams: Cell<usize>,
    served: Cell<bool>,
    lifetime: Cell<Lifetime>,
    idle_since: Cell<Instant>,
    /// Its server name, if the cluster has `auto_sni`.
    sni: Option<Box<str>>,
    /// The client that it is private to, because it may be authenticated as that client.
    owner: Option<Owner>,
    link: Option<Rc<ServiceLink>>,
    contact: Rc<Contact>,
    changed: Rc<Notify>,
    /// Notified when the endpoint's SETTINGS arrive or the connection ends.
    settings_received: Rc<Notify>,
}

impl Http2Connection {
    fn is_for(&self, scope: ConnectionScope<'_>) -> bool {
        self.sni.as_deref() == scope.host
            && self.owner.as_ref() == scope.owner
            && self.is_exclusive == scope.is_exclusive
            && self.caller() == scope.caller()
    }

    fn caller(&self) -> Option<&Caller> {
        self.link.as_ref().map(|link| &link.caller)
    }

    fn is_outdated(&self) -> bool {
        self.link
            .as_ref()
            .is_some_and(|link| !link.accepts_streams())
    }

    /// Whether it may take new streams under the cluster's current config.
    fn accepts_streams(&self, cluster: &Cluster) -> bool {
        self.client.is_usable()
            && !self.lifetime.get().is_expired()
            && !self.is_outdated()
            && self.limits == ResponseLimits::for_cluster(cluster)
            && self.options == cluster.http2
            && !self.has_many_resets(cluster)
            && (self.streams.get() > 0
                || self
                    .idle_since
                    .get()
                    .checked_add(cluster.idle_timeout)
                    .is_none_or(|end| turn::now() < end))
    }

    /// A replaced connection stays open for its last request, so a cluster that may have fewer
    /// connections than requests could run out of them. The service port does not limit resets.
    fn has_many_resets(&self, cluster: &Cluster) -> bool {
        self.client.resets_sent() >= RESETS_MAX
            && self.link.is_none()
            && cluster.limits.connections >= cluster.limits.requests
    }

    /// Only one stream is allowed until the endpoint advertises its limit. Further ones could be
    /// stuck behind a lower limit.
    fn has_capacity(&self) -> bool {
        let own_limit = match self.is_exclusive {
            true => 1,
            false => self.options.max_concurrent_streams as usize,
        };
        self.streams.get() < self.client.stream_limit().unwrap_or(1).min(own_limit)
            && !self.contact.is_stalled()
    }

    /// The earliest time at which a sweep can remove it, unless its driver runs before.
    fn next_sweep(&self, now: Instant, idle_timeout: Duration) -> Option<Instant> {
        // Nothing reports that the last stream has ended, the owner is gone or the link is outdated.
        if self.streams.get() > 0 || self.owner.is_some() || self.link.is_some() {
            return Some(now);
        }
        let idle_deadline = self.idle_since.get().checked_add(idle_timeout);
        earlier(idle_deadline, self.lifetime.get().until)
    }

    fn awaits_settings(&self) -> bool {
        self.client.stream_limit().is_none()
    }
}

/// A reservation for one stream on a connection.
#[derive(Debug)]
pub(crate) struct StreamSlot {
    connection: Rc<Http2Connection>,
    /// Whether the connection has served a request before. If so, the endpoint may have just closed
    /// it.
    pub(crate) reused: bool,
}

impl StreamSlot {
    /// Reserves a stream. Also returns whether the connection's request limit allows another.
    fn new(connection: &Rc<Http2Connection>) -> (Self, bool) {
        connection.streams.set(connection.streams.get() + 1);
        if let Some(link) = &connection.link {
            link.note_stream_opened();
        }
        let mut lifetime = connection.lifetime.get();
        let is_reusable = lifetime.start_request();
        connection.lifetime.set(lifetime);
        let slot = Self {
            reused: connection.served.replace(true),
            connection: connection.clone(),
        };
        (slot, is_reusable)
    }

    /// Waits for the endpoint's SETTINGS, and returns whether it supports extended CONNECT (RFC
    /// 8441).
    pub(crate) async fn supports_extended_connect(&self) -> bool {
        while self.connection.awaits_settings() && self.connection.client.is_usable() {
            self.connection.settings_received.notified().await;
        }
        self.connection.client.supports_extended_connect()
    }

    /// Whether the connection has ended with an error, which this request may have caused.
    pub(crate) fn has_connection_failed(&self) -> bool {
        self.connection.client.has_failed()
    }

    #[inline(always)]
    pub(crate) fn contact(&self) -> &Contact {
        &self.connection.contact
    }

    /// The handle that opens the stream.
    pub(crate) fn opener(&self) -> StreamOpener<'_> {
        StreamOpener {
            client: &self.connection.client,
            limits: self.connection.limits,
        }
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let connection = &self.connection;
        let remaining = connection.streams.get() - 1;
        connection.streams.set(remaining);
        if remaining == 0 {
            connection.idle_since.set(turn::now());
            if let Some(link) = &connection.link {
                link.note_idle();
            }
        }
        match connection.is_for(ConnectionScope::default()) {
            true => connection.changed.notify_one(),
            // The next waiter may need another scope.
            false => connection.changed.notify_waiters(),
        }
    }
}

impl Http2Pool {
    /// Starts HTTP/2 on a connection, pools it and reserves its first stream.
    pub(crate) fn start(
        &self,
        cluster: &Cluster,
        connection: Box<Connection>,
        is_exclusive: bool,
    ) -> StreamSlot {
        let Connection {
            reader,
            writer,
            _permit,
            _active,
            mut lifetime,
            sni,
            owner,
            link,
            contact,
            ..
        } = *connection;
        if let Some(link) = &link {
            lifetime.limit_to(link.lifetime());
        }
        let limits = ResponseLimits::for_cluster(cluster);
        let config = settings::shared(cluster.http2, limits.bytes);
        let (connection, client) = http2_proto::Connection::client(config);
        let settings_received = Rc::<Notify>::default();
        let transport = Rc::new(RefCell::new(Transport::new(
            connection,
            reunite(reader, writer),
        )));
        contact.move_to(Rc::<RefCell<Transport>>::downgrade(&transport));
        let driver = Driver {
            transport,
            contact: contact.clone(),
            keepalive: cluster.connections.keepalive,
            link: link.clone(),
            changed: self.changed.clone(),
            settings_received: settings_received.clone(),
            sweep_trigger: self.sweep_trigger.clone(),
            _permit,
            _active,
        };
        spawn_local(driver.run());
        let open = Rc::new(Http2Connection {
            client,
            limits,
            options: cluster.http2,
            is_exclusive,
            streams: Cell::new(0),
            served: Cell::new(false),
            lifetime: Cell::new(lifetime),
            idle_since: Cell::new(Instant::now()),
            sni,
            owner,
            link,
            contact,
            changed: self.changed.clone(),
            settings_received,
        });
        let (slot, is_reusable) = StreamSlot::new(&open);
        if is_reusable {
            self.open.borrow_mut().push(open);
        }
        slot
    }

    /// Reserves a stream on an existing connection with this scope.
    pub(crate) fn acquire(
        &self,
        cluster: &Cluster,
        scope: ConnectionScope<'_>,
    ) -> Option<StreamSlot> {
        let mut open = self.open.borrow_mut();
        let is_available = |open: &Rc<Http2Connection>| open.is_for(scope) && open.has_capacity();
        let index = match open.iter().position(is_available) {
            Some(index) if open[index].accepts_streams(cluster) => index,
            _ => {
                // An instance may have many callers, whose connections are left to them and to the sweep.
                // So are the exclusive ones.
                open.retain(|open| {
                    open.is_exclusive != scope.is_exclusive
                        || open.caller() != scope.caller()
                        || open.accepts_streams(cluster)
                });
                open.iter().position(is_available)?
            }
        };
        let (slot, is_reusable) = StreamSlot::new(&open[index]);
        if !is_reusable {
            // The connection closes when its streams have ended.
            open.remove(index);
        }
        Some(slot)
    }

    /// The endpoint's limit on the size of a header list, if its newest connection announced one.
    pub(crate) fn header_list_limit(&self) -> Option<usize> {
        let open = self.open.borrow();
        open.iter()
            .rfind(|open| !open.awaits_settings())?
            .client
            .header_list_limit()
    }

    /// Whether any connection has this scope.
    pub(crate) fn has_connection_for(&self, scope: ConnectionScope<'_>) -> bool {
        self.open.borrow().iter().any(|open| open.is_for(scope))
    }

    /// Whether any connection's server name satisfies the predicate.
    pub(crate) fn has_any(&self, predicate: impl Fn(Option<&str>) -> bool) -> bool {
        let open = self.open.borrow();
        open.iter().any(|open| predicate(open.sni.as_deref()))
    }

    /// The connections being established for this scope.
    pub(crate) fn pending_for(&self, scope: ConnectionScope<'_>) -> Rc<PendingConnections> {
        let mut pending = self.pending.borrow_mut();
        pending.retain(|entry| Rc::strong_count(entry) > 1);
        let existing = pending.iter().find(|entry| {
            entry.sni.as_deref() == scope.host
                && entry.owner.as_ref() == scope.owner
                && entry.caller.as_ref() == scope.caller()
        });
        existing.cloned().unwrap_or_else(|| {
            let new = Rc::new(PendingConnections {
                sni: scope.host.map(Into::into),
                owner: scope.owner.cloned(),
                caller: scope.caller().cloned(),
                opening: Cell::new(0),
                waiting: Cell::new(0),
            });
            pending.push(new.clone());
            new
        })
    }

    /// Whether the connections being established, at `streams_each` further streams each, can take
    /// one more request.
    pub(crate) fn will_have_capacity(
        &self,
        pending: &PendingConnections,
        streams_each: usize,
    ) -> bool {
        let open = self.open.borrow();
        let awaits_settings = |open: &&Rc<Http2Connection>| {
            open.sni == pending.sni
                && open.owner == pending.owner
                && open.caller() == pending.caller.as_ref()
                && !open.is_exclusive
                && open.awaits_settings()
                && !open.contact.is_stalled()
        };
        let unsettled = open.iter().filter(awaits_settings).count();
        pending.waiting.get() < (pending.opening.get() + unsettled) * streams_each
    }

    /// Removes the connections that are closed, expired, orphaned, or idle for longer than
    /// `idle_timeout`. Returns when the next sweep is due, unless `waker` asks for one before.
    pub(crate) fn sweep(
        &self,
        now: Instant,
        idle_timeout: Duration,
        waker: &Waker,
    ) -> Option<Instant> {
        let should_keep = |open: &Rc<Http2Connection>| {
            let is_expired = open.streams.get() == 0 && now - open.idle_since.get() >= idle_timeout;
            let is_orphan = open.owner.as_ref().is_some_and(Owner::is_gone);
            let is_spent = open.is_outdated() || open.lifetime.get().is_expired_at(now);
            !is_expired && !is_orphan && !is_spent && open.client.is_usable()
        };
        let mut open = self.open.borrow_mut();
        open.retain(should_keep);
        self.sweep_trigger.arm(waker);
        let next_sweep = |open: &Rc<Http2Connection>| open.next_sweep(now, idle_timeout);
        open.iter().filter_map(next_sweep).min()
    }

    /// Removes all connections. Their in-flight streams finish normally.
    pub(crate) fn clear(&self) {
        self.open.borrow_mut().clear();
    }

    /// Closes the connections that have no streams.
    pub(crate) fn close_all_idle(&self) {
        let mut open = self.open.borrow_mut();
        open.retain(|open| open.streams.get() > 0);
    }

    /// Closes those of them whose acknowledgement is overdue.
    pub(crate) fn close_stalled(&self) {
        let mut open = self.open.borrow_mut();
        open.retain(|open| open.streams.get() > 0 || !open.contact.is_stalled());
    }

    /// Closes one connection that has no streams. Returns whether there was one.
    pub(crate) fn close_idle(&self) -> bool {
        let mut open = self.open.borrow_mut();
        let idle = open.iter().position(|open| open.streams.get() == 0);
        idle.map(|index| open.remove(index)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_no_connection_gets_more_resets_than_nghttp2_allows_at_once() {
        let streams = Http2Options::cluster_default().max_concurrent_streams;
        assert!(RESETS_MAX + u64::from(streams) <= 1000);
    }
}
