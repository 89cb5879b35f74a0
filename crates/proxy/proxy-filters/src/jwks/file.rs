//! The copy of a fetched key set on disk, which lets a node restart while the key server is down.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use proxy_config::filter::jwt::{KeySet, RemoteJwks};
use sha2::{Digest, Sha256};

use super::status::Fetched;

/// The maximum number of files. Beyond it, those that were written longest ago are deleted.
const FILES_MAX: usize = 1024;
/// A longer file cannot have come from a key server's response.
const FILE_BYTES_MAX: u64 = 2 << 20;

/// A file that holds a key set. Its modification time is that of the fetch. Its methods block.
#[derive(Clone)]
pub(super) struct KeyFile {
    dir: PathBuf,
    path: PathBuf,
}

impl KeyFile {
    pub(super) fn new(cache_dir: &Path, settings: &RemoteJwks) -> Self {
        // Keys that were fetched with one CA must not be trusted by a filter with another.
        let ca = settings.trusted_ca.as_ref().map(ToString::to_string);
        let kind = if settings.discovers { "issuer " } else { "" };
        let origin = format!("{kind}{} {}", settings.url, ca.unwrap_or_default());
        let dir = cache_dir.join("jwks");
        let path = dir.join(format!(
            "{}.json",
            URL_SAFE_NO_PAD.encode(Sha256::digest(origin))
        ));
        Self { dir, path }
    }

    /// `None` if the file is missing or corrupt.
    pub(super) fn load(&self) -> Option<Fetched> {
        let result = self.read();
        if let Err(error) = &result
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "ignoring a saved key set");
        }
        result.ok()
    }

    /// A failure is only logged, since the keys are in memory.
    pub(super) fn save(&self, keys: &KeySet) {
        if let Err(error) = self.write(keys) {
            tracing::warn!(path = %self.path.display(), %error, "failed to save a key set");
        }
    }

    fn read(&self) -> io::Result<Fetched> {
        let file = File::open(&self.path)?;
        let time = file.metadata()?.modified()?;
        let mut json = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut json)?;
        let (keys, _) = KeySet::from_fetched(&json).map_err(io::Error::other)?;
        Ok(Fetched {
            keys: Arc::new(keys),
            time,
        })
    }

    fn write(&self, keys: &KeySet) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        // Filters with different intervals write the same file.
        let _lock = atomic_file::lock_dir(&self.dir)?;
        atomic_file::replace(&self.path, &serde_json::to_vec(keys)?)?;
        prune(&self.dir, FILES_MAX)
    }
}

fn prune(dir: &Path, files_max: usize) -> io::Result<()> {
    let mut files: Vec<_> = fs::read_dir(dir)?.flatten().collect();
    let excess = files.len().saturating_sub(files_max);
    if excess > 0 {
        files.sort_by_cached_key(|file| file.metadata().and_then(|it| it.modified()).ok());
    }
    files[..excess]
        .iter()
        .try_for_each(|file| fs::remove_file(file.path()))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn the_oldest_files_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        for (name, second) in [("a", 2), ("b", 1), ("c", 3)] {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second))
                .unwrap();
        }
        prune(dir.path(), 2).unwrap();
        assert_eq!(
            ["a", "b", "c"].map(|name| dir.path().join(name).exists()),
            [true, false, true]
        );
    }
}
