//! The connection limit of a port, and the client that each connection belongs to.
//!
//! A client is known only after its handshake and its first call, and may share its address with
//! others. So a port at its limit keeps accepting, into a headroom, and *sheds* the connections of
//! the client that has the most. Only while the headroom is full does the listen backlog wait.

mod table;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

pub(crate) use self::table::ClientKey;
use self::table::{Owner, Table};
use crate::greedy::{self, Resource};

/// How long a shed connection lingers. Its descriptor is needed, and its client may never close.
pub(crate) const SHED_LINGER: Duration = Duration::from_millis(50);
/// The headroom is a quarter of the descriptors, up to this many.
const HEADROOM_MAX: usize = 512;
/// How often a port without a free descriptor looks for connections to shed.
const SHED_INTERVAL: Duration = Duration::from_millis(25);

/// The connections of one port.
#[derive(Debug)]
pub(crate) struct Clients {
    descriptors: Arc<Semaphore>,
    /// `None` without a limit.
    limit: Option<usize>,
    last_id: AtomicU64,
    table: Mutex<Table<Arc<ClientConnection>>>,
}

impl Default for Clients {
    fn default() -> Self {
        Self::with_limit(Semaphore::MAX_PERMITS, None)
    }
}

impl Clients {
    /// For a port that may use this many descriptors.
    pub(crate) fn new(descriptors: usize) -> Self {
        let descriptors = descriptors.min(Semaphore::MAX_PERMITS);
        let headroom = (descriptors / 4).min(HEADROOM_MAX);
        Self::with_limit(descriptors, Some(descriptors - headroom))
    }

    fn with_limit(descriptors: usize, limit: Option<usize>) -> Self {
        Self {
            descriptors: Arc::new(Semaphore::new(descriptors)),
            limit,
            last_id: AtomicU64::default(),
            table: Mutex::new(Table::new(limit.unwrap_or(usize::MAX))),
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// The permit to accept one connection, if there is a free descriptor.
    pub(crate) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.descriptors).try_acquire_owned().ok()
    }

    /// Sheds connections until there is a free descriptor. Cancel safe.
    pub(crate) async fn acquire(&self) -> OwnedSemaphorePermit {
        loop {
            if let Some(permit) = self.try_acquire() {
                return permit;
            }
            let excess = self.table.lock().take_excess(Instant::now());
            for connection in excess {
                connection.shed();
            }
            let acquiring = Arc::clone(&self.descriptors).acquire_owned();
            if let Ok(Ok(permit)) = timeout(SHED_INTERVAL, acquiring).await {
                return permit;
            }
        }
    }

    /// Counts a connection until the result is dropped.
    pub(crate) fn register(self: &Arc<Self>, address: IpAddr) -> Registration {
        let connection = Arc::new(ClientConnection {
            id: self.last_id.fetch_add(1, Ordering::Relaxed),
            address: address.to_canonical(),
            user: OnceLock::new(),
            is_http2: OnceLock::new(),
            has_waited: AtomicBool::default(),
            is_shed: AtomicBool::default(),
            shedding: Notify::new(),
            port: Arc::clone(self),
        });
        let (id, key) = (connection.id, connection.key());
        (self.table.lock()).insert(id, key, Arc::clone(&connection), Instant::now());
        Registration(connection)
    }
}

/// Keeps a connection in its port's table.
pub(crate) struct Registration(pub(crate) Arc<ClientConnection>);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.port.table.lock().remove(self.0.id);
    }
}

/// One connection, and what is known about its client.
pub(crate) struct ClientConnection {
    id: u64,
    address: IpAddr,
    user: OnceLock<Arc<str>>,
    is_http2: OnceLock<bool>,
    has_waited: AtomicBool,
    is_shed: AtomicBool,
    shedding: Notify,
    port: Arc<Clients>,
}

/// Omits the port, which lists this connection.
impl std::fmt::Debug for ClientConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.key().fmt(f)
    }
}

impl ClientConnection {
    pub(crate) fn key(&self) -> ClientKey {
        let user = self.user.get().cloned();
        ClientKey {
            owner: user.map_or(Owner::Address(self.address), Owner::User),
            is_http2: self.is_http2.get().copied(),
        }
    }

    /// The first name stays.
    pub(crate) fn set_user(&self, name: &str) {
        if self.user.get().is_none() && self.user.set(name.into()).is_ok() {
            self.port.table.lock().set_key(self.id, self.key());
        }
    }

    pub(crate) fn set_protocol(&self, is_http2: bool) {
        if self.is_http2.set(is_http2).is_ok() {
            self.port.table.lock().set_key(self.id, self.key());
        }
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.is_http2.get() == Some(&true)
    }

    /// Records that a call waits for a change. At the limit, that sheds this connection or another.
    pub(crate) fn start_waiting(&self) {
        if !self.has_waited.swap(true, Ordering::Relaxed) {
            let victim = self
                .port
                .table
                .lock()
                .start_waiting(self.id, Instant::now());
            victim.inspect(|it| it.shed());
        }
    }

    pub(crate) fn record_greedy(&self, resource: Resource) {
        greedy::record(
            resource,
            self.user.get().map(|it| &**it),
            Some(self.address),
        );
    }

    fn shed(&self) {
        self.record_greedy(Resource::Connections);
        self.is_shed.store(true, Ordering::SeqCst);
        self.shedding.notify_waiters();
    }

    pub(crate) fn is_shed(&self) -> bool {
        self.is_shed.load(Ordering::SeqCst)
    }

    /// Completes when this connection must close.
    pub(crate) async fn until_shed(&self) {
        let notified = self.shedding.notified();
        if !self.is_shed() {
            notified.await;
        }
    }

    /// The error for the calls that wait on a shed connection.
    pub(crate) fn refusal(&self) -> String {
        format!(
            "skein: the server is at its limit of {} client connections, and no client holds more \
             than this one; open fewer connections, or use another server",
            self.port.limit.unwrap_or_default()
        )
    }
}
