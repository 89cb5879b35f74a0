//! The identities on a connection to an instance of a Service, and how long they hold.
//!
//! A connection carries the calls of one caller. It gets no new streams once a certificate is about
//! to expire or was replaced, and is closed when either identity is revoked.
//!
//! A silent node gets no new calls either, but established streams last for the Service's
//! `outage_timeout`. PING is used only while a call waits for its response, and TCP keepalive
//! otherwise: after an outage, the retransmission back-off of a lost PING would delay all streams.

use std::cell::Cell;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use http2_proto::Pinger;
use proxy_config::compiled::{Caller, ResourceName};
use socket2::{SockRef, TcpKeepalive};
use tls::service::{Authenticated, ConnectionState, ServiceCertificates, ServiceId};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::sleep;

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
/// How long a call that was sent to a silent node waits, if there is no other instance.
const NEW_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// What would become of a call that stopped waiting for its instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fallback {
    /// The node retries it at another instance.
    Retry,
    /// It fails, and its caller can repeat it at another instance.
    Caller,
    /// There is no other instance.
    None,
}

impl Fallback {
    /// Whether to give up after this much silence. A call `is_new` if its node was last heard
    /// before it; an older one is a session, such as a long poll or a quiet gRPC stream.
    fn gives_up(self, is_new: bool, silence: Duration) -> bool {
        match self {
            Self::Retry => true,
            Self::Caller => is_new,
            Self::None => is_new && silence >= NEW_CALL_TIMEOUT,
        }
    }
}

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
    /// The number of calls that wait for a response head.
    waiting: Cell<usize>,
    /// The number of ticks in which data has arrived.
    heard: Cell<u64>,
    /// How long a PING has been outstanding without any data.
    silence: Cell<Duration>,
    /// Notified at each tick after the PING timeout.
    overdue: Notify,
}

/// Counts a waiting call until it is dropped.
struct WaitingCall<'a>(&'a Cell<usize>);

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        self.0.update(|count| count - 1);
    }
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
            waiting: Cell::new(0),
            heard: Cell::new(0),
            silence: Cell::default(),
            overdue: Notify::new(),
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

    /// Completes when a call that is sent now should stop waiting for its response.
    pub(super) async fn abandoned(&self, fallback: impl Fn() -> Fallback) {
        self.waiting.update(|count| count + 1);
        let (_waiting, heard) = (WaitingCall(&self.waiting), self.heard.get());
        loop {
            self.overdue.notified().await;
            // The first tick also counts data from before the call.
            let is_new = self.heard.get() <= heard + 1;
            if fallback().gives_up(is_new, self.silence.get()) {
                return;
            }
        }
    }

    /// Completes when the connection must be closed together with its streams.
    ///
    /// Silence is counted in ticks, so that a stall of this worker is not blamed on the peer.
    pub(super) async fn watch(&self, pinger: Pinger, activity: &IoActivity) {
        while self.tick().await {
            let is_awaited = self.has_new_stream.take() || self.waiting.get() > 0;
            if !self.has_heard(activity) && is_awaited && !self.ping(&pinger, activity).await {
                return;
            }
        }
    }

    /// Waits for the acknowledgement of a PING. Returns false if the connection must be closed.
    async fn ping(&self, pinger: &Pinger, activity: &IoActivity) -> bool {
        let (mut pong, mut is_reported) = (pin!(pinger.ping()), false);
        self.silence.take();
        loop {
            tokio::select! {
                biased;
                () = &mut pong => return true,
                is_valid = self.tick() => if !is_valid {
                    return false;
                },
            }
            // On a slow link, the acknowledgement is queued behind other data.
            let silence = match self.has_heard(activity) {
                true => Duration::ZERO,
                false => self.silence.get() + TICK,
            };
            self.silence.set(silence);
            if silence < self.ping_timeout() {
                continue;
            }
            if !std::mem::replace(&mut is_reported, true) {
                self.report_silence();
            }
            if !self.has_streams.get() || silence >= self.outage_timeout {
                return false;
            }
            self.overdue.notify_waiters();
        }
    }

    fn has_heard(&self, activity: &IoActivity) -> bool {
        let has_heard = activity.take_received();
        self.heard.update(|ticks| ticks + u64::from(has_heard));
        has_heard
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
