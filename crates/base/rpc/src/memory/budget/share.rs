//! The part of a port's capacity for responses that all connections of one client may take.
//!
//! A client's further responses wait in its own queue, so slow readers delay only themselves.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use super::{PortBudget, SWEEP_INTERVAL};
use crate::clients::{ClientConnection, ClientKey};
use crate::greedy::Resource;

/// Smaller responses have a share of their own. A command such as `skein doctor` then works beside
/// slow readers that it cannot be told from.
const LARGE_BYTES_MIN: u32 = 256 << 10;
/// A full share is stuck once no response has entered or left it for this long.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The shares that are in use, by client and by whether they are for large responses.
pub(super) type Shares = Mutex<BTreeMap<(ClientKey, bool), Weak<Share>>>;

#[derive(Debug)]
pub(super) struct Share {
    capacity: Arc<Semaphore>,
    last_moved: Mutex<Instant>,
}

/// What a response does while its client's share is stuck.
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
        *self.share.last_moved.lock() = Instant::now();
    }
}

impl PortBudget {
    /// `None` if the response is refused.
    pub(super) async fn acquire_share(
        &self,
        client: &ClientConnection,
        bytes: u32,
        when_stuck: WhenStuck,
    ) -> Option<SharePermit> {
        let share = self.share(client.key(), bytes >= LARGE_BYTES_MIN);
        let mut acquiring = pin!(Arc::clone(&share.capacity).acquire_many_owned(bytes));
        let _permit = loop {
            tokio::select! {
                biased;
                permit = &mut acquiring => break permit.ok()?,
                () = sleep(SWEEP_INTERVAL) => {
                    self.registry().full_shares.insert(client.key());
                    self.sweep(false);
                }
            }
            if share.last_moved.lock().elapsed() >= STUCK_AFTER {
                client.record_greedy(Resource::Memory);
                if when_stuck == WhenStuck::Refuse {
                    return None;
                }
            }
        };
        *share.last_moved.lock() = Instant::now();
        Some(SharePermit { _permit, share })
    }

    fn share(&self, client: ClientKey, is_large: bool) -> Arc<Share> {
        let (mut shares, key) = (self.shares.lock(), (client, is_large));
        shares.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let eighths = if is_large { 6 } else { 1 };
            let bytes = self.limits.port_unread as usize / 8 * eighths;
            let share = Arc::new(Share {
                capacity: Arc::new(Semaphore::new(bytes)),
                last_moved: Mutex::new(Instant::now()),
            });
            shares.retain(|_, it| it.strong_count() > 0);
            shares.insert(key, Arc::downgrade(&share));
            share
        })
    }
}
