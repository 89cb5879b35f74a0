//! Keeps a connection on one worker when its client's address changes.
//!
//! The kernel chooses a worker's socket by address. A keyed hash of each connection id names the
//! worker that issued it, so the others can pass its datagrams on, and observers learn nothing.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, EndpointConfig, InvalidCid};
use tokio::sync::mpsc;

use crate::crypto::QUIC_VERSION;
use crate::socket::Datagram;

/// An id is random, followed by a tag that marks it as issued by this group of sockets.
const RANDOM_BYTES: usize = 8;
const ID_BYTES: usize = RANDOM_BYTES + 2;
/// The datagrams that may wait for another worker. Further ones are dropped.
const FORWARDED_MAX: usize = 1024;
/// Each worker sends at most one stateless reset in this time.
const RESET_INTERVAL: Duration = Duration::from_micros(100);
const LONG_HEADER: u8 = 0x80;

/// One socket's share of the connection ids at an address.
#[derive(Debug)]
pub struct Shard {
    pub(crate) steering: Steering,
    pub(crate) forwarded: mpsc::Receiver<Datagram>,
    reset_key: Arc<hmac::Key>,
}

#[derive(Debug, Clone)]
pub(crate) struct Steering {
    index: usize,
    hasher: RandomState,
    shards: Arc<[mpsc::Sender<Datagram>]>,
}

impl Shard {
    /// The shards of `count` sockets. A later process with the same `secret` can reset their
    /// connections, so no other node may have it (RFC 9000, 21.11).
    pub fn group(count: usize, address: SocketAddr, secret: &[u8]) -> Vec<Self> {
        let key = [secret, address.to_string().as_bytes()].concat();
        let reset_key = Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &key));
        let (senders, receivers): (Vec<_>, Vec<_>) =
            (0..count).map(|_| mpsc::channel(FORWARDED_MAX)).unzip();
        let first = Steering {
            index: 0,
            hasher: RandomState::new(),
            shards: senders.into(),
        };
        let shard = |(index, forwarded)| Self {
            steering: Steering {
                index,
                ..first.clone()
            },
            forwarded,
            reset_key: reset_key.clone(),
        };
        receivers.into_iter().enumerate().map(shard).collect()
    }

    pub(crate) fn endpoint_config(&self) -> EndpointConfig {
        let steering = self.steering.clone();
        let mut config = EndpointConfig::new(self.reset_key.clone());
        config
            .cid_generator(move || Box::new(steering.clone()))
            .supported_versions(vec![QUIC_VERSION])
            .grease_quic_bit(false)
            .min_reset_interval(RESET_INTERVAL);
        config
    }
}

impl Steering {
    fn owner(&self, id: &[u8]) -> usize {
        self.hasher.hash_one(id) as usize % self.shards.len()
    }

    fn tag(&self, id: &[u8]) -> [u8; 2] {
        (self.hasher.hash_one(id.get(..RANDOM_BYTES)) as u16).to_be_bytes()
    }

    /// Returns the datagram unless it belongs to another worker. Packets with a long header stay,
    /// because an address cannot change during the handshake (RFC 9000, 9).
    pub(crate) fn route(&self, datagram: Datagram) -> Option<Datagram> {
        let owner = match datagram.bytes.get(..=ID_BYTES)? {
            [first, id @ ..] if first & LONG_HEADER == 0 => self.owner(id),
            _ => self.index,
        };
        if owner == self.index {
            return Some(datagram);
        }
        let _ = self.shards[owner].try_send(datagram);
        None
    }
}

impl ConnectionIdGenerator for Steering {
    fn generate_cid(&mut self) -> ConnectionId {
        loop {
            let mut id: [u8; ID_BYTES] = rand::random();
            let tag = self.tag(&id);
            id[RANDOM_BYTES..].copy_from_slice(&tag);
            if self.owner(&id) == self.index {
                return ConnectionId::new(&id);
            }
        }
    }

    /// Decides whether an unknown id gets a stateless reset. Our own do not: after a migration, a
    /// late packet has a retired id, and ngtcp2 would accept the reset for its live connection.
    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        match id.ends_with(&self.tag(id)) {
            true => Err(InvalidCid),
            false => Ok(()),
        }
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
