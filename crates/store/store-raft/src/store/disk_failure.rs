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
    /// Resolves when the store has stopped because of its disk, and never otherwise.
    pub async fn stopped_by_disk(&self) {
        let mut status = self.status_watch();
        let stopped = status.wait_for(|status| status.role == Role::Stopped);
        let fatal = stopped.await.ok().and_then(|status| status.fatal.clone());
        if self.log_failure().is_none() && !fatal.is_some_and(|it| mentions_device_error(&it)) {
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
