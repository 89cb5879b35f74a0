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
pub(crate) enum Trouble {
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
enum Word {
    Told,
    SyncMicros,
    SyncFails,
    WriteFails,
    Error,
}

/// A disk, and who watches it while a process uses it.
#[derive(Debug)]
pub(crate) struct Watched {
    library: Library,
    control: PathBuf,
    page: File,
    /// As of when it last was at rest.
    disk: Disk,
    watcher: Option<JoinHandle<Disk>>,
    /// What is wrong from the next start on.
    begins_with: Option<Trouble>,
}

impl Library {
    /// Compiles it into a folder.
    pub(crate) fn build(folder: &Path) -> anyhow::Result<Self> {
        let source = folder.join("between.c");
        let library = folder.join("between.so");
        std::fs::write(&source, SOURCE)?;
        let mut command = Command::new("cc");
        command.args(["-O2", "-shared", "-fPIC", "-pthread", "-o"]);
        let made = command.arg(&library).arg(&source).output();
        let made = made.context("cannot run cc; install a C compiler")?;
        let told = String::from_utf8_lossy(&made.stderr);
        anyhow::ensure!(made.status.success(), "cc failed: {told}");
        Ok(Self(library))
    }
}

impl Watched {
    /// An empty disk. The page is a file of this name.
    pub(crate) fn new(library: &Library, control: PathBuf) -> io::Result<Self> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(true);
        let page = options.open(&control)?;
        page.set_len(8 * (Word::Error as u64 + 1))?;
        Ok(Self {
            library: library.clone(),
            control,
            page,
            disk: Disk::default(),
            watcher: None,
            begins_with: None,
        })
    }

    /// Makes `folder` what is on the disk, for a process that starts with the library and with this
    /// environment, and has this pipe as its standard input.
    pub(crate) fn start(&mut self, folder: &Path) -> anyhow::Result<([String; 2], PipeWriter)> {
        self.rest().put(folder)?;
        for word in [Word::SyncMicros, Word::SyncFails, Word::WriteFails] {
            self.set(word, 0)?;
        }
        if let Some(trouble) = self.begins_with.take() {
            self.trouble(trouble)?;
        }
        let begun = Event::Begun(self.told()?);
        let (from, to) = io::pipe()?;
        // Whatever failed before this has cost it nothing.
        let mut disk = std::mem::take(&mut self.disk);
        disk.apply(begun);
        let mut from = BufReader::with_capacity(64 * 1024, from);
        self.watcher = Some(thread::spawn(move || {
            while let Some(event) = Event::read(&mut from) {
                disk.apply(event);
            }
            disk
        }));
        let environment = [
            format!("DISK_ROOT={}", folder.display()),
            format!("DISK_CONTROL={}", self.control.display()),
        ];
        Ok((environment, to))
    }

    /// The disk of a process that has ended.
    pub(crate) fn rest(&mut self) -> &mut Disk {
        if let Some(watcher) = self.watcher.take() {
            self.disk = watcher.join().expect("the watcher does not panic");
        }
        &mut self.disk
    }

    /// What the process is to have in `LD_PRELOAD`.
    pub(crate) fn library(&self) -> String {
        self.library.0.display().to_string()
    }

    /// This goes wrong from the next start on, until the one after that.
    pub(crate) fn begins_with(&mut self, trouble: Trouble) {
        self.begins_with = Some(trouble);
    }

    /// From now on this goes wrong, until the next start.
    pub(crate) fn trouble(&self, trouble: Trouble) -> io::Result<()> {
        let fails = |word, after: u32, errno: rustix::io::Errno| {
            self.set(Word::Error, u64::from(errno.raw_os_error().unsigned_abs()))?;
            self.set(word, u64::from(after) + 1)
        };
        match trouble {
            Trouble::Slow(by) => self.set(Word::SyncMicros, by.as_micros() as u64),
            Trouble::Sync(after) => fails(Word::SyncFails, after, rustix::io::Errno::IO),
            Trouble::Write(after) => fails(Word::WriteFails, after, rustix::io::Errno::IO),
            Trouble::Full(after) => fails(Word::WriteFails, after, rustix::io::Errno::NOSPC),
        }
    }

    /// How many events have been told: whatever the process answered before, they are among them.
    pub(crate) fn told(&self) -> io::Result<u64> {
        let mut word = [0; 8];
        self.page.read_exact_at(&mut word, 8 * Word::Told as u64)?;
        Ok(u64::from_ne_bytes(word))
    }

    fn set(&self, word: Word, value: u64) -> io::Result<()> {
        let place = 8 * word as u64;
        self.page.write_all_at(&value.to_ne_bytes(), place)
    }
}
