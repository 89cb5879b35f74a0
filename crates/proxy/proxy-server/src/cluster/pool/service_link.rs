//! The identities on a connection to an instance of a Service, and how long they hold.
//!
//! A connection carries the calls of one caller. It gets no new streams once a certificate is about
//! to expire or was replaced, and is closed when either identity is revoked.
//!
//! Established streams outlast a silent node for the Service's `outage_timeout`. A node whose process
//! hangs still acknowledges TCP, so PING adds to the evidence of the connection's [`Contact`]. It is used
//! only while a call waits: after an outage, the retransmission back-off of a lost PING delays all streams.

use std::cell::Cell;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use http2_proto::Pinger;
use proxy_config::compiled::{Caller, ResourceName};
use socket2::{SockRef, TcpKeepalive};
use tls::service::{Authenticated, ConnectionState, ServiceCertificates, ServiceId};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::cluster::contact::Contact;
use crate::cluster::pool::Endpoint;
use crate::net::clock::unix_seconds;
use crate::protocol::http2::keepalive::IoActivity;

/// A connection gets no new streams this long before a certificate expires.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
/// How often a connection is checked. After this much silence, one with a waiting call sends a PING.
const TICK: Duration = Duration::from_secs(1);
/// The timeout of that PING. Any data from the node restarts it.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The same while the instance is unhealthy, as it is when gossip declares its node down.
const UNHEALTHY_PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Makes the kernel close a connection between nodes whose peer is unreachable for `timeout`.
pub(crate) fn limit_outage(socket: &TcpStream, timeout: Duration) {
    let interval = (timeout / 4).clamp(Duration::from_secs(1), KEEPALIVE_INTERVAL);
    let keepalive = TcpKeepalive::new()
        .with_time(interval)
        .with_interval(interval);
    let socket = SockRef::from(socket);
    // The user timeout also takes the place of the number of probes.
    let set = socket.set_tcp_user_timeout(Some(timeout));
    if let Err(error) = set.and_then(|()| socket.set_tcp_keepalive(&keepalive)) {
        tracing::warn!(%error, "failed to set the outage timeout of a connection between nodes");
    }
}

/// The identity that a caller presents to an instance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallerIdentity<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) certificates: &'a ServiceCertificates,
}

/// The id in a caller's certificate.
pub(crate) fn caller_id(caller: &Caller) -> ServiceId {
    match caller {
        Caller::Service(name) => service_id(name),
        Caller::Edge => ServiceId::Edge,
        Caller::Forward => ServiceId::Forward,
    }
}

/// The id in a Service's certificate.
pub(crate) fn service_id(name: &ResourceName) -> ServiceId {
    ServiceId::service(name.namespace.clone(), name.name.clone())
}

/// The state of one connection, which the pool and the connection's task share.
#[derive(Debug)]
pub(crate) struct ServiceLink {
    pub(super) caller: Caller,
    certificates: ServiceCertificates,
    authenticated: Authenticated,
    endpoint: Weak<Endpoint>,
    /// The version of `certificates` that `validity` is for.
    checked: Cell<u64>,
    validity: Cell<Validity>,
    has_streams: Cell<bool>,
    /// A stream was opened since the last tick.
    has_new_stream: Cell<bool>,
    outage_timeout: Duration,
}

/// It only ever gets worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Validity {
    Valid,
    Outdated,
    Revoked,
}

impl ServiceLink {
    pub(crate) fn new(
        identity: CallerIdentity<'_>,
        authenticated: Authenticated,
        endpoint: &Rc<Endpoint>,
        outage_timeout: Duration,
    ) -> Self {
        Self {
            caller: identity.caller.clone(),
            certificates: identity.certificates.clone(),
            checked: Cell::new(authenticated.version),
            authenticated,
            endpoint: Rc::downgrade(endpoint),
            validity: Cell::new(Validity::Valid),
            has_streams: Cell::new(false),
            has_new_stream: Cell::new(false),
            outage_timeout,
        }
    }

    /// For how long from now the certificates allow new streams.
    pub(super) fn lifetime(&self) -> Duration {
        let remaining = self.authenticated.not_after.saturating_sub(unix_seconds());
        let remaining = Duration::from_secs(remaining);
        remaining - EXPIRY_MARGIN.min(remaining / 2)
    }

    /// Whether both certificates are current, and no PING has timed out. Usually one atomic load.
    pub(super) fn accepts_streams(&self) -> bool {
        self.validity() == Validity::Valid
    }

    pub(super) fn note_stream_opened(&self) {
        self.has_streams.set(true);
        self.has_new_stream.set(true);
    }

    pub(super) fn note_idle(&self) {
        self.has_streams.set(false);
    }

    fn validity(&self) -> Validity {
        let version = self.certificates.version();
        if self.checked.replace(version) != version {
            self.recheck();
        }
        self.validity.get()
    }

    #[cold]
    fn recheck(&self) {
        let found = match self.certificates.check(&self.authenticated, unix_seconds()) {
            ConnectionState::Valid => Validity::Valid,
            ConnectionState::Outdated => Validity::Outdated,
            ConnectionState::Revoked(reason) => {
                let (caller, service) = (&self.caller, &self.authenticated.peer.id);
                tracing::debug!(%caller, %service, reason, "closing a connection to an instance");
                Validity::Revoked
            }
        };
        self.validity.update(|known| known.max(found));
    }

    /// Completes when the connection must be closed together with its streams.
    ///
    /// Silence is counted in ticks, so that a stall of this worker is not blamed on the peer.
    pub(super) async fn watch(&self, pinger: Pinger, activity: &IoActivity, contact: &Contact) {
        while self.tick().await {
            let is_awaited = self.has_new_stream.take() || contact.is_awaited();
            if !activity.take_received()
                && is_awaited
                && !self.ping(&pinger, activity, contact).await
            {
                return;
            }
            contact.set_ping_silence(None);
        }
    }

    /// Waits for the acknowledgement of a PING. Returns false if the connection must be closed.
    async fn ping(&self, pinger: &Pinger, activity: &IoActivity, contact: &Contact) -> bool {
        let (mut pong, mut is_reported) = (pin!(pinger.ping()), false);
        let mut silence = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                () = &mut pong => return true,
                is_valid = self.tick() => if !is_valid {
                    return false;
                },
            }
            // On a slow link, the acknowledgement is queued behind other data.
            silence = if activity.take_received() {
                Duration::ZERO
            } else {
                silence + TICK
            };
            let is_overdue = silence >= self.ping_timeout();
            // The PING followed a silent tick.
            contact.set_ping_silence(is_overdue.then_some(silence + TICK));
            if !is_overdue {
                continue;
            }
            if !std::mem::replace(&mut is_reported, true) {
                self.report_silence();
            }
            if !self.has_streams.get() || silence >= self.outage_timeout {
                return false;
            }
        }
    }

    /// Waits for one tick. Returns false if an identity has been revoked.
    async fn tick(&self) -> bool {
        sleep(TICK).await;
        self.validity() != Validity::Revoked
    }

    fn ping_timeout(&self) -> Duration {
        match self.endpoint.upgrade() {
            Some(endpoint) if !endpoint.is_eligible() => UNHEALTHY_PING_TIMEOUT,
            _ => PING_TIMEOUT,
        }
    }

    fn report_silence(&self) {
        let peer = &self.authenticated.peer;
        tracing::warn!(
            service = %peer.id,
            node = peer.node.name,
            "an instance's node does not respond to PING; new calls avoid it"
        );
        self.validity.update(|known| known.max(Validity::Outdated));
        if let Some(endpoint) = self.endpoint.upgrade() {
            endpoint.backoff.record(false);
        }
    }
}
