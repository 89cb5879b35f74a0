//! Detects that a full disk has stopped the store, and waits for space to restart it.

use std::io;
use std::time::Duration;

use store_disk::is_disk_full;

use super::Store;
use crate::config::StoreConfig;
use crate::status::Role;

/// The interval between checks for free disk space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The log needs one segment immediately and another soon after.
const SEGMENTS_NEEDED: u64 = 2;

impl Store {
    /// Resolves when the store has stopped because the disk is too full for the log, and never
    /// otherwise.
    pub async fn stopped_by_full_disk(&self) {
        let mut status = self.status_watch();
        let stopped = status.wait_for(|status| status.role == Role::Stopped);
        let stopped = stopped.await.is_ok();
        if !stopped || !self.log_failure().is_some_and(|error| is_disk_full(&error)) {
            std::future::pending().await
        }
    }
}

impl StoreConfig {
    /// Whether the disk has enough free space for the log of a store with these settings.
    pub async fn has_disk_space(&self) -> bool {
        let (data, bytes) = (self.data.clone(), SEGMENTS_NEEDED * self.wal.segment_bytes);
        let checked = tokio::task::spawn_blocking(move || data.has_space(bytes)).await;
        checked
            .unwrap_or_else(|join_error| Err(io::Error::other(join_error)))
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to check for free disk space");
                false
            })
    }

    /// Waits until [`Self::has_disk_space`] is true.
    pub async fn wait_for_disk_space(&self) {
        while !self.has_disk_space().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
