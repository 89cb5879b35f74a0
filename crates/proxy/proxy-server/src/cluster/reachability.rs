//! Which addresses this node can reach, whatever the health of the application behind them.
//!
//! A slow connect, unacknowledged data or a probe that times out makes an address a suspect. It is
//! then dialled in the background until it responds, so no request has to test it. The cluster manager
//! takes unreachable endpoints out of service.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use proxy_config::compiled::{Endpoint, is_workload_ip};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// It allows one lost packet.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The least time between the starts of two dials of one address.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// The most first dials in flight, and the most repeated ones. Further dials wait for their turn.
const DIALS_MAX: usize = 128;
/// Data that arrived this long before a dial started still outweighs its failure.
const HEARD_MARGIN: Duration = Duration::from_millis(500);
/// How long a successful dial counts as proof.
const PROOF_TIME: Duration = Duration::from_secs(3);
/// How often the cluster manager is asked which unreachable addresses are still endpoints.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);
/// An address is forgotten when nothing has asked about it for this long.
const UNUSED_TIME: Duration = Duration::from_secs(35);

/// A set of addresses. Cheap to clone.
pub(crate) type Addresses = Arc<BTreeSet<SocketAddr>>;

/// What is known about an address that has been a suspect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Its first dial has not ended.
    Suspected,
    /// It has just accepted a connection.
    Accepting,
    /// It has just refused one, so its machine is there.
    Refusing,
    /// Dials fail, but established connections work, as with a full accept queue.
    NotAccepting,
    Unreachable,
}

impl Reach {
    /// What a connect that ended with `error` shows. `None` for a local error, which proves nothing.
    pub(crate) fn after_connect(error: Option<&io::Error>) -> Option<Self> {
        match error.map(io::Error::kind) {
            None => Some(Self::Accepting),
            Some(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) => Some(Self::Refusing),
            Some(
                ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable,
            ) => Some(Self::Unreachable),
            Some(_) => None,
        }
    }

    /// Whether the address is still being dialled.
    pub(crate) fn is_suspect(self) -> bool {
        !matches!(self, Self::Accepting | Self::Refusing)
    }
}

/// This node's view of which addresses it can reach. Clones share it.
#[derive(Clone, Default)]
pub struct Reachability(Arc<Shared>);

#[derive(Default)]
struct Shared {
    table: Mutex<Table>,
    has_new: Notify,
    observer: OnceLock<Box<dyn Fn(Addresses) + Send + Sync>>,
}

#[derive(Debug, Default)]
struct Table {
    suspects: BTreeMap<SocketAddr, Suspect>,
    /// The suspects that have no task yet.
    new: Vec<SocketAddr>,
    unreachable: Addresses,
}

/// Requests wait for the first dial of an address, so it does not queue behind those of dead machines.
struct Permits {
    first: Semaphore,
    repeated: Semaphore,
}

#[derive(Debug, Clone, Copy)]
struct Suspect {
    reach: Reach,
    /// When the last dial that had a result started.
    dialled: Instant,
    heard: Option<Instant>,
    used: Instant,
}

impl Reachability {
    /// The address that a connection to `endpoint` dials, unless it stays on this machine's sockets.
    pub(super) fn address_of(endpoint: &Endpoint) -> Option<SocketAddr> {
        let is_direct = endpoint.socket.is_none() && !is_workload_ip(endpoint.address.ip());
        let via = endpoint.instance.as_ref().map(|instance| instance.via);
        via.or_else(|| is_direct.then_some(endpoint.address))
    }

    /// Dials this TCP address in the background until it responds, or no cluster has it any more.
    pub fn suspect(&self, address: SocketAddr) {
        let mut table = self.0.table.lock();
        match table.suspects.get_mut(&address) {
            Some(suspect) => suspect.doubt(Instant::now()),
            None => self.add(&mut table, address),
        }
    }

    /// The addresses that neither respond to dials nor acknowledge anything.
    pub fn unreachable(&self) -> Arc<BTreeSet<SocketAddr>> {
        self.0.table.lock().unreachable.clone()
    }

    /// `None` unless the address has been a suspect recently.
    pub(crate) fn reach(&self, address: SocketAddr) -> Option<Reach> {
        Some(self.0.table.lock().suspects.get(&address)?.reach)
    }

    /// Whether any port of this address's machine is unreachable.
    pub(crate) fn has_unreachable_port(&self, address: SocketAddr) -> bool {
        let [first, last] = [0, u16::MAX].map(|port| SocketAddr::new(address.ip(), port));
        let table = self.0.table.lock();
        table.unreachable.range(first..=last).next().is_some()
    }

    /// Whether there is fresh proof that a server at the address is reachable. If nothing is known, dials it.
    pub(crate) fn confirm(&self, address: SocketAddr) -> bool {
        matches!(
            self.reach_or_dial(address),
            Reach::Accepting | Reach::NotAccepting
        )
    }

    /// Whether the latest dial of this TCP address has succeeded. `None` until it has ended. If nothing is
    /// known, dials it.
    pub fn accepts(&self, address: SocketAddr) -> Option<bool> {
        let reach = self.reach_or_dial(address);
        (reach != Reach::Suspected).then_some(reach == Reach::Accepting)
    }

    fn reach_or_dial(&self, address: SocketAddr) -> Reach {
        let mut table = self.0.table.lock();
        if let Some(suspect) = table.suspects.get(&address) {
            return suspect.reach;
        }
        self.add(&mut table, address);
        Reach::Suspected
    }

    /// Records that a connection to a suspect received something at `time`.
    pub(crate) fn note_heard(&self, address: SocketAddr, time: Instant) {
        self.edit(address, |suspect| suspect.hear(time));
    }

    /// Keeps a suspect from being forgotten.
    pub(crate) fn note_used(&self, address: SocketAddr) {
        self.edit(address, |suspect| suspect.used = Instant::now());
    }

    /// Passes the unreachable addresses to `observer` when they change, and regularly while there are
    /// any. It must arrange for [`Self::note_used`] to be called for those that are endpoints.
    pub(crate) fn observe(&self, observer: impl Fn(Addresses) + Send + Sync + 'static) {
        let _ = self.0.observer.set(Box::new(observer));
    }

    /// Makes the dials. One worker runs it.
    pub(crate) async fn run(self) {
        let permits = Rc::new(Permits {
            first: Semaphore::new(DIALS_MAX),
            repeated: Semaphore::new(DIALS_MAX),
        });
        let mut review = Instant::now() + REVIEW_INTERVAL;
        loop {
            for address in std::mem::take(&mut self.0.table.lock().new) {
                spawn_local(self.clone().settle(address, permits.clone()));
            }
            tokio::select! {
                () = self.0.has_new.notified() => {}
                () = sleep_until(review) => {
                    review = Instant::now() + REVIEW_INTERVAL;
                    let table = self.0.table.lock();
                    if !table.unreachable.is_empty() {
                        self.announce(&table);
                    }
                }
            }
        }
    }

    async fn settle(self, address: SocketAddr, permits: Rc<Permits>) {
        while let Some(reach) = self.keep_or_forget(address) {
            let permit = match reach {
                Reach::Suspected => permits.first.acquire().await,
                Reach::NotAccepting | Reach::Unreachable => permits.repeated.acquire().await,
                Reach::Accepting | Reach::Refusing => {
                    sleep(DIAL_INTERVAL).await;
                    continue;
                }
            };
            let started = Instant::now();
            let found = match timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await {
                Ok(connected) => Reach::after_connect(connected.err().as_ref()),
                Err(_) => Some(Reach::Unreachable),
            };
            drop(permit);
            if let Some(found) = found {
                self.edit(address, |suspect| suspect.record(started, found));
            }
            sleep_until(started + DIAL_INTERVAL).await;
        }
    }

    fn keep_or_forget(&self, address: SocketAddr) -> Option<Reach> {
        let mut table = self.0.table.lock();
        let suspect = *table.suspects.get(&address)?;
        if !suspect.is_expired(Instant::now()) {
            return Some(suspect.reach);
        }
        table.suspects.remove(&address);
        self.publish(&mut table, address, false);
        None
    }

    fn add(&self, table: &mut Table, address: SocketAddr) {
        table.suspects.insert(address, Suspect::new(Instant::now()));
        table.new.push(address);
        self.0.has_new.notify_one();
    }

    fn edit(&self, address: SocketAddr, change: impl FnOnce(&mut Suspect)) {
        let mut table = self.0.table.lock();
        if let Some(suspect) = table.suspects.get_mut(&address) {
            change(suspect);
            let is_unreachable = suspect.reach == Reach::Unreachable;
            self.publish(&mut table, address, is_unreachable);
        }
    }

    fn publish(&self, table: &mut Table, address: SocketAddr, is_unreachable: bool) {
        if table.unreachable.contains(&address) == is_unreachable {
            return;
        }
        let unreachable = Arc::make_mut(&mut table.unreachable);
        if is_unreachable {
            unreachable.insert(address);
            tracing::warn!(%address, "an endpoint is unreachable; new requests avoid it");
        } else {
            unreachable.remove(&address);
            if table.suspects.contains_key(&address) {
                tracing::info!(%address, "an endpoint is reachable again");
            }
        }
        self.announce(table);
    }

    /// Under the table's lock, so that the observer gets the sets in order.
    fn announce(&self, table: &Table) {
        if let Some(observer) = self.0.observer.get() {
            observer(table.unreachable.clone());
        }
    }
}

impl fmt::Debug for Reachability {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Reachability")
            .finish_non_exhaustive()
    }
}

impl Suspect {
    fn new(now: Instant) -> Self {
        Self {
            reach: Reach::Suspected,
            dialled: now,
            heard: None,
            used: now,
        }
    }

    fn doubt(&mut self, now: Instant) {
        self.used = now;
        if !self.reach.is_suspect() {
            self.reach = Reach::Suspected;
        }
    }

    fn record(&mut self, started: Instant, found: Reach) {
        self.dialled = started;
        self.reach = match found {
            Reach::Unreachable if self.was_heard() => Reach::NotAccepting,
            found => found,
        };
    }

    fn hear(&mut self, time: Instant) {
        self.heard = self.heard.max(Some(time));
        if self.reach == Reach::Unreachable && self.was_heard() {
            self.reach = Reach::NotAccepting;
        }
    }

    fn was_heard(&self) -> bool {
        self.heard
            .is_some_and(|heard| heard + HEARD_MARGIN >= self.dialled)
    }

    fn is_expired(&self, now: Instant) -> bool {
        match self.reach {
            Reach::Accepting | Reach::Refusing => now >= self.dialled + PROOF_TIME,
            _ => now >= self.used + UNUSED_TIME,
        }
    }
}
