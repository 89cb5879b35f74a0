//! The thread that writes the rows.
//!
//! Owns the tree. Never holds up the commit path, and never goes on after a failure.

use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use super::pending::{Changes, Shared};
use super::tree::{Fault, RowTree};
use crate::data_dir::DataDir;
use crate::durable;
use crate::panics::describe;

/// After a failure sled has so long to close.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);

pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) tree: RowTree,
    /// Left behind by a failure, so that the next opening rebuilds the rows.
    pub(super) marker: PathBuf,
    /// To be made behind the first write of all.
    pub(super) unwritten: Option<PathBuf>,
    /// Keeps the directory locked until the last write is done.
    pub(super) _data_dir: DataDir,
}

impl Writer {
    /// Writes until the rows are closed or fail.
    pub(super) fn run(mut self) {
        while let Some((changes, queued)) = self.shared.take() {
            let flush = changes.flush;
            // sled answers some damage with a panic.
            let outcome = panic::catch_unwind(AssertUnwindSafe(|| self.write(changes)))
                .unwrap_or_else(|panic| Err(Fault::Damage(describe(&*panic))));
            if let Err(fault) = outcome {
                self.fail(&fault);
                return give_up(self.tree);
            }
            if flush {
                self.shared.note_flushed(queued);
            }
        }
    }

    fn write(&mut self, changes: Changes) -> Result<(), Fault> {
        let writes = changes.rebuild.is_some() || changes.applied.is_some();
        if let Some((rows, applied)) = changes.rebuild {
            self.tree.rebuild(rows, &applied)?;
        }
        if let Some(applied) = changes.applied {
            self.tree.apply(changes.rows, &applied)?;
        }
        if writes && let Some(written) = self.unwritten.take() {
            self.tree.flush()?;
            durable::replace_file(&written, b"")
                .map_err(|error| Fault::Damage(error.to_string()))?;
        }
        // Otherwise sled writes when it likes: the rows may lag, and the log has the disk.
        if changes.flush {
            self.tree.flush()?;
        }
        // Meanwhile changes gather: the rows lag, and nobody waits for them.
        self.tree.merge(|| self.shared.is_waited_for())
    }

    fn fail(&self, fault: &Fault) {
        if let Err(error) = durable::replace_file(&self.marker, b"") {
            tracing::error!(path = %self.marker.display(), %error, "cannot mark the rows");
        }
        tracing::error!(
            %fault,
            "the rows failed; this node works on without them and rebuilds them at its next start"
        );
        self.shared.fail(fault.to_string());
    }
}

/// Closes a tree that failed, or leaves it behind: where sled could not write a large page, it waits for that
/// write for ever, and nobody could open the data directory again.
fn give_up(tree: RowTree) {
    let (closing, closed) = mpsc::channel::<()>();
    let closer = thread::Builder::new().name("skein-rows-end".to_owned());
    // Without a thread it is closed here.
    let _ = closer.spawn(move || drop((tree, closing)));
    if closed.recv_timeout(CLOSE_WITHIN) == Err(mpsc::RecvTimeoutError::Timeout) {
        tracing::warn!(
            "the rows that failed do not close; their memory and files stay taken until this process ends"
        );
    }
}
