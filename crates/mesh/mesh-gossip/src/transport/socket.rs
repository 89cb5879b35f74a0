//! The encrypted UDP socket between chitchat and the network.
//!
//! It fragments and seals outgoing messages, opens and reassembles incoming ones, and counts drops.
//! The only queues are the kernel's socket buffer (gossip repeats what overflows) and bounded ones
//! for rejects, pongs and suspects.

use std::collections::{HashSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use parking_lot::Mutex;
use tokio::io::ReadBuf;
use tokio::sync::{Notify, mpsc, watch};

use crate::cell::CellId;
use crate::clock;
use crate::crypto::datagram::{self, BootId, DATAGRAM_MAX, Datagram, Nonce, OpenError};
use crate::crypto::keys::{KeyId, KeyRing};
use crate::crypto::replay::ReplayFilter;
use crate::metrics::{DropReason, GossipMetrics};
use crate::transport::fragment::{MESSAGE_MAX, Reassembler, Reassembly, split};
use crate::transport::network::DatagramSocket;
use crate::transport::ping::{IncarnationId, PingMessage};
use crate::transport::rate_limit::TokenBucket;
use crate::transport::return_paths::{ANNOUNCEMENT, ReturnPaths};

/// Capacity of the reject queue. Further rejects are dropped, since one is enough.
const REJECTS_MAX: usize = 8;

/// Maximum number of pongs, and of suspects, that wait for the failure detector. Further ones are
/// dropped.
const HEARD_MAX: usize = 4096;

/// A reject must match one of this many most recently sent datagrams.
const REJECT_WINDOW: u64 = 4096;

/// Until a peer is heard, the destinations of this many recent datagrams are remembered. A reject
/// of an older one is attributed to its source address.
const DESTINATIONS_MAX: usize = 256;

/// Rate limit for rejects: a burst of this many, then one per [`REJECT_INTERVAL`]. Probes have a
/// budget of their own, because a removed node that keeps running uses up the other.
const REJECT_BURST: u32 = 20;
const REJECT_INTERVAL: Duration = Duration::from_millis(100);

/// Rate limit for logging dropped datagrams: a burst of this many, then one per [`LOG_INTERVAL`].
const LOG_BURST: u32 = 3;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum encoded size of this node's digest (about 1,050 nodes).
///
/// Responding with a larger digest would overflow chitchat's message, because it subtracts the
/// digest size from 65,507 unchecked. Incoming `Syn` messages are dropped instead, so gossip stops
/// once every node's digest is this large. Just below the limit heartbeats still propagate, and
/// values only as space allows.
const DIGEST_MAX: usize = 60 * 1024;

const SOCKET_RETRY_DELAY: Duration = Duration::from_millis(50);

const FRAGMENTS_PER_YIELD: usize = 16;

/// A datagram that was sent outside gossip, and without its keys. It is not authenticated.
#[derive(Debug, Clone)]
pub struct Beacon {
    /// Its source address.
    pub from: SocketAddr,
    /// What was passed to [`Gossip::send_beacon`](crate::Gossip::send_beacon).
    pub payload: Vec<u8>,
}

/// What has arrived for the failure detector.
#[derive(Debug, Default)]
pub(crate) struct Heard {
    pub(crate) pongs: HashSet<IncarnationId>,
    pub(crate) suspects: HashSet<IncarnationId>,
}

/// The state that outlives an engine restart: the socket, the keys and the nonce counter.
#[derive(Debug)]
pub(crate) struct Link {
    socket: Box<dyn DatagramSocket>,
    keys: Mutex<KeyRing>,
    /// The running engine's incarnation, for which pings are answered.
    incarnation: Mutex<Option<IncarnationId>>,
    for_detector: Mutex<Heard>,
    pub(crate) return_paths: Mutex<ReturnPaths>,
    /// Notified when suspects have arrived.
    pub(crate) suspected: Notify,
    boot: BootId,
    datagrams: AtomicU64,
    messages: AtomicU32,
    heard: AtomicBool,
    /// By datagram counter. A node that listens on a wildcard may reply from another address than
    /// the one that was called, so the source of a reject does not identify the seed.
    destinations: Mutex<VecDeque<(u64, SocketAddr)>>,
    rejects: mpsc::Sender<SocketAddr>,
    /// Only the latest is kept, because senders repeat them.
    pub(crate) beacons: watch::Sender<Option<Beacon>>,
    counters: GossipMetrics,
}

impl Link {
    /// Wraps `socket`. The returned channel yields the address of each node that rejected our key.
    pub(crate) fn new(
        socket: impl DatagramSocket,
        keys: KeyRing,
        counters: GossipMetrics,
    ) -> (Arc<Self>, mpsc::Receiver<SocketAddr>) {
        let (rejects, rejected) = mpsc::channel(REJECTS_MAX);
        let link = Self {
            socket: Box::new(socket),
            keys: Mutex::new(keys),
            incarnation: Mutex::default(),
            for_detector: Mutex::default(),
            return_paths: Mutex::default(),
            suspected: Notify::new(),
            boot: BootId(rand::random()),
            datagrams: AtomicU64::new(0),
            messages: AtomicU32::new(0),
            heard: AtomicBool::new(false),
            destinations: Mutex::default(),
            rejects,
            beacons: watch::Sender::default(),
            counters,
        };
        (Arc::new(link), rejected)
    }

    /// Whether a datagram with a known key has ever been received.
    pub(crate) fn has_heard(&self) -> bool {
        self.heard.load(Ordering::Relaxed)
    }

    pub(crate) fn set_keys(&self, keys: KeyRing) {
        *self.keys.lock() = keys;
    }

    fn keys(&self) -> KeyRing {
        self.keys.lock().clone()
    }

    pub(crate) fn set_incarnation(&self, id: IncarnationId) {
        *self.incarnation.lock() = Some(id);
    }

    /// What has arrived since the last call.
    pub(crate) fn take_heard(&self) -> Heard {
        std::mem::take(&mut self.for_detector.lock())
    }

    /// Sends a message of the failure detector without waiting. One that the socket cannot take is
    /// lost.
    pub(crate) fn send_ping(&self, to: SocketAddr, message: &PingMessage) {
        let destinations = self.return_paths.lock().destinations(to);
        for to in destinations {
            self.send_ping_once(to, message);
        }
    }

    fn send_ping_once(&self, to: SocketAddr, message: &PingMessage) {
        let number = self.messages.fetch_add(1, Ordering::Relaxed);
        let (keys, mut datagram) = (self.keys(), Vec::new());
        for (header, bytes) in split(number, &message.encode()) {
            datagram::seal(
                keys.primary(),
                self.next_nonce(),
                &[&header, bytes],
                &mut datagram,
            );
            self.record_send(self.socket.try_send_to(&datagram, to), to);
        }
    }

    pub(crate) fn send_beacon(&self, to: SocketAddr, payload: &[u8]) {
        self.record_send(self.socket.try_send_to(&datagram::beacon(payload), to), to);
    }

    fn receive_ping(&self, from: SocketAddr, message: PingMessage) {
        let local = *self.incarnation.lock();
        if let Some((to, response)) = local.and_then(|local| message.respond(local, from)) {
            return self.send_ping(to, &response);
        }
        let mut heard = self.for_detector.lock();
        match message {
            PingMessage::Pong(id) if heard.pongs.len() < HEARD_MAX => {
                heard.pongs.insert(id);
            }
            PingMessage::Suspects(ids) if heard.suspects.len() < HEARD_MAX => {
                heard.suspects.extend(ids);
                self.suspected.notify_one();
            }
            PingMessage::ForwardedPing(id, advertised) if id.generation == ANNOUNCEMENT => {
                let mut paths = self.return_paths.lock();
                paths.record(id.node, advertised, from, clock::now());
            }
            _ => {}
        }
    }

    fn next_nonce(&self) -> Nonce {
        Nonce {
            boot: self.boot,
            counter: self.datagrams.fetch_add(1, Ordering::Relaxed) + 1,
        }
    }

    /// Counts the outcome of a send, and returns whether it succeeded.
    fn record_send(&self, outcome: io::Result<usize>, to: SocketAddr) -> bool {
        match outcome {
            Ok(sent) => {
                self.counters.sent.inc();
                self.counters.sent_bytes.inc_by(sent as u64);
                true
            }
            Err(error) => {
                tracing::debug!(%to, %error, "gossip datagram not sent");
                self.counters.count_dropped(DropReason::Unsent, 1);
                false
            }
        }
    }

    async fn send(&self, to: SocketAddr, message: &[u8], datagram: &mut Vec<u8>) {
        let number = self.messages.fetch_add(1, Ordering::Relaxed);
        let keys = self.keys();
        for (index, (header, bytes)) in split(number, message).enumerate() {
            let nonce = self.next_nonce();
            datagram::seal(keys.primary(), nonce, &[&header, bytes], datagram);
            if !self.has_heard() {
                self.remember_destination(nonce.counter, to);
            }
            let outcome = poll_fn(|cx| self.socket.poll_send_to(cx, datagram, to)).await;
            if !self.record_send(outcome, to) {
                return;
            }
            if index % FRAGMENTS_PER_YIELD == FRAGMENTS_PER_YIELD - 1 {
                tokio::task::yield_now().await;
            }
        }
    }

    fn remember_destination(&self, counter: u64, to: SocketAddr) {
        let mut destinations = self.destinations.lock();
        if destinations.len() == DESTINATIONS_MAX {
            destinations.pop_front();
        }
        destinations.push_back((counter, to));
    }

    fn destination(&self, nonce: Nonce) -> Option<SocketAddr> {
        let destinations = self.destinations.lock();
        let found = destinations.iter().find(|(sent, _)| *sent == nonce.counter);
        found.map(|(_, to)| *to)
    }

    /// Whether `nonce` belongs to a datagram that this process sent recently.
    fn sent_recently(&self, nonce: Nonce) -> bool {
        let sent = self.datagrams.load(Ordering::Relaxed);
        nonce.boot == self.boot
            && (sent.saturating_sub(REJECT_WINDOW) + 1..=sent).contains(&nonce.counter)
    }
}

/// The chitchat transport of one cell. Every socket that it opens shares one link.
pub(crate) struct SealedTransport(pub(crate) Arc<Link>, pub(crate) CellId);

#[async_trait]
impl Transport for SealedTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(SealedSocket::new(Arc::clone(&self.0), self.1)))
    }
}

/// One engine instance's view of the link.
pub(crate) struct SealedSocket {
    link: Arc<Link>,
    cell: CellId,
    replay_filter: ReplayFilter,
    reassembler: Reassembler,
    reject_limit: TokenBucket,
    probe_limit: TokenBucket,
    log_limit: TokenBucket,
    /// Whether this node's digest exceeds [`DIGEST_MAX`].
    digest_too_large: bool,
    inbound: Box<[u8]>,
    outbound: Vec<u8>,
    message: Vec<u8>,
}

#[async_trait]
impl Socket for SealedSocket {
    /// Never fails: UDP may lose the datagram anyway.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.message.clear();
        self.cell.write_prefix(&mut self.message);
        message.serialize(&mut self.message);
        let length = self.message.len();
        if matches!(message, ChitchatMessage::Syn { .. }) {
            self.digest_too_large = length > DIGEST_MAX;
        }
        if length > MESSAGE_MAX {
            self.record_drop(DropReason::Oversized, to);
            return Ok(());
        }
        let destinations = self.link.return_paths.lock().destinations(to);
        for to in destinations {
            self.link.send(to, &self.message, &mut self.outbound).await;
        }
        Ok(())
    }

    /// Never fails. Cancel-safe: it only awaits before a datagram has been taken.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let mut buffer = ReadBuf::new(&mut self.inbound);
            match poll_fn(|cx| self.link.socket.poll_recv_from(cx, &mut buffer)).await {
                Ok(from) => {
                    let length = buffer.filled().len();
                    if let Some(message) = self.accept(length, from, clock::now()) {
                        return Ok((from, message));
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to receive on the gossip socket; retrying");
                    tokio::time::sleep(SOCKET_RETRY_DELAY).await;
                }
            }
        }
    }
}

impl SealedSocket {
    pub(crate) fn new(link: Arc<Link>, cell: CellId) -> Self {
        let now = clock::now();
        Self {
            link,
            cell,
            replay_filter: ReplayFilter::default(),
            reassembler: Reassembler::default(),
            reject_limit: TokenBucket::new(REJECT_BURST, REJECT_INTERVAL, now),
            probe_limit: TokenBucket::new(REJECT_BURST, REJECT_INTERVAL, now),
            log_limit: TokenBucket::new(LOG_BURST, LOG_INTERVAL, now),
            digest_too_large: false,
            // One extra byte, to detect oversized datagrams.
            inbound: vec![0; DATAGRAM_MAX + 1].into(),
            outbound: Vec::with_capacity(DATAGRAM_MAX),
            message: Vec::new(),
        }
    }

    /// Processes a datagram as if it had been received on the socket.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn inject(&mut self, datagram: &[u8], from: SocketAddr, now: Instant) {
        let length = datagram.len().min(self.inbound.len());
        self.inbound[..length].copy_from_slice(&datagram[..length]);
        self.accept(length, from, now);
    }

    /// Processes the first `length` bytes of `inbound`. Returns the message that they complete, if
    /// any.
    fn accept(&mut self, length: usize, from: SocketAddr, now: Instant) -> Option<ChitchatMessage> {
        self.link.counters.received.inc();
        self.link.counters.received_bytes.inc_by(length as u64);
        let expired = self.reassembler.expire(now);
        if expired > 0 {
            self.link
                .counters
                .count_dropped(DropReason::Incomplete, expired);
        }
        match datagram::parse_header(&self.inbound[..length]) {
            Some(Datagram::Sealed { key, nonce }) => match self
                .unseal(length, key, nonce, from, now)
            {
                Ok(message) => return message,
                Err(reason) => {
                    if reason == DropReason::UnknownKey && self.reject_limit.try_take(now).is_some()
                    {
                        self.reject(nonce, from);
                    }
                    self.record_drop(reason, from);
                }
            },
            Some(Datagram::Reject(nonce)) if self.link.sent_recently(nonce) => {
                let destination = self.link.destination(nonce).unwrap_or(from);
                // If the queue is full, it already holds a reject.
                let _ = self.link.rejects.try_send(destination);
            }
            Some(Datagram::Reject(_)) => self.record_drop(DropReason::StrayReject, from),
            Some(Datagram::Probe(nonce)) => {
                if self.probe_limit.try_take(now).is_some() {
                    self.reject(nonce, from);
                }
            }
            Some(Datagram::Beacon(payload)) => {
                self.link
                    .beacons
                    .send_replace(Some(Beacon { from, payload }));
            }
            None => self.record_drop(DropReason::Malformed, from),
        }
        None
    }

    fn unseal(
        &mut self,
        length: usize,
        key: KeyId,
        nonce: Nonce,
        from: SocketAddr,
        now: Instant,
    ) -> Result<Option<ChitchatMessage>, DropReason> {
        if nonce.boot == self.link.boot {
            return Err(DropReason::Own);
        }
        let fragment = datagram::open(&self.link.keys(), key, nonce, &mut self.inbound[..length])
            .map_err(|error| match error {
            OpenError::UnknownKey => DropReason::UnknownKey,
            OpenError::Forged => DropReason::Forged,
        })?;
        if !self.replay_filter.admit(nonce, now) {
            return Err(DropReason::Replayed);
        }
        self.link.heard.store(true, Ordering::Relaxed);
        let bytes = match self.reassembler.add(nonce.boot, fragment, now) {
            Reassembly::Complete(whole) => whole,
            Reassembly::Incomplete => return Ok(None),
            Reassembly::Invalid => return Err(DropReason::Misfit),
        };
        if let Some(message) = PingMessage::decode(&bytes) {
            self.link.receive_ping(from, message);
            return Ok(None);
        }
        let (cell, mut bytes) = CellId::split_prefix(&bytes);
        if cell != self.cell {
            return Err(DropReason::OtherCell);
        }
        let message =
            ChitchatMessage::deserialize(&mut bytes).map_err(|_| DropReason::Undecodable)?;
        if self.digest_too_large && matches!(message, ChitchatMessage::Syn { .. }) {
            return Err(DropReason::Crowded);
        }
        Ok(Some(message))
    }

    fn reject(&self, nonce: Nonce, to: SocketAddr) {
        // Does not wait: an unauthenticated sender must not be able to block gossip.
        if self
            .link
            .socket
            .try_send_to(&datagram::reject(nonce), to)
            .is_ok()
        {
            self.link.counters.rejects.inc();
        }
    }

    fn record_drop(&mut self, reason: DropReason, peer: SocketAddr) {
        self.link.counters.count_dropped(reason, 1);
        // It is normal for a node to be in its own seed list, and for former peers to call.
        if !matches!(reason, DropReason::Own | DropReason::OtherCell)
            && let Some(suppressed) = self.log_limit.try_take(clock::now())
        {
            tracing::warn!(?reason, %peer, suppressed, "gossip datagram dropped");
        }
    }
}
