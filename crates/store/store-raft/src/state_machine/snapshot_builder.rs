//! Builds snapshots of the applied state for openraft.

use std::io;
use std::sync::Arc;

use openraft::storage::RaftSnapshotBuilder;
use store_disk::SnapshotStore;
use tokio::sync::{Mutex, watch};

use super::state::State;
use crate::log::LogStore;
use crate::snapshot::{self, Received, SnapshotFile, full_disk};
use crate::types::Types;

/// Writes a snapshot of one state while the state machine keeps applying.
pub(crate) struct SnapshotBuilder {
    pub(super) state: State,
    pub(super) states: watch::Receiver<State>,
    pub(super) lock: Arc<Mutex<()>>,
    pub(super) snapshots: SnapshotStore,
    pub(super) log: LogStore,
    /// Closed when the store is dropped.
    pub(super) applied: watch::Receiver<u64>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Received> {
        let _guard = self.lock.lock().await;
        {
            // A repair or a received snapshot may have replaced the state in the meantime.
            let newest = self.states.borrow();
            if newest.generation != self.state.generation {
                self.state = newest.clone();
            }
        }
        // A leader applies what a quorum has, but a snapshot must not be ahead of the local log.
        self.log.barrier().await?;
        let written =
            full_disk::retry_while_full(full_disk::RETRY_INTERVAL, self.applied.clone(), || {
                let (state, snapshots) = (self.state.clone(), self.snapshots.clone());
                blocking(move || {
                    let meta = state.meta();
                    let snapshot =
                        snapshot::write(&snapshots, &meta, &state.image, &state.receipts)?;
                    Ok((meta, snapshot))
                })
            });
        let (meta, snapshot) = written.await?;
        tracing::info!(
            index = snapshot.index(),
            bytes = snapshot.data_bytes(),
            "wrote a snapshot"
        );
        Ok(Received {
            meta,
            snapshot: SnapshotFile::Published(snapshot),
        })
    }
}

/// Runs blocking disk I/O off the async runtime.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    host::spawn_disk_io(work).await.map_err(io::Error::other)?
}
