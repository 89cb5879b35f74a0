//! The backend's writer thread. It never delays a Raft commit, and stops at the first error.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use super::db::{STALL_POLLS, STALL_POLLS_AFTER_FAILURE, Watchdog, catch_panic};
use super::error::TreeError;
use super::queue::{Shared, Work};
use super::tree::LsmTree;
use crate::histogram::SharedHistogram;

pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) tree: LsmTree,
    pub(super) commit_times: SharedHistogram,
    /// Created on failure, so that the next open rebuilds the backend.
    pub(super) marker: PathBuf,
    /// The marker file to create after the very first write, if it does not exist yet.
    pub(super) written_marker: Option<PathBuf>,
}

impl Writer {
    /// Writes until the backend is closed or fails. `watchdog` must be the tree's.
    pub(super) fn run(self, watchdog: &Watchdog) {
        let (shared, marker) = (self.shared.clone(), self.marker.clone());
        let max_polls = || {
            shared
                .failure()
                .map_or(STALL_POLLS, |_| STALL_POLLS_AFTER_FAILURE)
        };
        let work = move || {
            self.write_all();
            Ok(())
        };
        if let Err(error) = watchdog.watch(max_polls, work) {
            fail(&shared, &marker, &error);
        }
    }

    fn write_all(mut self) {
        while let Some(work) = self.shared.take() {
            // Report the error before the tree is closed, because closing may hang.
            if let Err(error) = catch_panic(|| self.write(work)) {
                return fail(&self.shared, &self.marker, &error);
            }
        }
    }

    fn write(&mut self, Work { batch, flush }: Work) -> Result<(), TreeError> {
        let (started, writes) = (Instant::now(), batch.is_some());
        if let Some(batch) = batch {
            (self.tree).apply(batch.changes, &batch.applied, batch.is_rebuild)?;
        }
        if writes && let Some(written) = self.written_marker.take() {
            self.tree.flush()?;
            atomic_file::replace(&written, b"")?;
        }
        // Otherwise sled flushes on its own schedule: the backend may lag, and the log needs the
        // disk.
        if flush.is_some() {
            self.tree.flush()?;
        }
        if writes {
            self.commit_times.observe(started.elapsed());
        }
        // New changes queue up during the merge. That is fine unless a caller is waiting.
        self.tree.merge(|| self.shared.has_waiter())?;
        if let Some(queued) = flush {
            self.shared.note_flushed(queued);
        }
        Ok(())
    }
}

/// Records the first failure only. After it, the directory may have been reopened.
fn fail(shared: &Shared, marker: &Path, failure: &TreeError) {
    if shared.failure().is_some() {
        return;
    }
    if let Err(error) = atomic_file::replace(marker, b"") {
        tracing::error!(path = %marker.display(), %error, "failed to mark the backend as incomplete");
    }
    tracing::error!(
        fault = %failure,
        "the backend failed; this node keeps running without it and rebuilds it at the next \
         start"
    );
    shared.fail(failure.to_string());
}
