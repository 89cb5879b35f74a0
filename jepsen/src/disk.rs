//! A model of a disk that can lose power: what is durable, and what is only in the page cache.
//!
//! A file's contents are durable once the file is synced, and a name once its directory is. A power
//! loss keeps an arbitrary part of the rest. Namespace changes are lost newest first, as in a
//! journaling file system; each 512-byte sector is lost independently. [`traced`] feeds the model
//! from a real process.

mod content;
mod events;
mod traced;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use content::Content;
pub(crate) use events::Event;
pub(crate) use traced::{Condition, DiskFault, Library, TracedDisk};

/// The unit of atomic writes.
const SECTOR: u64 = 512;
/// A file's cached writes are written back without a sync once they exceed this size.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// How much unsynced data a power loss destroys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    /// All of it is lost.
    All,
    /// A random part, chosen by this seed.
    Some(u64),
    /// Nothing: everything was written back in time.
    None,
}

/// One node's disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    /// The number of events applied.
    pub(crate) seen: u64,
    /// The durable namespace.
    durable: Namespace,
    /// Unsynced namespace changes, oldest first.
    pending: Vec<(u64, NamespaceOp)>,
    /// The namespace that a running process sees, with all pending changes applied.
    current: Namespace,
    files: BTreeMap<FileId, CachedFile>,
    inodes: HashMap<u64, FileId>,
    last_id: FileId,
    /// All events, if they are being recorded for replay.
    pub(crate) history: Option<Vec<Event>>,
}

/// Unlike inodes, file ids are never reused.
type FileId = u64;

/// Files (`Some`) and directories (`None`) by path.
#[derive(Debug, Clone, Default)]
struct Namespace(BTreeMap<PathBuf, Option<FileId>>);

#[derive(Debug, Clone)]
enum NamespaceOp {
    Add(PathBuf, Option<FileId>),
    Remove(PathBuf),
    Move(PathBuf, PathBuf),
}

/// A file's durable contents and its unsynced writes, oldest first.
#[derive(Debug, Clone, Default)]
struct CachedFile {
    content: Content,
    writes: Vec<Write>,
    bytes: usize,
    size: u64,
}

#[derive(Debug, Clone)]
struct Write {
    event: u64,
    offset: u64,
    bytes: Bytes,
    /// The file size after the write.
    size: u64,
}

impl Disk {
    /// Starts recording events.
    pub(crate) fn record(&mut self) {
        self.history = Some(Vec::new());
    }

    /// Applies one traced event.
    pub(crate) fn apply(&mut self, event: Event) {
        if let Some(history) = &mut self.history {
            history.push(event.clone());
        }
        self.seen += 1;
        match event {
            Event::ProcessStarted(count) => self.seen = count,
            Event::Placed { path, inode } => {
                self.seen -= 1;
                if let Some(Some(file)) = self.current.0.get(&path) {
                    self.inodes.insert(inode, *file);
                }
            }
            Event::Opened { path, inode, size } => {
                let file = match self.current.0.get(&path) {
                    Some(Some(file)) => *file,
                    _ => self.create(path, inode),
                };
                if let Some(file) = self.files.get_mut(&file).filter(|file| file.size != size) {
                    file.write(self.seen, 0, size, Bytes::new());
                }
            }
            // Creating the data directory itself is outside the model.
            Event::CreatedDir(path) if path.as_os_str().is_empty() => {}
            Event::CreatedDir(path) => self.change_namespace(NamespaceOp::Add(path, None)),
            Event::Removed(path) => self.change_namespace(NamespaceOp::Remove(path)),
            Event::Renamed { from, to } => self.change_namespace(NamespaceOp::Move(from, to)),
            Event::Written {
                inode,
                offset,
                size,
                bytes,
            } => {
                let event = self.seen;
                if let Some(file) = self.file(inode) {
                    file.write(event, offset, size, bytes);
                }
            }
            Event::Synced { inode, upto, size } => {
                if let Some(file) = self.file(inode) {
                    let synced = file.writes.partition_point(|write| write.event <= upto);
                    file.write_back(synced);
                    if file.writes.is_empty() {
                        // Space may have been reserved by an untraced system call.
                        file.content.resize(size);
                        file.size = size;
                    }
                }
            }
            Event::SyncedDir { path, upto } => self.sync_dir(&path, upto),
            Event::Lost { inode, upto } => {
                if let Some(file) = self.file(inode) {
                    file.writes.retain(|write| write.event > upto);
                    file.bytes = file.writes.iter().map(|write| write.bytes.len()).sum();
                }
            }
            Event::DirSyncFailed => {}
        }
    }

    /// Durably replaces the contents of the file at `path`.
    pub(crate) fn overwrite(&mut self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        let (inode, size) = (fs::metadata(path)?.ino(), bytes.len() as u64);
        let known = self.file(inode).is_some();
        debug_assert!(known, "the creation of every file is traced");
        let upto = self.seen;
        self.apply(Event::Written {
            inode,
            offset: 0,
            size,
            bytes: bytes.into(),
        });
        self.apply(Event::Synced {
            inode,
            upto: upto + 1,
            size,
        });
        Ok(())
    }

    fn file(&mut self, inode: u64) -> Option<&mut CachedFile> {
        self.files.get_mut(self.inodes.get(&inode)?)
    }

    fn create(&mut self, path: PathBuf, inode: u64) -> FileId {
        self.last_id += 1;
        self.inodes.insert(inode, self.last_id);
        self.files.insert(self.last_id, CachedFile::default());
        self.change_namespace(NamespaceOp::Add(path, Some(self.last_id)));
        self.last_id
    }

    fn change_namespace(&mut self, op: NamespaceOp) {
        self.current.change(&op);
        self.pending.push((self.seen, op));
    }

    /// Makes the last change in this directory durable, and all changes before it.
    fn sync_dir(&mut self, dir: &Path, upto: u64) {
        // "." is the data directory.
        let dir = dir.strip_prefix(".").unwrap_or(dir);
        let within = |path: &Path| path.parent() == Some(dir);
        let settled = self.pending.iter().rposition(|(event, op)| {
            *event <= upto
                && match op {
                    NamespaceOp::Add(path, _) | NamespaceOp::Remove(path) => within(path),
                    NamespaceOp::Move(from, to) => within(from) || within(to),
                }
        });
        let settled = settled.map_or(0, |last| last + 1);
        for (_, op) in self.pending.drain(..settled) {
            self.durable.change(&op);
        }
        self.drop_unlinked();
    }

    /// Drops the files that cannot have a name after any power loss.
    fn drop_unlinked(&mut self) {
        let added = self.pending.iter().filter_map(|(_, it)| match it {
            NamespaceOp::Add(_, file) => *file,
            _ => None,
        });
        let named = self.durable.0.values().chain(self.current.0.values());
        let held: BTreeSet<FileId> = named.copied().flatten().chain(added).collect();
        self.files.retain(|file, _| held.contains(file));
    }

    /// Simulates a power loss. What remains is durable.
    pub(crate) fn lose_power(&mut self, loss: Loss) {
        let mut rng = SmallRng::seed_from_u64(match loss {
            Loss::Some(seed) => seed,
            Loss::All | Loss::None => 0,
        });
        let kept = match loss {
            Loss::All => 0,
            Loss::Some(_) => rng.random_range(0..=self.pending.len()),
            Loss::None => self.pending.len(),
        };
        for (_, op) in self.pending.drain(..).take(kept) {
            self.durable.change(&op);
        }
        self.current = self.durable.clone();
        self.drop_unlinked();
        for file in self.files.values_mut() {
            match loss {
                Loss::All => {}
                Loss::Some(_) => file.tear(&mut rng),
                Loss::None => file.write_back(file.writes.len()),
            }
            file.writes.clear();
            file.bytes = 0;
            file.size = file.content.size;
        }
    }

    /// Writes the current state of this disk into `dir`.
    pub(crate) fn materialize(&mut self, dir: &Path) -> io::Result<()> {
        match fs::remove_dir_all(dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut builder = DirBuilder::new();
        builder.mode(0o700).create(dir)?;
        self.inodes.clear();
        for (path, file) in self.current.0.clone() {
            let target = dir.join(&path);
            let Some(id) = file else {
                builder.create(target)?;
                continue;
            };
            let mut options = OpenOptions::new();
            let options = options.write(true).create_new(true).mode(0o600);
            let file = options.open(target)?;
            self.files[&id].newest().write_to(&file)?;
            let inode = file.metadata()?.ino();
            self.apply(Event::Placed { path, inode });
        }
        Ok(())
    }
}

impl Namespace {
    fn change(&mut self, op: &NamespaceOp) {
        match op {
            NamespaceOp::Add(path, file) => {
                self.0.insert(path.clone(), *file);
            }
            NamespaceOp::Remove(path) => {
                self.0.remove(path);
            }
            NamespaceOp::Move(from, to) => {
                let moved = self.0.iter().filter(|(path, _)| path.starts_with(from));
                let moved: Vec<PathBuf> = moved.map(|(path, _)| path.clone()).collect();
                for path in moved {
                    let file = self.0.remove(&path).flatten();
                    let below = path.strip_prefix(from).expect("filtered by this prefix");
                    // Joining an empty path would add a trailing slash.
                    let path = match below.as_os_str().is_empty() {
                        true => to.clone(),
                        false => to.join(below),
                    };
                    self.0.insert(path, file);
                }
            }
        }
    }
}

impl CachedFile {
    fn write(&mut self, event: u64, offset: u64, size: u64, bytes: Bytes) {
        self.bytes += bytes.len();
        self.size = size;
        self.writes.push(Write {
            event,
            offset,
            bytes,
            size,
        });
        if self.bytes > CACHE_BYTES {
            self.write_back(self.writes.len() / 2);
        }
    }

    /// Makes the first `count` writes durable.
    fn write_back(&mut self, count: usize) {
        for write in self.writes.drain(..count) {
            self.bytes -= write.bytes.len();
            self.content.write(write.offset, &write.bytes);
            self.content.resize(write.size);
        }
    }

    fn newest(&self) -> Content {
        let mut all = self.clone();
        all.write_back(all.writes.len());
        all.content
    }

    /// Resets each sector, and the size, to a random point since the last sync.
    fn tear(&mut self, rng: &mut SmallRng) {
        // Truncated data does not come back: everything is from either before or after a
        // truncation.
        let mut size = self.content.size;
        let mut cuts = vec![0];
        for (at, write) in self.writes.iter().enumerate() {
            if write.size < size {
                cuts.push(at + 1);
            }
            size = write.size;
        }
        let era = rng.random_range(0..cuts.len());
        let end = cuts.get(era + 1).map_or(self.writes.len(), |next| next - 1);
        self.writes.truncate(end);
        self.write_back(cuts[era]);
        let count = self.writes.len();
        let size = match rng.random_range(0..=count) {
            0 => self.content.size,
            some => self.writes[some - 1].size,
        };
        let mut moments = HashMap::new();
        for (at, write) in self.writes.iter().enumerate() {
            let mut done = 0;
            while done < write.bytes.len() {
                let offset = write.offset + done as u64;
                let left = usize::try_from(SECTOR - offset % SECTOR).expect("it is small");
                let next = write.bytes.len().min(done + left);
                let moment = moments.entry(offset / SECTOR);
                if at < *moment.or_insert_with(|| rng.random_range(0..=count)) {
                    self.content.write(offset, &write.bytes[done..next]);
                }
                done = next;
            }
        }
        self.content.resize(size);
    }
}

#[cfg(test)]
mod tests;
