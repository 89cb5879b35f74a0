//! Test disks that count, block, fail and lose writes.

use std::collections::HashMap;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};

use super::*;

const SECTOR: u64 = 512;

/// Counts bytes and syncs, and blocks the syncs while the gate is closed.
#[derive(Debug, Default)]
pub(super) struct GatedDisk {
    state: Mutex<Gate>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Gate {
    closed: bool,
    waiting: u64,
    syncs: u64,
    bytes: usize,
}

impl GatedDisk {
    pub(super) fn set_closed(&self, closed: bool) {
        self.state.lock().closed = closed;
        self.changed.notify_all();
    }

    pub(super) fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    pub(super) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Waits until the writer is blocked at the gate.
    pub(super) fn await_sync(&self) {
        let mut state = self.state.lock();
        let waited = self
            .changed
            .wait_while_for(&mut state, |gate| gate.waiting == 0, TIMEOUT);
        assert!(!waited.timed_out(), "timed out waiting for a sync");
    }
}

impl Disk for GatedDisk {
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.state.lock().bytes += bytes.len();
        file.write_all_at(bytes, offset)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        let mut state = self.state.lock();
        state.waiting += 1;
        self.changed.notify_all();
        self.changed.wait_while(&mut state, |gate| gate.closed);
        state.waiting -= 1;
        file.sync_data()?;
        state.syncs += 1;
        Ok(())
    }
}

/// Which call of a [`FailingDisk`] fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fails {
    Write,
    Sync,
}

/// Fails one call and then works again, as real disks do.
#[derive(Debug)]
pub(super) struct FailingDisk {
    pub(super) fails: Fails,
    pub(super) after: AtomicU64,
}

impl FailingDisk {
    pub(super) fn new(fails: Fails, after: u64) -> Self {
        Self {
            fails,
            after: AtomicU64::new(after),
        }
    }

    fn try_fail(&self, call: Fails) -> io::Result<()> {
        if self.fails == call && self.after.fetch_sub(1, Ordering::SeqCst) == 0 {
            return Err(io::Error::other("the cable fell out"));
        }
        Ok(())
    }
}

impl Disk for FailingDisk {
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.try_fail(Fails::Write)?;
        file.write_all_at(bytes, offset)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.try_fail(Fails::Sync)?;
        file.sync_data()
    }
}

/// Offset and bytes.
type Write = (u64, Vec<u8>);

/// Caches writes until they are synced. At a chosen sync the power fails, and the seed decides
/// which cached sectors reach the file.
#[derive(Debug)]
pub(super) struct PowerLossDisk {
    /// By file descriptor.
    cache: Mutex<HashMap<i32, Vec<Write>>>,
    syncs_left: AtomicU64,
    seed: AtomicU64,
}

impl PowerLossDisk {
    pub(super) fn new(syncs: u64, seed: u64) -> Self {
        let cache = Mutex::new(HashMap::new());
        Self {
            cache,
            syncs_left: AtomicU64::new(syncs),
            seed: AtomicU64::new(seed | 1),
        }
    }

    fn coin(&self) -> bool {
        // xorshift64, by Marsaglia.
        let mut word = self.seed.load(Ordering::SeqCst);
        word ^= word << 13;
        word ^= word >> 7;
        word ^= word << 17;
        self.seed.store(word, Ordering::SeqCst);
        word & 4 != 0
    }
}

impl Disk for PowerLossDisk {
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut cache = self.cache.lock();
        cache
            .entry(file.as_raw_fd())
            .or_default()
            .push((offset, bytes.to_vec()));
        Ok(())
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        let cached = self
            .cache
            .lock()
            .remove(&file.as_raw_fd())
            .unwrap_or_default();
        let left = self.syncs_left.load(Ordering::SeqCst);
        if left == 0 {
            for (offset, bytes) in cached {
                let mut at = 0;
                while at < bytes.len() {
                    let begin = offset + at as u64;
                    let sector_end = (begin / SECTOR + 1) * SECTOR;
                    let end = bytes
                        .len()
                        .min(at + usize::try_from(sector_end - begin).unwrap());
                    if self.coin() {
                        file.write_all_at(&bytes[at..end], begin)?;
                    }
                    at = end;
                }
            }
            return Err(io::Error::other("power failure"));
        }
        self.syncs_left.store(left - 1, Ordering::SeqCst);
        for (offset, bytes) in cached {
            file.write_all_at(&bytes, offset)?;
        }
        Ok(())
    }
}
