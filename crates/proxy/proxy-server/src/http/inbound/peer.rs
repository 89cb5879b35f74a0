//! The caller on a connection to the service port, and whether it may still make calls.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::{Caller, PortRef, ResourceName, Service, ServicePort};
use tls::service::{Authenticated, ServiceId};
use tokio::time::Instant;

use crate::context::Worker;
use crate::http::forward::CallerHeaders;
use crate::stats::calls::CallCounters;
use crate::stats::instances::InstanceState;

/// How long after a GOAWAY the requests that were already on their way are served.
const RETIRE_GRACE: Duration = Duration::from_secs(5);

/// What all calls on one connection share.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) caller: Caller,
    /// The instance that the connection's server name selected.
    pub(crate) instance: Arc<InstanceState>,
    /// The port that it selected; `None` for the default port.
    port: Option<PortRef>,
    pub(crate) counters: CallCounters,
    pub(super) headers: CallerHeaders,
    /// Later requests are refused: a certificate has expired, or the connection was retired.
    accepts_until: Cell<Instant>,
    is_retired: Cell<bool>,
    /// Why one side has lost its identity.
    revocation: OnceCell<String>,
}

impl Peer {
    /// `expires` is when the first of the two certificates does.
    pub(crate) fn new(
        worker: &Worker,
        identities: &Authenticated,
        instance: Arc<InstanceState>,
        port: Option<u16>,
        expires: Instant,
    ) -> Self {
        let caller = match &identities.peer.id {
            ServiceId::Service { namespace, name } => Caller::Service(ResourceName {
                namespace: namespace.clone(),
                name: name.clone(),
            }),
            ServiceId::Edge => Caller::Edge,
            ServiceId::Forward => Caller::Forward,
        };
        Self {
            counters: (worker.calls).counters(
                &caller,
                &instance.service,
                &instance.calls,
                worker.index,
            ),
            headers: CallerHeaders::new(identities),
            caller,
            instance,
            port: port.map(PortRef::Number),
            accepts_until: Cell::new(expires),
            is_retired: Cell::new(false),
            revocation: OnceCell::new(),
        }
    }

    /// The port that the calls are for, if this version of the Service has it.
    pub(super) fn port<'a>(&self, service: &'a Service) -> Option<&'a ServicePort> {
        service.find_port(self.port.as_ref())
    }

    /// Whether a request that arrives at `now` is served.
    pub(crate) fn accepts_requests(&self, now: Instant) -> bool {
        now < self.accepts_until.get() && self.revocation.get().is_none()
    }

    /// Whether the caller's node should be told to use another connection.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.get()
    }

    /// Stops accepting requests soon. Calls in flight continue.
    pub(crate) fn retire(&self) {
        self.is_retired.set(true);
        (self.accepts_until).update(|until| until.min(Instant::now() + RETIRE_GRACE));
    }

    /// Stops accepting requests now. Calls in flight end when they are next woken.
    pub(crate) fn revoke(&self, reason: String) {
        self.retire();
        self.revocation.get_or_init(|| reason);
    }

    pub(super) fn revocation(&self) -> Option<&str> {
        self.revocation.get().map(String::as_str)
    }
}
