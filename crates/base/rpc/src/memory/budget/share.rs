//! The part of a port's capacity for responses that one connection, or all of one client's, may take.
//!
//! Further responses wait in the share's own queue, so slow readers delay only themselves.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::{ConnectionState, PortBudget, STALLED_SWEEPS_MAX, SWEEP_INTERVAL};
use crate::clients::{ClientConnection, ClientKey};

/// Smaller responses have a share of their own. A command such as `skein doctor` then works beside
/// slow readers that it cannot be told from.
const LARGE_BYTES_MIN: u32 = 256 << 10;
/// A full share is stuck once it has not moved for this many sweeps. Stalled readers are evicted
/// before that, so they cause no refusal.
const STUCK_SWEEPS: u64 = STALLED_SWEEPS_MAX as u64 + 1;
/// A share also moves when its size divided by this has been read. Concurrent responses finish
/// together, so none may finish for a long time although the client reads quickly.
const MOVE_DIVISOR: usize = 8;

/// The shares that are in use, by client and by whether they are for large responses.
pub(super) type Shares = Mutex<BTreeMap<(ClientKey, bool), Weak<Share>>>;

#[derive(Debug)]
pub(super) struct Share {
    capacity: Arc<Semaphore>,
    size: usize,
    /// A response has entered or left since the last check.
    has_moved: AtomicBool,
    /// The bytes that were read since sweep `moved_at`.
    read: AtomicUsize,
    moved_at: AtomicU64,
}

/// What a response does while its share is stuck.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenStuck {
    Wait,
    Refuse,
}

#[derive(Debug)]
pub(super) struct SharePermit {
    _permit: OwnedSemaphorePermit,
    share: Arc<Share>,
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        self.share.record_move();
    }
}

impl Share {
    pub(super) fn new(size: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity: Arc::new(Semaphore::new(size)),
            size,
            has_moved: AtomicBool::default(),
            read: AtomicUsize::default(),
            moved_at: AtomicU64::default(),
        })
    }

    pub(super) fn record_read(&self, bytes: usize) {
        self.read.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn record_move(&self) {
        self.has_moved.store(true, Ordering::Relaxed);
    }

    fn is_stuck(&self, sweep: u64) -> bool {
        let has_read = self.read.load(Ordering::Relaxed) >= self.size / MOVE_DIVISOR;
        if self.has_moved.swap(false, Ordering::Relaxed) || has_read {
            self.read.store(0, Ordering::Relaxed);
            self.moved_at.store(sweep, Ordering::Relaxed);
        }
        sweep.saturating_sub(self.moved_at.load(Ordering::Relaxed)) >= STUCK_SWEEPS
    }

    /// Waits for `bytes`, or until `refusal` completes.
    async fn acquire(
        self: Arc<Self>,
        bytes: u32,
        refusal: impl Future<Output = ()>,
    ) -> Option<SharePermit> {
        let acquiring = Arc::clone(&self.capacity).acquire_many_owned(bytes);
        let _permit = tokio::select! {
            biased;
            permit = acquiring => permit.ok()?,
            () = refusal => return None,
        };
        self.record_move();
        Some(SharePermit {
            _permit,
            share: self,
        })
    }
}

impl ConnectionState {
    /// Takes `bytes` of this connection's own share. `None` if the response is refused.
    pub(super) async fn acquire_own_share(
        &self,
        bytes: u32,
        when_stuck: WhenStuck,
    ) -> Option<SharePermit> {
        let refusal = async {
            if when_stuck == WhenStuck::Wait {
                return std::future::pending().await;
            }
            loop {
                sleep(SWEEP_INTERVAL).await;
                let sweep = self.port.sweep(false);
                // Responses that still wait for other capacity are not this connection's doing.
                if self.unread.load(Ordering::Relaxed) == 0 {
                    self.share.record_move();
                }
                if self.share.is_stuck(sweep) {
                    return self.record_greedy();
                }
            }
        };
        Arc::clone(&self.share).acquire(bytes, refusal).await
    }

    /// Takes `bytes` of the share of `client`. `None` if the response is refused.
    pub(super) async fn acquire_client_share(
        &self,
        client: &ClientConnection,
        bytes: u32,
        when_stuck: WhenStuck,
    ) -> Option<SharePermit> {
        let share = self.port.share(client.key(), bytes >= LARGE_BYTES_MIN);
        if bytes >= LARGE_BYTES_MIN {
            *self.client_share.lock() = Arc::downgrade(&share);
        }
        let refusal = async {
            loop {
                sleep(SWEEP_INTERVAL).await;
                self.port.registry().full_shares.insert(client.key());
                if share.is_stuck(self.port.sweep(false)) {
                    self.record_greedy();
                    if when_stuck == WhenStuck::Refuse {
                        return;
                    }
                }
            }
        };
        Arc::clone(&share).acquire(bytes, refusal).await
    }
}

impl PortBudget {
    fn share(&self, client: ClientKey, is_large: bool) -> Arc<Share> {
        let (mut shares, key) = (self.shares.lock(), (client, is_large));
        shares.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let eighths = if is_large { 6 } else { 1 };
            let share = Share::new(self.limits.port_unread as usize / 8 * eighths);
            shares.retain(|_, it| it.strong_count() > 0);
            shares.insert(key, Arc::downgrade(&share));
            share
        })
    }
}
