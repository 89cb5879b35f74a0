//! Waits for a test node to release its data directory. Also used by the tests of `store-server`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use store_disk::{DataDir, OpenError};

/// The files stay open as long as any handle to the node's store exists, so the wait is bounded.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A node's data directory. Drop it after the node and before deleting the directory, or the node's
/// last threads could still write files that are then left behind.
pub(crate) struct Files(pub(crate) PathBuf);

impl Drop for Files {
    /// Waits until the directory is unlocked.
    fn drop(&mut self) {
        let begin = Instant::now();
        while matches!(DataDir::open(&self.0), Err(OpenError::InUse { .. }))
            && begin.elapsed() < TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
