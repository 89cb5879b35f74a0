//! A process whose disk is watched.
//!
//! Owns the library that stands between the two (`between.c`), the pipe from it and the page that tells it
//! what is to go wrong. Never starts or ends a process.

use std::fs::File;
use std::io::{self, BufReader, PipeWriter};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context;

use super::Disk;
use super::events::Event;

const SOURCE: &str = include_str!("between.c");

/// The library, compiled.
#[derive(Debug, Clone)]
pub(crate) struct Library(PathBuf);

/// What a disk does wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// Each sync takes so much longer.
    Slow(Duration),
    /// The sync after so many others fails, once.
    Sync(u32),
    /// The write after so many others fails, once.
    Write(u32),
    /// The write after so many others finds no room, once.
    Full(u32),
}

/// The words of the page.
#[derive(Debug, Clone, Copy)]
enum ControlWord {
    EventCount,
    SyncMicros,
    SyncFails,
    WriteFails,
    Error,
}

/// A disk, and who watches it while a process uses it.
#[derive(Debug)]
pub(crate) struct TracedDisk {
    library: Library,
    control: PathBuf,
    page: File,
    /// As of when it last was at rest.
    disk: Disk,
    reader: Option<JoinHandle<Disk>>,
    /// What is wrong from the next start on.
    startup_fault: Option<DiskFault>,
}

impl Library {
    /// Compiles it into a folder.
    pub(crate) fn build(dir: &Path) -> anyhow::Result<Self> {
        let source = dir.join("between.c");
        let library = dir.join("between.so");
        std::fs::write(&source, SOURCE)?;
        let mut command = Command::new("cc");
        command.args(["-O2", "-shared", "-fPIC", "-pthread", "-o"]);
        let made = command.arg(&library).arg(&source).output();
        let made = made.context("cannot run cc; install a C compiler")?;
        let stderr = String::from_utf8_lossy(&made.stderr);
        anyhow::ensure!(made.status.success(), "cc failed: {stderr}");
        Ok(Self(library))
    }
}

impl TracedDisk {
    /// An empty disk. The page is a file of this name.
    pub(crate) fn new(library: &Library, control: PathBuf) -> io::Result<Self> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(true);
        let page = options.open(&control)?;
        page.set_len(8 * (ControlWord::Error as u64 + 1))?;
        Ok(Self {
            library: library.clone(),
            control,
            page,
            disk: Disk::default(),
            reader: None,
            startup_fault: None,
        })
    }

    /// Makes `folder` what is on the disk, for a process that starts with the library and with this
    /// environment, and has this pipe as its standard input.
    pub(crate) fn start(&mut self, dir: &Path) -> anyhow::Result<([String; 2], PipeWriter)> {
        self.model().materialize(dir)?;
        for word in [
            ControlWord::SyncMicros,
            ControlWord::SyncFails,
            ControlWord::WriteFails,
        ] {
            self.set(word, 0)?;
        }
        if let Some(trouble) = self.startup_fault.take() {
            self.inject(trouble)?;
        }
        let started = Event::ProcessStarted(self.event_count()?);
        let (from, to) = io::pipe()?;
        // Whatever failed before this has cost it nothing.
        let mut disk = std::mem::take(&mut self.disk);
        disk.apply(started);
        let mut from = BufReader::with_capacity(64 * 1024, from);
        self.reader = Some(thread::spawn(move || {
            while let Some(event) = Event::read(&mut from) {
                disk.apply(event);
            }
            disk
        }));
        let environment = [
            format!("DISK_ROOT={}", dir.display()),
            format!("DISK_CONTROL={}", self.control.display()),
        ];
        Ok((environment, to))
    }

    /// The disk of a process that has ended.
    pub(crate) fn model(&mut self) -> &mut Disk {
        if let Some(watcher) = self.reader.take() {
            self.disk = watcher.join().expect("the watcher does not panic");
        }
        &mut self.disk
    }

    /// What the process is to have in `LD_PRELOAD`.
    pub(crate) fn library(&self) -> String {
        self.library.0.display().to_string()
    }

    /// This goes wrong from the next start on, until the one after that.
    pub(crate) fn inject_at_startup(&mut self, trouble: DiskFault) {
        self.startup_fault = Some(trouble);
    }

    /// From now on this goes wrong, until the next start.
    pub(crate) fn inject(&self, trouble: DiskFault) -> io::Result<()> {
        let fails = |word, after: u32, errno: rustix::io::Errno| {
            self.set(
                ControlWord::Error,
                u64::from(errno.raw_os_error().unsigned_abs()),
            )?;
            self.set(word, u64::from(after) + 1)
        };
        match trouble {
            DiskFault::Slow(by) => self.set(ControlWord::SyncMicros, by.as_micros() as u64),
            DiskFault::Sync(after) => fails(ControlWord::SyncFails, after, rustix::io::Errno::IO),
            DiskFault::Write(after) => fails(ControlWord::WriteFails, after, rustix::io::Errno::IO),
            DiskFault::Full(after) => {
                fails(ControlWord::WriteFails, after, rustix::io::Errno::NOSPC)
            }
        }
    }

    /// How many events have been told: whatever the process answered before, they are among them.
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
