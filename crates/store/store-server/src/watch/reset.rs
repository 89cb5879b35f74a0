//! Resets the hub when the node's state is corrupt, because its history is then replaced.

use std::sync::Arc;

use store_raft::Store;

use super::hub::WatchHub;

/// Closes all watch streams from the detection of corruption until the repair. Never returns.
pub(crate) async fn reset_on_corruption(store: Store, hub: Arc<WatchHub>) {
    let mut integrity = store.integrity();
    loop {
        let corrupted = integrity.wait_for(|state| state.corruption.is_some());
        if corrupted.await.is_err() {
            return std::future::pending().await;
        }
        hub.suspend();
        let repaired = integrity.wait_for(|state| state.corruption.is_none());
        if repaired.await.is_err() {
            return std::future::pending().await;
        }
        // The hub may have published revisions beyond the repaired state.
        hub.reset().await;
    }
}
