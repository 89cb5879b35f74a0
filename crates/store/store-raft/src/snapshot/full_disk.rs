//! Retries snapshot writes while the disk is full.
//!
//! An error would stop the store, but a snapshot can wait: the log's space is preallocated, so the
//! store keeps running in the meantime.

use std::future::Future;
use std::io;
use std::time::Duration;

use store_disk::is_disk_full;
use tokio::sync::watch;

/// The interval between attempts to write a snapshot to a full disk.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Retries `attempt` until the disk has space. Gives up when the store is dropped.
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
        tracing::error!(%error, "not enough disk space for a snapshot; the log keeps growing until space is freed");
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
    async fn retries_on_a_full_disk_but_not_on_other_errors() {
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

        // The store is gone, so the snapshot is no longer needed.
        let stopped = running.subscribe();
        drop(running);
        let full = || std::future::ready(Err::<(), _>(io::ErrorKind::StorageFull.into()));
        let error = retry_while_full(Duration::MAX, stopped, full).await;
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
