//! The list of connected clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

use crate::message::{Nack, Protocol};
use crate::session::Progress;
use crate::source::ClientInfo;

/// A connected client, and how far it has got.
#[derive(Debug, Clone)]
pub struct ClientStatus {
    /// What the client says about itself.
    pub info: ClientInfo,
    /// The address that it connected from.
    pub address: Option<SocketAddr>,
    /// Its authenticated identity.
    pub identity: Option<String>,
    /// The protocol variant of its stream.
    pub protocol: Protocol,
    /// When its stream began.
    pub connected_at: SystemTime,
    /// The last config revision that it accepted in full.
    pub revision: Option<i64>,
    /// Whether it has accepted everything, including the current endpoints.
    pub is_synced: bool,
    /// The rejections that still apply, at most one per type.
    pub nacks: Vec<Nack>,
    /// The names of the listeners that it has accepted.
    pub listeners: Arc<[Arc<str>]>,
}

/// Each client has its own lock, so that streams do not contend when they all report an update.
type SharedStatus = Arc<Mutex<ClientStatus>>;

#[derive(Clone)]
pub(crate) struct Clients {
    by_arrival: Arc<Mutex<BTreeMap<u64, SharedStatus>>>,
    count: Gauge,
}

impl Clients {
    pub(crate) fn new(count: Gauge) -> Self {
        Self {
            by_arrival: Arc::default(),
            count,
        }
    }

    pub(crate) fn list(&self) -> Vec<ClientStatus> {
        let all: Vec<_> = self.by_arrival.lock().values().cloned().collect();
        all.iter().map(|status| status.lock().clone()).collect()
    }

    pub(crate) fn add(&self, status: ClientStatus) -> Registration {
        let status = Arc::new(Mutex::new(status));
        let mut all = self.by_arrival.lock();
        let key = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(key, status.clone());
        self.count.inc();
        Registration {
            clients: self.clone(),
            key,
            status,
        }
    }
}

/// Keeps a client listed until it is dropped.
pub(crate) struct Registration {
    clients: Clients,
    key: u64,
    status: SharedStatus,
}

impl Registration {
    pub(crate) fn report(&self, progress: Progress) {
        let mut status = self.status.lock();
        status.revision = progress.revision;
        status.is_synced = progress.is_synced;
        status.nacks = progress.nacks;
    }

    pub(crate) fn report_listeners(&self, names: Arc<[Arc<str>]>) {
        self.status.lock().listeners = names;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.clients.by_arrival.lock().remove(&self.key);
        self.clients.count.dec();
    }
}
