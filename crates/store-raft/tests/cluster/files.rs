//! The files of a test's node, here and in the tests of `store-server`.
//!
//! Owns the moment between a node's end and that of its last thread, which may still write.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use store_disk::{DataDir, OpenError};

/// For so long at most: whoever keeps a node's store keeps its files.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The data directory of a node. Dropped after the node and before the folder is deleted: what the node wrote
/// meanwhile would stay behind.
pub(crate) struct Files(pub(crate) PathBuf);

impl Drop for Files {
    /// Waits until nobody has them open.
    fn drop(&mut self) {
        let begin = Instant::now();
        while matches!(DataDir::open(&self.0), Err(OpenError::InUse { .. }))
            && begin.elapsed() < TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
