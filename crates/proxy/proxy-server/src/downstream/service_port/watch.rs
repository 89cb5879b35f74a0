//! Follows the certificates and the instance of a connection to the service port, and retires or
//! revokes the connection when they change.

use std::rc::Rc;
use std::task::Waker;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tls::service::{Authenticated, ConnectionState};
use tokio::time::{Instant, sleep};

use crate::context::Worker;
use crate::http::inbound::peer::Peer;

/// A connection is retired this long before a certificate expires, so that the requests on their
/// way arrive in time.
const EXPIRY_MARGIN: Duration = Duration::from_secs(5);
/// Certificates expire by the wall clock, which may jump while a timer runs.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Watches one connection.
pub(super) struct Watch {
    pub(super) worker: Rc<Worker>,
    pub(super) peer: Rc<Peer>,
    pub(super) identities: Authenticated,
    /// Wakes the connection's task, which sends the GOAWAY.
    pub(super) connection: Waker,
}

impl Watch {
    /// Runs until the connection is revoked. A retired one may still have open streams to end.
    pub(super) async fn run(self) {
        let certificates = &self.worker.service_certificates;
        loop {
            let version = certificates.version();
            if !self.check() {
                return;
            }
            let is_active = !self.peer.is_retired();
            let until_due = remaining(&self.identities).saturating_sub(EXPIRY_MARGIN);
            tokio::select! {
                _ = certificates.changed(version) => {}
                () = sleep(until_due.min(CHECK_INTERVAL_MAX)), if is_active => {}
                () = self.peer.instance.closed(), if is_active => self.retire(),
            }
        }
    }

    /// Applies the state of both identities to the connection. Returns false once it is revoked.
    pub(super) fn check(&self) -> bool {
        let certificates = &self.worker.service_certificates;
        match certificates.check(&self.identities, since_epoch().as_secs()) {
            ConnectionState::Valid if remaining(&self.identities) > EXPIRY_MARGIN => {}
            ConnectionState::Valid | ConnectionState::Outdated => self.retire(),
            ConnectionState::Revoked(reason) => {
                let (caller, service) = (&self.peer.caller, &self.peer.instance.service);
                tracing::debug!(%caller, %service, %reason, "closing a revoked service connection");
                self.peer.revoke(reason);
                self.worker.in_flight.wake_all();
                self.connection.wake_by_ref();
                return false;
            }
        }
        true
    }

    fn retire(&self) {
        self.peer.retire();
        self.connection.wake_by_ref();
    }
}

/// When the first of a connection's two certificates expires.
pub(super) fn expiry(identities: &Authenticated) -> Instant {
    Instant::now() + remaining(identities)
}

fn remaining(identities: &Authenticated) -> Duration {
    // `not_after` is the last valid second.
    Duration::from_secs(identities.not_after.saturating_add(1)).saturating_sub(since_epoch())
}

fn since_epoch() -> Duration {
    let now = SystemTime::now();
    now.duration_since(UNIX_EPOCH).unwrap_or_default()
}
