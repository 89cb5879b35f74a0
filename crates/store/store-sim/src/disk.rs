//! A disk that can be slow, stall, fail, and lose what was not synced.
//!
//! The files are real. A batch of the log first waits for the disk's latency, and is then written and
//! synced at once. Other files are delayed in the same way, but never fail or tear.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use store_disk::{Disk, WalWriter};
use tokio::time::{Instant, sleep};

/// The unit that a power loss keeps or loses.
const SECTOR_BYTES: u64 = 512;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const EIO: i32 = 5;

/// The disk of a [`crate::Machine`].
pub struct SimulatedDisk {
    state: Mutex<State>,
    log: Mutex<Option<OpenLog>>,
}

struct State {
    rng: SmallRng,
    latency: Duration,
    is_stalled: bool,
    is_failing: bool,
    unsynced: Vec<(File, Range<u64>)>,
}

struct OpenLog {
    writer: WalWriter,
    /// When its current batch began.
    busy_since: Option<Instant>,
}

impl SimulatedDisk {
    pub(crate) fn new(seed: u64) -> Self {
        let state = State {
            rng: SmallRng::seed_from_u64(seed),
            latency: Duration::ZERO,
            is_stalled: false,
            is_failing: false,
            unsynced: Vec::new(),
        };
        Self {
            state: Mutex::new(state),
            log: Mutex::default(),
        }
    }

    /// Sets how long each sync takes.
    pub fn set_latency(&self, latency: Duration) {
        self.state.lock().latency = latency;
    }

    /// Holds all syncs, or releases them.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.state.lock().is_stalled = is_stalled;
    }

    /// Makes the log's syncs fail with an I/O error, or work again.
    pub fn set_failing(&self, is_failing: bool) {
        self.state.lock().is_failing = is_failing;
    }

    pub(crate) async fn wait(self: Arc<Self>) {
        let started = Instant::now();
        while !self.is_complete(started.elapsed()) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the log's writer, and returns whether it has finished a batch.
    pub(crate) fn step(&self, now: Instant) -> bool {
        let mut slot = self.log.lock();
        let Some(log) = &mut *slot else { return false };
        if !log.writer.begin() {
            slot.take_if(|log| log.writer.is_closed());
            return false;
        }
        let is_complete = self.is_complete(now - *log.busy_since.get_or_insert(now));
        if is_complete {
            log.writer.finish();
            log.busy_since = None;
        }
        is_complete
    }

    /// The process has died. Its last batch may have been written, but was not synced.
    pub(crate) fn interrupt(&self) {
        let log = self.log.lock().take();
        if let Some(mut log) = log.filter(|_| self.state.lock().rng.random()) {
            let was_failing = std::mem::replace(&mut self.state.lock().is_failing, true);
            log.writer.finish();
            self.set_failing(was_failing);
        }
    }

    pub(crate) fn lose_unsynced(&self) {
        let mut state = self.state.lock();
        for (file, mut range) in std::mem::take(&mut state.unsynced) {
            while !range.is_empty() {
                let end = (range.start + 1)
                    .next_multiple_of(SECTOR_BYTES)
                    .min(range.end);
                if state.rng.random() {
                    // The log only ever overwrites zeros.
                    let zeros = vec![0; (end - range.start) as usize];
                    file.write_all_at(&zeros, range.start)
                        .expect("these bytes were written before");
                }
                range.start = end;
            }
        }
    }

    fn is_complete(&self, waited: Duration) -> bool {
        let state = self.state.lock();
        !state.is_stalled && waited >= state.latency
    }
}

impl Disk for SimulatedDisk {
    fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let written = (file.try_clone()?, offset..offset + bytes.len() as u64);
        self.state.lock().unsynced.push(written);
        file.write_all_at(bytes, offset)
    }

    fn sync_data(&self, _: &File) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.is_failing {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        state.unsynced.clear();
        Ok(())
    }

    fn adopt(&self, writer: WalWriter) -> Option<WalWriter> {
        // Recovery has synced what it found.
        self.state.lock().unsynced.clear();
        *self.log.lock() = Some(OpenLog {
            writer,
            busy_since: None,
        });
        None
    }
}

impl fmt::Debug for SimulatedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimulatedDisk")
    }
}
