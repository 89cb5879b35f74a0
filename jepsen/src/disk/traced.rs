//! Traces a process's disk operations and injects disk faults.
//!
//! A preloaded library (`trace.c`) sends events through a pipe, and reads the faults to inject from
//! a shared control page.

use std::fs::File;
use std::io::{self, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::Disk;
use super::events::Event;
use crate::preload;

const SOURCE: &str = include_str!("trace.c");

/// The compiled tracing library.
#[derive(Debug, Clone)]
pub(crate) struct Library(PathBuf);

/// A disk fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// Every sync takes this much longer.
    Slow(Duration),
    /// One sync fails, after this many successful ones.
    Sync(u32),
    /// One write fails with `EIO`, after this many successful ones.
    Write(u32),
    /// One write fails with `ENOSPC`, after this many successful ones.
    Full(u32),
}

/// A lasting state of a disk, which a restart does not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Working,
    /// No sync returns.
    Hung,
    /// Every sync fails with `EIO`.
    Failing,
}

/// The fields of the control page.
#[derive(Debug, Clone, Copy)]
enum ControlWord {
    EventCount,
    SyncMicros,
    SyncFails,
    WriteFails,
    Error,
    Condition,
}

/// A disk model and the thread that updates it while a process runs.
#[derive(Debug)]
pub(crate) struct TracedDisk {
    library: Library,
    control: PathBuf,
    page: File,
    /// The model as of the last time that no process was running.
    disk: Disk,
    reader: Option<JoinHandle<Disk>>,
    /// The fault to inject at the next start.
    startup_fault: Option<DiskFault>,
    /// Without the model there is no power loss, and other programs may change the directory.
    pub(crate) has_model: bool,
}

impl Library {
    /// Compiles the library into `dir`.
    pub(crate) fn build(dir: &Path) -> anyhow::Result<Self> {
        preload::build(dir, "trace", SOURCE).map(Self)
    }
}

impl TracedDisk {
    /// Creates an empty disk whose control page is the file `control`.
    pub(crate) fn new(library: &Library, control: PathBuf) -> io::Result<Self> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(true);
        let page = options.open(&control)?;
        page.set_len(8 * (ControlWord::Condition as u64 + 1))?;
        Ok(Self {
            library: library.clone(),
            control,
            page,
            disk: Disk::default(),
            reader: None,
            startup_fault: None,
            has_model: true,
        })
    }

    /// Writes the disk's state into `dir`. Returns the environment and the standard input for a
    /// process that is started with the library preloaded.
    pub(crate) fn start(&mut self, dir: &Path) -> anyhow::Result<([String; 2], Stdio)> {
        let environment = [
            format!("DISK_ROOT={}", dir.display()),
            format!("DISK_CONTROL={}", self.control.display()),
        ];
        if !self.has_model {
            return Ok((environment, File::create("/dev/null")?.into()));
        }
        self.model().materialize(dir)?;
        for word in [
            ControlWord::SyncMicros,
            ControlWord::SyncFails,
            ControlWord::WriteFails,
        ] {
            self.set(word, 0)?;
        }
        if let Some(disk_fault) = self.startup_fault.take() {
            self.inject(disk_fault)?;
        }
        let started = Event::ProcessStarted(self.event_count()?);
        let (from, to) = io::pipe()?;
        // Taken last, so that an earlier error does not lose the model.
        let mut disk = std::mem::take(&mut self.disk);
        disk.apply(started);
        let mut from = BufReader::with_capacity(64 * 1024, from);
        self.reader = Some(thread::spawn(move || {
            while let Some(event) = Event::read(&mut from) {
                disk.apply(event);
            }
            disk
        }));
        Ok((environment, to.into()))
    }

    /// The disk model, after waiting for the process to exit.
    pub(crate) fn model(&mut self) -> &mut Disk {
        if let Some(watcher) = self.reader.take() {
            self.disk = watcher.join().expect("the reader thread does not panic");
        }
        &mut self.disk
    }

    /// The path for `LD_PRELOAD`.
    pub(crate) fn library(&self) -> String {
        self.library.0.display().to_string()
    }

    /// Injects a fault into the next process only, from its start.
    pub(crate) fn inject_at_startup(&mut self, disk_fault: DiskFault) {
        self.startup_fault = Some(disk_fault);
    }

    /// Injects a fault into the running process.
    pub(crate) fn inject(&self, disk_fault: DiskFault) -> io::Result<()> {
        let fails = |word, after: u32, errno: rustix::io::Errno| {
            self.set(
                ControlWord::Error,
                u64::from(errno.raw_os_error().unsigned_abs()),
            )?;
            self.set(word, u64::from(after) + 1)
        };
        match disk_fault {
            DiskFault::Slow(by) => self.set(ControlWord::SyncMicros, by.as_micros() as u64),
            DiskFault::Sync(after) => fails(ControlWord::SyncFails, after, rustix::io::Errno::IO),
            DiskFault::Write(after) => fails(ControlWord::WriteFails, after, rustix::io::Errno::IO),
            DiskFault::Full(after) => {
                fails(ControlWord::WriteFails, after, rustix::io::Errno::NOSPC)
            }
        }
    }

    pub(crate) fn set_condition(&self, condition: Condition) -> io::Result<()> {
        self.set(ControlWord::Condition, condition as u64)
    }

    /// The number of events emitted so far, which includes all that precede any response already
    /// received.
    pub(crate) fn event_count(&self) -> io::Result<u64> {
        let mut word = [0; 8];
        self.page
            .read_exact_at(&mut word, 8 * ControlWord::EventCount as u64)?;
        Ok(u64::from_ne_bytes(word))
    }

    fn set(&self, word: ControlWord, value: u64) -> io::Result<()> {
        let offset = 8 * word as u64;
        self.page.write_all_at(&value.to_ne_bytes(), offset)
    }
}
