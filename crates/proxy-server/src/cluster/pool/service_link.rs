//! The identities on a connection to an instance of a Service, and how long they hold.
//!
//! A connection carries the calls of one caller. It gets no new streams once a certificate is about
//! to expire or was replaced, and is closed when either identity is revoked or the node is silent.

use std::cell::Cell;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use proxy_config::compiled::{Caller, ResourceName};
use proxy_http2::Pinger;
use tls::service::{Authenticated, ConnectionState, ServiceCertificates, ServiceId};
use tokio::time::sleep;

use crate::cluster::pool::Endpoint;
use crate::net::clock::unix_seconds;
use crate::protocol::http2::keepalive::IoActivity;

/// A connection gets no new streams this long before a certificate expires.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
/// How often a connection is checked. After this much silence, one that is in use sends a PING.
const TICK: Duration = Duration::from_secs(1);
/// The timeout of that PING. Any data from the node restarts it.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The same while the instance is unhealthy, as it is when gossip declares its node down.
const UNHEALTHY_PING_TIMEOUT: Duration = Duration::from_secs(2);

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
        }
    }

    /// For how long from now the certificates allow new streams.
    pub(super) fn lifetime(&self) -> Duration {
        let remaining = self.authenticated.not_after.saturating_sub(unix_seconds());
        let remaining = Duration::from_secs(remaining);
        remaining - EXPIRY_MARGIN.min(remaining / 2)
    }

    /// Whether neither certificate has been replaced or revoked. Usually one atomic load.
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
    pub(super) async fn watch(&self, pinger: Pinger, activity: &IoActivity) {
        loop {
            loop {
                if !self.tick().await {
                    return;
                }
                let is_in_use = self.has_new_stream.take() || self.has_streams.get();
                if !activity.take_received() && is_in_use {
                    break;
                }
            }
            let mut pong = pin!(pinger.ping());
            let mut silence = Duration::ZERO;
            loop {
                tokio::select! {
                    biased;
                    () = &mut pong => break,
                    is_valid = self.tick() => if !is_valid {
                        return;
                    },
                }
                // On a slow link, the acknowledgement is queued behind other data.
                silence = match activity.take_received() {
                    true => Duration::ZERO,
                    false => silence + TICK,
                };
                if silence >= self.ping_timeout() {
                    return self.report_silence();
                }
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
            "closing a connection to an instance: its node does not respond to PING"
        );
        if let Some(endpoint) = self.endpoint.upgrade() {
            endpoint.backoff.record(false);
        }
    }
}
