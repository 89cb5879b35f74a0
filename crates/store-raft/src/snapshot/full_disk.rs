//! What is done about a full disk.
//!
//! Owns the patience. A snapshot can wait: the log has room of its own, so the store goes on meanwhile, and
//! an error would stop it. A log without room for its next file stops the store, which can be
//! started anew when there is some. Never makes room.

use std::future::Future;
use std::io;
use std::time::Duration;

use store_disk::is_disk_full;
use tokio::sync::watch;

use crate::config::StoreConfig;
use crate::status::Role;
use crate::store::Store;

/// Between two attempts to write a snapshot to a full disk.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Between two looks whether there is room for the log.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The log needs one file at once, and another before long.
const SEGMENTS_NEEDED: u64 = 2;

impl Store {
    /// Returns when this store has stopped because its log found no room; for ever while it has not.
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
    /// Whether a store that is started so would find room for its log.
    pub async fn has_disk_space(&self) -> bool {
        let (data, bytes) = (self.data.clone(), SEGMENTS_NEEDED * self.wal.segment_bytes);
        let checked = tokio::task::spawn_blocking(move || data.has_space(bytes)).await;
        checked
            .unwrap_or_else(|join_error| Err(io::Error::other(join_error)))
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot tell whether the disk has room");
                false
            })
    }

    /// Waits until it would.
    pub async fn wait_for_disk_space(&self) {
        while !self.has_disk_space().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Tries until there is room on the disk. Gives up when the store is gone.
pub(crate) async fn retry_while_full<T, F: Future<Output = io::Result<T>>>(
    pause: Duration,
    mut store: watch::Receiver<u64>,
    mut attempt: impl FnMut() -> F,
) -> io::Result<T> {
    loop {
        let error = match attempt().await {
            Err(error) if is_disk_full(&error) => error,
            result => return result,
        };
        tracing::error!(%error, "no room for a snapshot, and the log grows until there is: make room");
        let gone = async { while store.changed().await.is_ok() {} };
        if tokio::time::timeout(pause, gone).await.is_ok() {
            return Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_disk_is_waited_out_and_other_faults_are_not() {
        let pause = Duration::from_millis(1);
        let running = watch::Sender::new(0);
        let mut attempts = 0;
        let written = retry_while_full(pause, running.subscribe(), || {
            attempts += 1;
            let attempt = match attempts {
                1 => Err(io::ErrorKind::StorageFull.into()),
                2 => Err(io::ErrorKind::QuotaExceeded.into()),
                _ => Ok(attempts),
            };
            std::future::ready(attempt)
        });
        assert_eq!(written.await.unwrap(), 3);

        let failed = || std::future::ready(Err::<(), _>(io::ErrorKind::InvalidData.into()));
        let error = retry_while_full(pause, running.subscribe(), failed).await;
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::InvalidData);

        // Nobody is left to need it.
        let stopped = running.subscribe();
        drop(running);
        let full = || std::future::ready(Err::<(), _>(io::ErrorKind::StorageFull.into()));
        let error = retry_while_full(Duration::MAX, stopped, full).await;
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
