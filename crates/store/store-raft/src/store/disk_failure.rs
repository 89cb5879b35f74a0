//! Detects that a full or failing disk has stopped the store, and waits until it is usable again.

use std::io;
use std::time::Duration;

use super::Store;
use crate::config::StoreConfig;
use crate::error::mentions_device_error;
use crate::status::Role;

/// The interval between checks of the disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The log needs one segment immediately and another soon after.
const SEGMENTS_NEEDED: u64 = 2;

impl Store {
    /// Whether the store has stopped because its log was deleted, moved or replaced. Its state may
    /// then exist only in memory, so it must not be reopened automatically.
    pub fn has_lost_log(&self) -> bool {
        self.inner.log.is_lost()
    }

    /// Resolves when the store has stopped because its disk is full or failing, and never otherwise.
    pub async fn stopped_by_disk(&self) {
        let mut status = self.status_watch();
        let stopped = status.wait_for(|status| status.role == Role::Stopped);
        let fatal = stopped.await.ok().and_then(|status| status.fatal.clone());
        let has_failed =
            self.log_failure().is_some() || fatal.is_some_and(|it| mentions_device_error(&it));
        if !has_failed || self.has_lost_log() {
            std::future::pending().await
        }
    }
}

impl StoreConfig {
    /// Whether the disk works, and has enough space for the log of a store with these settings.
    pub async fn is_disk_usable(&self) -> bool {
        let (data, bytes) = (self.data.clone(), SEGMENTS_NEEDED * self.wal.segment_bytes);
        let checked = host::spawn_disk_io(move || data.has_space(bytes)).await;
        checked
            .unwrap_or_else(|join_error| Err(io::Error::other(join_error)))
            .unwrap_or_else(|error| {
                tracing::debug!(%error, "the disk is not usable");
                false
            })
    }

    /// Waits until [`Self::is_disk_usable`] is true.
    pub async fn wait_for_disk(&self) {
        while !self.is_disk_usable().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
