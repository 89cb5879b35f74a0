//! The thread that writes the rows.
//!
//! Owns the tree. Never holds up the commit path, and never goes on after a failure.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use super::db::{STALL_POLLS, STALL_POLLS_AFTER_FAILURE, Watchdog, catch_panic};
use super::queue::{Changes, Shared};
use super::tree::{LsmTree, TreeError};
use crate::file::durable;
use crate::histogram::SharedHistogram;

pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) tree: LsmTree,
    pub(super) commit_times: SharedHistogram,
    /// Left behind by a failure, so that the next opening rebuilds the rows.
    pub(super) marker: PathBuf,
    /// To be made behind the first write of all.
    pub(super) written_marker: Option<PathBuf>,
}

impl Writer {
    /// Writes until the rows are closed or fail. `pulse` is the tree's.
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
        while let Some((changes, queued)) = self.shared.take() {
            let flush = changes.flush;
            // It is told before the tree closes, which may never end.
            if let Err(error) = catch_panic(|| self.write(changes)) {
                return fail(&self.shared, &self.marker, &error);
            }
            if flush {
                self.shared.note_flushed(queued);
            }
        }
    }

    fn write(&mut self, changes: Changes) -> Result<(), TreeError> {
        let started = Instant::now();
        let writes = changes.rebuild.is_some() || changes.applied.is_some();
        if let Some((kvs, applied)) = changes.rebuild {
            self.tree.rebuild(kvs, &applied)?;
        }
        if let Some(applied) = changes.applied {
            self.tree.apply(changes.kvs, &applied)?;
        }
        if writes && let Some(written) = self.written_marker.take() {
            self.tree.flush()?;
            durable::replace_file(&written, b"")?;
        }
        // Otherwise sled writes when it likes: the rows may lag, and the log has the disk.
        if changes.flush {
            self.tree.flush()?;
        }
        if writes {
            self.commit_times.observe(started.elapsed());
        }
        // Meanwhile changes gather: the rows lag, and nobody waits for them.
        self.tree.merge(|| self.shared.has_waiter())
    }
}

/// Only the first failure counts: after it, the directory may be of another opening.
fn fail(shared: &Shared, marker: &Path, failure: &TreeError) {
    if shared.failure().is_some() {
        return;
    }
    if let Err(error) = durable::replace_file(marker, b"") {
        tracing::error!(path = %marker.display(), %error, "cannot mark the rows");
    }
    tracing::error!(
        fault = %failure,
        "the rows failed; this node works on without them and rebuilds them at its next start"
    );
    shared.fail(failure.to_string());
}
