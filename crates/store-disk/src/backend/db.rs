//! sled, under watch.
//!
//! Owns sled's settings, and the judgement that it stands still. The only place that names sled.
//!
//! Where sled 0.34 cannot write a large page, as on a full disk, whatever needs that write later waits for it for
//! ever: a read, a flush, the closing. If one of sled's own threads met the failure, no call ever tells of it. So the
//! rows are read and written on a thread that can be left behind.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use sled::IVec;

use super::tree::TreeError;
use crate::panics::describe;

/// sled's page cache; its own default is 1 GiB.
const CACHE_BYTES: u64 = 4 * 1024 * 1024;

/// How often sled syncs and tidies up by itself. Nothing waits for it: the log has what the rows
/// lack.
const SYNC_EVERY_MS: u64 = 10_000;

/// How long to wait until the threads of an earlier opening in this process let go of the files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// Between two looks at a call. Looks are counted and not time, for a process may stand still as a whole.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// So many looks may one call last: it moves a few pages.
pub(super) const STALL_POLLS: u32 = 30;
/// The same for the closing of one that is known to have failed.
pub(super) const STALL_POLLS_AFTER_FAILURE: u32 = 5;

/// What the thread that works with sled and the one that watches it know of each other.
#[derive(Clone, Default)]
pub(super) struct Watchdog {
    /// Counts the beginnings and the ends of calls: it is odd while one is under way.
    transitions: Arc<AtomicU64>,
    /// Should the call end after all, nothing may follow it: the directory is not its own any more.
    is_abandoned: Arc<AtomicBool>,
}

impl Watchdog {
    fn enter_call(&self) {
        // One that panicked never ended.
        let before = self.transitions.load(Ordering::Relaxed);
        self.transitions.store((before + 1) | 1, Ordering::Relaxed);
    }

    fn exit_call(&self) -> Result<(), TreeError> {
        self.transitions.fetch_add(1, Ordering::Relaxed);
        match self.is_abandoned.load(Ordering::Relaxed) {
            true => Err(stall_error()),
            false => Ok(()),
        }
    }

    /// Does `work` on a thread of its own, and waits for it; but not for a call to sled that lasts longer than
    /// `looks` says. sled answers some damage with a panic, which is a fault like others here.
    pub(super) fn watch<T: Send + 'static>(
        &self,
        max_polls: impl Fn() -> u32,
        work: impl FnOnce() -> Result<T, TreeError> + Send + 'static,
    ) -> Result<T, TreeError> {
        let (done, outcome) = mpsc::channel();
        let worker = thread::Builder::new().name("skein-rows-sled".to_owned());
        worker.spawn(move || done.send(catch_panic(work)).is_ok())?;
        let (mut seen, mut unchanged) = (0, 0);
        while unchanged < max_polls() {
            if let Ok(outcome) = outcome.recv_timeout(POLL_INTERVAL) {
                return outcome;
            }
            let now = self.transitions.load(Ordering::Relaxed);
            let is_stalled = now == seen && now % 2 == 1;
            (seen, unchanged) = (now, if is_stalled { unchanged + 1 } else { 0 });
        }
        self.is_abandoned.store(true, Ordering::Relaxed);
        tracing::warn!(
            "the rows stand still and are left behind; their memory and files stay taken until this process ends"
        );
        Err(stall_error())
    }
}

fn stall_error() -> TreeError {
    io::Error::new(io::ErrorKind::TimedOut, "sled stands still").into()
}

/// What `work` comes to, where it may panic.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> Result<T, TreeError>) -> Result<T, TreeError> {
    panic::catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|panic| Err(TreeError::Corrupt(describe(&*panic))))
}

impl From<sled::Error> for TreeError {
    fn from(error: sled::Error) -> Self {
        Self::Corrupt(error.to_string())
    }
}

/// An open database. Each of its calls shows in its pulse, and so does its closing.
pub(super) struct Db {
    sled: sled::Db,
    watchdog: Watchdog,
}

impl Db {
    /// This is not watched: it takes as long as the files are large.
    pub(super) fn open(path: &Path, watchdog: Watchdog) -> Result<Self, TreeError> {
        let config = sled::Config::new()
            .path(path)
            .cache_capacity(CACHE_BYTES)
            .mode(sled::Mode::LowSpace)
            .flush_every_ms(Some(SYNC_EVERY_MS));
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match config.open() {
                Ok(sled) => return Ok(Self { sled, watchdog }),
                // The data directory's lock keeps other processes out, so this is our own past.
                Err(error)
                    if error.to_string().contains("could not acquire lock")
                        && Instant::now() < deadline =>
                {
                    thread::sleep(LOCK_RETRY);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn call<T>(&self, call: impl FnOnce(&sled::Db) -> sled::Result<T>) -> Result<T, TreeError> {
        self.watchdog.enter_call();
        let outcome = call(&self.sled);
        self.watchdog.exit_call()?;
        Ok(outcome?)
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<IVec>, TreeError> {
        self.call(|sled| sled.get(key))
    }

    /// The first key that is not below `from`.
    pub(super) fn key_from(&self, from: &[u8]) -> Result<Option<IVec>, TreeError> {
        self.call(|sled| sled.range(from..).keys().next().transpose())
    }

    pub(super) fn insert(&self, key: &[u8], value: Vec<u8>) -> Result<(), TreeError> {
        self.call(|sled| sled.insert(key, value)).map(drop)
    }

    pub(super) fn remove(&self, key: &[u8]) -> Result<(), TreeError> {
        self.call(|sled| sled.remove(key)).map(drop)
    }

    /// Hands everything to the system. sled's own flush is no fsync; see the module `rows`.
    pub(super) fn flush(&self) -> Result<(), TreeError> {
        self.call(|sled| sled.flush()).map(drop)
    }

    /// How many keys it has, for tests.
    #[cfg(test)]
    pub(super) fn keys(&self) -> usize {
        self.sled.len()
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        self.watchdog.enter_call();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_call_that_waits_for_a_write_of_which_nobody_told_is_left_behind() {
        let temp = tempfile::tempdir().unwrap();
        let watchdog = Watchdog::default();
        let db = Db::open(temp.path(), watchdog.clone()).unwrap();
        // There sled keeps what is too large for its log, a file each.
        fs::remove_dir_all(temp.path().join("blobs")).unwrap();
        // As when its own thread moves a page.
        db.insert(b"large", vec![1; 1 << 20]).unwrap_err();
        db.insert(b"small", vec![1]).unwrap();
        let flushed = watchdog.watch(|| 1, move || db.flush());
        assert_eq!(flushed.unwrap_err().to_string(), "sled stands still");
    }

    #[test]
    fn nothing_follows_a_call_that_ends_too_late() {
        let temp = tempfile::tempdir().unwrap();
        let watchdog = Watchdog::default();
        let db = Db::open(temp.path(), watchdog.clone()).unwrap();
        let ((resume, held), (sender, receiver)) = (mpsc::channel::<()>(), mpsc::channel());
        let slow = move || Ok(sender.send(db.call(|_| Ok(held.recv()))).is_ok());
        watchdog.watch(|| 1, slow).unwrap_err();
        drop(resume);
        receiver.recv().unwrap().unwrap_err();
    }

    #[test]
    fn the_time_between_calls_does_not_count() {
        let temp = tempfile::tempdir().unwrap();
        let watchdog = Watchdog::default();
        let db = Db::open(temp.path(), watchdog.clone()).unwrap();
        db.flush().unwrap();
        let (poll, polled) = mpsc::channel();
        let max_polls = move || poll.send(()).map_or(1, |()| 1);
        let idle = move || Ok(polled.iter().take(4).count());
        assert_eq!(watchdog.watch(max_polls, idle).unwrap(), 4);
    }
}
