//! The connections to the servers. Callers ask for them, and one task dials and drives them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::unfold;
use mesh_identity::Trust;
use model::HostPort;
use parking_lot::Mutex;
use rpc::Session;
use tls::{Dialer, MeshCredentials, PeerCertificate, ServerCheck};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::budget::Budget;
use crate::dial::{CONNECT_TIMEOUT, DialError, dial};
use crate::relayed::{RelayedCall, RelayedCalls};
use crate::table::{Server, Table};

/// How long a server may be silent before the next is tried beside it.
pub(crate) const STAGGER: Duration = Duration::from_millis(250);

/// A node's connections to the servers' client ports. Clones share them.
#[derive(Debug, Clone)]
pub struct ServerLink(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    tls: Arc<MeshCredentials>,
    trust: watch::Receiver<Arc<Trust>>,
    fallbacks: Vec<HostPort>,
    redirects: Mutex<BTreeMap<HostPort, HostPort>>,
    table: watch::Sender<Table>,
    budget: Mutex<Budget>,
    relayed_calls: Mutex<RelayedCalls>,
}

/// Occupies a server's entry in the table, from the start of a dial until it is dropped.
struct Attempt {
    link: ServerLink,
    number: u64,
    server: HostPort,
    peer: Arc<OnceLock<PeerCertificate>>,
}

impl ServerLink {
    /// A link to the servers in `trust`, and to `fallbacks` when those fail.
    pub fn new(
        tls: Arc<MeshCredentials>,
        trust: watch::Receiver<Arc<Trust>>,
        fallbacks: Vec<HostPort>,
    ) -> Self {
        let burst = trust.borrow().servers.len() + fallbacks.len();
        let link = Self(Arc::new(Shared {
            tls,
            trust,
            fallbacks,
            redirects: Mutex::default(),
            table: watch::Sender::default(),
            budget: Mutex::new(Budget::new(burst)),
            relayed_calls: Mutex::new(RelayedCalls::new()),
        }));
        link.update_addresses();
        link
    }

    /// Dials `address` in place of `server`, as a server behind NAT must to reach itself.
    pub fn redirect(&self, server: HostPort, address: HostPort) {
        self.0.redirects.lock().insert(server, address);
    }

    /// Does all I/O of the link. Never returns; dropping it closes the connections.
    pub async fn run(self) {
        let attempts = unfold((self.clone(), None), |(link, previous)| async move {
            let attempt = link.next_attempt(previous).await;
            let number = Some(attempt.number);
            Some((attempt, (link, number)))
        });
        let follow_trust = async {
            let mut trust = self.watch_trust();
            while trust.changed().await.is_ok() {
                self.update_addresses();
            }
        };
        tokio::join!(
            follow_trust,
            attempts.for_each_concurrent(None, Attempt::run)
        );
    }

    /// The addresses in the order of fail-over: connected servers first, and fallbacks last.
    pub fn servers(&self) -> Vec<HostPort> {
        let table = self.table().borrow();
        let mut servers = Vec::from_iter(&table.servers);
        servers.sort_by_cached_key(|it| (it.is_fallback, it.session().is_none()));
        servers.iter().map(|it| it.address.clone()).collect()
    }

    /// The open connection to `server`, or else the outcome of the next dial. Callers share that
    /// dial, and it outlives them.
    pub async fn connect(&self, server: &HostPort) -> Result<Session, DialError> {
        let (mut before, mut queue_length) = (None, 0);
        self.table().send_if_modified(|table| {
            before = table.get(server).map(|it| it.outcomes);
            queue_length = table.servers.len() as u32;
            table.queue(server)
        });
        let is_settled = |it: &Server| it.session().is_some() || Some(it.outcomes) != before;
        let settled = self.until(|table| table.get(server).is_none_or(is_settled));
        let settled = timeout(CONNECT_TIMEOUT + self.period() * queue_length, settled).await;
        settled.map_err(|_| DialError::TimedOut)?;
        let table = self.table().borrow();
        let entry = table.get(server);
        entry.and_then(Server::session).cloned().ok_or_else(|| {
            let error = entry.and_then(|it| it.error.clone());
            error.unwrap_or_else(|| DialError::Unreachable("the connection closed".to_owned()))
        })
    }

    /// The number of dials so far.
    pub fn dials(&self) -> u64 {
        self.table().borrow().dials
    }

    /// Whether the last dial of some server ended with [`DialError::Handshake`].
    pub fn has_failed_handshake(&self) -> bool {
        let has_failed = |it: &Server| matches!(it.error, Some(DialError::Handshake(_)));
        self.table().borrow().servers.iter().any(has_failed)
    }

    /// The permit for a call whose response another process may leave unread. `None` at the limit.
    pub fn admit_relayed_call(&self, service: &str) -> Option<RelayedCall> {
        self.0.relayed_calls.lock().admit(service)
    }

    pub(crate) fn table(&self) -> &watch::Sender<Table> {
        &self.0.table
    }

    pub(crate) fn period(&self) -> Duration {
        let nodes = self.mesh_size();
        self.0.budget.lock().period(nodes)
    }

    fn watch_trust(&self) -> watch::Receiver<Arc<Trust>> {
        self.0.trust.clone()
    }

    fn mesh_size(&self) -> u32 {
        self.0.trust.borrow().mesh_size
    }

    fn update_addresses(&self) {
        let listed = Vec::from_iter(self.0.trust.borrow().client_addresses().cloned());
        self.table()
            .send_modify(|it| it.set_addresses(&listed, &self.0.fallbacks));
    }

    async fn until(&self, condition: impl FnMut(&Table) -> bool) {
        // `self` keeps the sender alive.
        let _ = self.table().subscribe().wait_for(condition).await;
    }

    async fn next_attempt(&self, previous: Option<u64>) -> Attempt {
        if let Some(previous) = previous {
            let finished = self.until(|table| !table.is_dialing(previous));
            let _ = timeout(STAGGER.max(self.period()), finished).await;
        }
        loop {
            self.until(|table| table.servers.iter().any(Server::is_queued))
                .await;
            let (now, nodes) = (Instant::now(), self.mesh_size());
            let at = self.0.budget.lock().reserve(now, nodes, rand::random());
            sleep_until(at).await;
            let mut started = None;
            self.table().send_modify(|it| started = it.start_dial());
            if let Some((number, server)) = started {
                return Attempt {
                    link: self.clone(),
                    number,
                    server,
                    peer: Arc::default(),
                };
            }
        }
    }
}

impl Attempt {
    async fn run(self) {
        let mut trust = self.link.watch_trust();
        let mut connection = pin!(self.dial_and_drive());
        while self.is_trusted() {
            tokio::select! {
                () = &mut connection => return,
                Ok(()) = trust.changed() => {}
            }
        }
    }

    /// A connection outlives certificates, but not its server's address or identity.
    fn is_trusted(&self) -> bool {
        let trust = self.link.0.trust.borrow();
        let mut addresses = trust.client_addresses().chain(&self.link.0.fallbacks);
        addresses.any(|it| *it == self.server)
            && self
                .peer
                .get()
                .is_none_or(|it| trust.check_server(it).is_ok())
    }

    async fn dial_and_drive(&self) {
        let (shared, started) = (&self.link.0, Instant::now());
        let redirect = shared.redirects.lock().get(&self.server).cloned();
        let address = redirect.as_ref().unwrap_or(&self.server);
        let (result, driver) = match Box::pin(dial(address, self.dialer())).await {
            Ok((session, driver)) => (Ok(session), Some(driver)),
            Err(error) => (Err(error), None),
        };
        match &result {
            Ok(_) => shared.budget.lock().record_success(started.elapsed()),
            Err(DialError::TimedOut) => shared.budget.lock().record_stall(),
            Err(_) => {}
        }
        shared.table.send_modify(|table| {
            table.finish_dial(self.number, result);
            // In one step, so that no caller queues this server again ahead of the others.
            if driver.is_none() {
                table.close(self.number);
            }
        });
        if let Some(driver) = driver {
            driver.await;
        }
    }

    fn dialer(&self) -> Dialer {
        let (trust, seen) = (self.link.watch_trust(), Arc::clone(&self.peer));
        let check: ServerCheck = Arc::new(move |peer: &PeerCertificate| {
            let _ = seen.set(peer.clone());
            let listing = trust.borrow().check_server(peer);
            listing.map(drop).map_err(|error| error.to_string())
        });
        Dialer::mesh(Arc::clone(&self.link.0.tls), check)
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.link.table().send_modify(|it| it.close(self.number));
    }
}
