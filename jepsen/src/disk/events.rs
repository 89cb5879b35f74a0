//! What `between.c` tells, read back.
//!
//! Owns the form of an event. Never knows what events amount to.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use bytes::Bytes;

/// Bytes of the fixed part: two words of 32 bits, four of 64.
const HEADER_BYTES: usize = 40;

/// One change in a data directory. A file is known by its inode, a path begins below the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// Created or cut to this size, if it was not so before.
    Opened {
        path: PathBuf,
        inode: u64,
        size: u64,
    },
    CreatedDir(PathBuf),
    Removed(PathBuf),
    Renamed {
        from: PathBuf,
        to: PathBuf,
    },
    /// Also of no bytes, when only the size changed.
    Written {
        inode: u64,
        offset: u64,
        size: u64,
        bytes: Bytes,
    },
    /// All that was told of this file up to event `upto` is on the disk.
    Synced {
        inode: u64,
        upto: u64,
        size: u64,
    },
    /// The same of the names in a folder.
    SyncedDir {
        path: PathBuf,
        upto: u64,
    },
    /// A sync of a file failed, and what it should have made durable never will be.
    Lost {
        inode: u64,
        upto: u64,
    },
    /// A sync of a folder failed. Its names are still to be written.
    DirSyncFailed,
    /// Not told: a process begins, after so many events.
    ProcessStarted(u64),
    /// Not told: the file has this inode, for the processes to come.
    Placed {
        path: PathBuf,
        inode: u64,
    },
}

impl Event {
    /// The next one; `None` once the process has ended. What it was telling just then did not happen.
    pub(super) fn read(from: &mut impl Read) -> Option<Self> {
        let mut head = [0; HEADER_BYTES];
        from.read_exact(&mut head).ok()?;
        let short = |at: usize| u32::from_ne_bytes(head[at..at + 4].try_into().expect("4 bytes"));
        let long = |at: usize| u64::from_ne_bytes(head[at..at + 8].try_into().expect("8 bytes"));
        let (inode, offset, size) = (long(8), long(16), long(24));
        let mut path = vec![0; usize::try_from(short(4)).ok()?];
        from.read_exact(&mut path).ok()?;
        let mut bytes = vec![0; usize::try_from(long(32)).ok()?];
        from.read_exact(&mut bytes).ok()?;
        let path = path_of(path);
        Some(match short(0) {
            1 => Self::Opened { path, inode, size },
            2 => Self::CreatedDir(path),
            3 => Self::Removed(path),
            4 => Self::Renamed {
                from: path,
                to: path_of(bytes),
            },
            5 => Self::Written {
                inode,
                offset,
                size,
                bytes: bytes.into(),
            },
            6 if !path.as_os_str().is_empty() => Self::SyncedDir { path, upto: offset },
            7 if !path.as_os_str().is_empty() => Self::DirSyncFailed,
            6 => Self::Synced {
                inode,
                upto: offset,
                size,
            },
            7 => Self::Lost {
                inode,
                upto: offset,
            },
            kind => unreachable!("the library tells no event {kind}"),
        })
    }
}

fn path_of(bytes: Vec<u8>) -> PathBuf {
    PathBuf::from(OsString::from_vec(bytes))
}
