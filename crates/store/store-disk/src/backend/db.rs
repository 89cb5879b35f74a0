//! sled, with a watchdog that detects stalled calls. The only module that uses sled's API.
//!
//! When sled 0.34 fails to write a large page, for example on a full disk, any read, flush or close
//! that depends on that write blocks forever. [`super::run`] makes no such pages, but a backend of
//! format 1 has them, and a disk can hang. So sled is called on a thread that can be abandoned.

use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use sled::IVec;

use super::error::TreeError;
use crate::panics::describe;

/// sled's page cache; its own default is 1 GiB.
const CACHE_BYTES: u64 = 4 * 1024 * 1024;

/// sled's cache has 256 shards, and each evicts only after 64 accesses. A page holds 8 to 16 values,
/// so this many extra lookups of each make its shard evict before it takes another page.
const EVICTING_LOOKUPS: usize = 8;

/// The interval of sled's background flush and cleanup. Nothing waits for it, because the log
/// covers whatever the backend lacks.
const SYNC_EVERY_MS: u64 = 10_000;

/// How long to wait for the threads of an earlier open in this process to release the files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// The watchdog counts polls instead of elapsed time, because the whole process may be paused.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many polls one call may last. A call moves only a few pages.
pub(super) const STALL_POLLS: u32 = 30;

/// State shared between the thread that calls sled and the thread that watches it.
#[derive(Clone, Default)]
pub(super) struct Watchdog {
    /// Incremented on entering and on leaving a call, so it is odd during a call.
    transitions: Arc<AtomicU64>,
    /// Set after a stall. If the call returns after all, the thread must stop, because the
    /// directory may have been reopened.
    is_abandoned: Arc<AtomicBool>,
}

impl Watchdog {
    fn enter_call(&self) {
        // A call that panicked never left.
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

    /// Runs `work` on a new thread and waits for it, unless a single sled call lasts longer than
    /// `max_polls`. sled panics on some corrupt files; a panic is returned as an error.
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
        Err(stall_error())
    }
}

fn stall_error() -> TreeError {
    io::Error::new(io::ErrorKind::TimedOut, "sled has stalled").into()
}

/// Runs `work`, and converts a panic into an error.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, TreeError>) -> Result<T, TreeError> {
    panic::catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|panic| Err(TreeError::Corrupt(describe(&*panic))))
}

impl From<sled::Error> for TreeError {
    fn from(error: sled::Error) -> Self {
        Self::Corrupt(error.to_string())
    }
}

/// An open sled database. The watchdog sees every call, and the close.
pub(super) struct Db {
    sled: sled::Db,
    watchdog: Watchdog,
}

impl Db {
    /// Not covered by the watchdog, because its duration grows with the size of the files.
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
                // The data directory's lock excludes other processes, so the holder is an earlier
                // open in this one.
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

    /// Like [`Self::call`], for a call that brings the page of `key` into the cache.
    fn access<T>(
        &self,
        key: &[u8],
        call: impl FnOnce(&sled::Db) -> sled::Result<T>,
    ) -> Result<T, TreeError> {
        self.call(|sled| {
            let result = call(sled)?;
            (0..EVICTING_LOOKUPS).try_for_each(|_| sled.contains_key(key).map(drop))?;
            Ok(result)
        })
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<IVec>, TreeError> {
        self.access(key, |sled| sled.get(key))
    }

    /// The first key at or after `from`.
    pub(super) fn key_from(&self, from: &[u8]) -> Result<Option<IVec>, TreeError> {
        self.call(|sled| sled.range(from..).keys().next().transpose())
    }

    pub(super) fn insert(&self, key: &[u8], value: impl Into<IVec>) -> Result<(), TreeError> {
        self.access(key, |sled| sled.insert(key, value)).map(drop)
    }

    pub(super) fn insert_empty(&self, key: &[u8]) -> Result<(), TreeError> {
        self.call(|sled| sled.insert(key, IVec::default()))
            .map(drop)
    }

    pub(super) fn remove(&self, key: &[u8]) -> Result<(), TreeError> {
        self.access(key, |sled| sled.remove(key)).map(drop)
    }

    /// Hands all writes to the OS. sled's flush is not an fsync; see [`crate::backend`].
    pub(super) fn flush(&self) -> Result<(), TreeError> {
        self.call(|sled| sled.flush()).map(drop)
    }

    /// The number of keys.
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
    fn abandons_a_call_that_hangs_on_a_failed_write() {
        let temp = tempfile::tempdir().unwrap();
        let watchdog = Watchdog::default();
        let db = Db::open(temp.path(), watchdog.clone()).unwrap();
        // sled stores values that are too large for its log here, one file each.
        fs::remove_dir_all(temp.path().join("blobs")).unwrap();
        // The same happens when sled's own thread moves a page.
        db.insert(b"large", vec![1; 1 << 20]).unwrap_err();
        db.insert(b"small", vec![1]).unwrap();
        let flushed = watchdog.watch(|| 1, move || db.flush());
        assert_eq!(flushed.unwrap_err().to_string(), "sled has stalled");
    }

    #[test]
    fn a_call_that_returns_after_being_abandoned_fails() {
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
    fn idle_time_between_calls_is_not_a_stall() {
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
