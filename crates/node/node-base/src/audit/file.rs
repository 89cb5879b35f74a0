//! Appends lines to the file at a path, which log rotation may replace at any time.
//!
//! Unlike the writer of access logs, it keeps what it could not write.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Lets a log shipper in the node's group read the file.
const MODE: u32 = 0o640;

pub(super) struct LogFile {
    path: PathBuf,
    file: Option<File>,
    /// Whole lines.
    batch: Vec<u8>,
    /// How much of `batch` has been written.
    written: usize,
}

impl LogFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            file: None,
            batch: Vec::new(),
            written: 0,
        }
    }

    /// Finishes the previous batch, and then writes the one that `next` returns.
    pub(super) fn append(&mut self, next: impl FnOnce() -> Vec<u8>) -> io::Result<()> {
        self.flush()?;
        (self.batch, self.written) = (next(), 0);
        self.flush()
    }

    pub(super) fn unwritten(&self) -> &[u8] {
        &self.batch[self.written..]
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        match &self.file {
            Some(file) if file.metadata()?.is_file() => file.sync_data(),
            _ => Ok(()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) if can_continue(&file, &self.path) => file,
            _ => {
                // A line that the old file has only in part is written again.
                let newline = self.batch[..self.written]
                    .iter()
                    .rposition(|it| *it == b'\n');
                self.written = newline.map_or(0, |index| index + 1);
                open(&self.path)?
            }
        };
        let file = self.file.insert(file);
        while self.written < self.batch.len() {
            match file.write(&self.batch[self.written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(bytes) => self.written += bytes,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        (self.batch, self.written) = (Vec::new(), 0);
        Ok(())
    }
}

/// Whether `file` is still at `path`, and has not been emptied.
fn can_continue(file: &File, path: &Path) -> bool {
    let (Ok(open), Ok(named)) = (file.metadata(), fs::metadata(path)) else {
        return false;
    };
    let inode = |it: &Metadata| (it.dev(), it.ino());
    inode(&open) == inode(&named) && (open.len() > 0 || !open.is_file())
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).append(true).mode(MODE);
    match options.clone().create_new(true).open(path) {
        Ok(file) => {
            // The umask may have removed the group's permission.
            file.set_permissions(Permissions::from_mode(MODE))?;
            Ok(file)
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let mut file = options.create(true).open(path)?;
            // A crash or a full disk may have left part of a line.
            let mut last = *b"\n";
            if let Some(offset) = file.metadata()?.len().checked_sub(1) {
                file.read_at(&mut last, offset)?;
            }
            if last != *b"\n" {
                file.write_all(b"\n")?;
            }
            Ok(file)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_rotation_by_renaming_and_by_truncation() {
        let dir = tempfile::tempdir().unwrap();
        let (path, rotated) = (dir.path().join("audit"), dir.path().join("audit.1"));
        fs::write(&path, "torn").unwrap();
        let mut file = LogFile::new(path.clone());
        file.append(|| "1\n".into()).unwrap();
        fs::rename(&path, &rotated).unwrap();
        file.append(|| "2\n".into()).unwrap();
        assert_eq!(fs::read(&rotated).unwrap(), b"torn\n1\n");
        assert_eq!(fs::read(&path).unwrap(), b"2\n");
        fs::write(&path, "").unwrap();
        file.append(|| "3\n".into()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"3\n");
    }

    #[test]
    fn keeps_a_batch_while_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        let mut file = LogFile::new(path.clone());
        file.append(|| "1\n".into()).unwrap_err();
        file.append(|| panic!("took a second batch")).unwrap_err();
        fs::remove_file(&path).unwrap();
        file.append(|| "2\n".into()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"1\n2\n");
    }
}
