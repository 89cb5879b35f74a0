//! Supplies the proxy with modules, from the data directory, or else from the local store or an
//! agent's feed.
//!
//! The directory holds the modules of the configs on disk, so that a node that restarts runs its
//! plugins before the store is open, and even if it never opens.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use proxy_config::{ConfigSet, Kind, ModuleDigest, ModuleId};
use proxy_wasm::ModuleSource;
use store_mvcc::Image;
use tokio::sync::watch;

use crate::plugins::chunks::{self, ReadError};

/// The subdirectory of the data directory.
const DIRECTORY: &str = "modules";

/// The modules of one node. All methods but `attach` and `supply` block.
#[derive(Debug)]
pub struct ModuleCache {
    directory: PathBuf,
    /// Not the store itself, which would keep the data directory locked across a restart of the
    /// control plane. `None` until the store is open.
    images: Mutex<Option<watch::Receiver<Image>>>,
    /// The chunks of each module that an agent has received.
    received: watch::Sender<BTreeMap<ModuleId, Vec<Bytes>>>,
}

impl ModuleCache {
    pub fn new(data_dir: &Path) -> Self {
        Self {
            directory: data_dir.join(DIRECTORY),
            images: Mutex::default(),
            received: watch::Sender::default(),
        }
    }

    /// Reads the modules that are not on disk from these images.
    pub fn attach(&self, images: watch::Receiver<Image>) {
        *self.images() = Some(images);
    }

    /// Replaces the modules that an agent has received, each given as its chunks.
    pub fn supply(&self, modules: BTreeMap<ModuleId, Vec<Bytes>>) {
        self.received.send_replace(modules);
    }

    /// Saves the modules of `config`. Call it before `config` becomes the last-known-good one.
    pub fn save(&self, config: &ConfigSet) {
        for digest in digests(config).filter(|digest| !self.path(digest).exists()) {
            let saved = self.read_from_store(&digest).and_then(|module| {
                fs::create_dir_all(&self.directory)?;
                atomic_file::replace(&self.path(&digest), &module)
            });
            if let Err(error) = saved {
                tracing::warn!(
                    %digest,
                    %error,
                    "failed to save a plugin's module; after a restart, the plugin needs the store"
                );
            }
        }
    }

    /// Deletes the modules that none of `configs` uses. Call it after they were saved.
    pub fn prune<'a>(&self, configs: impl IntoIterator<Item = &'a ConfigSet>) {
        let needed = configs.into_iter().flat_map(digests);
        let needed: BTreeSet<_> = needed.map(|digest| self.path(&digest)).collect();
        let files = fs::read_dir(&self.directory).into_iter().flatten();
        for path in files.flatten().map(|file| file.path()) {
            if !needed.contains(&path)
                && let Err(error) = fs::remove_file(&path)
            {
                let path = path.display();
                tracing::warn!(%path, %error, "failed to delete an unused module");
            }
        }
    }

    fn read_from_disk(&self, digest: &ModuleDigest) -> Option<Vec<u8>> {
        let path = self.path(digest);
        let module = fs::read(&path).ok()?;
        if chunks::digest_of(&module) == *digest {
            return Some(module);
        }
        tracing::warn!(path = %path.display(), "a saved module is corrupt, and is discarded");
        // The next `save` restores it. If it cannot be deleted, it is found corrupt again.
        let _ = fs::remove_file(&path);
        None
    }

    fn read_received(&self, digest: &ModuleDigest) -> Option<Vec<u8>> {
        let received = self.received.borrow().clone();
        let (_, chunks) = received.iter().find(|(it, _)| it.digest == *digest)?;
        Some(chunks.concat()).filter(|module| chunks::digest_of(module) == *digest)
    }

    fn read_from_store(&self, digest: &ModuleDigest) -> io::Result<Vec<u8>> {
        if let Some(module) = self.read_received(digest) {
            return Ok(module);
        }
        let not_found = |cause: String| io::Error::new(io::ErrorKind::NotFound, cause);
        let image = self.images().as_ref().map(|images| images.borrow().clone());
        let image = image.ok_or_else(|| {
            not_found("the module is not in the data directory, and the store is not open".into())
        })?;
        // The digest determines the content, so the copy of any namespace will do.
        let mut result = Err(ReadError::Missing);
        for copy in chunks::list(&image).keys() {
            if result.is_err() && copy.digest == *digest {
                result = chunks::read(&image, copy);
            }
        }
        result.map_err(|error| not_found(error.to_string()))
    }

    fn path(&self, digest: &ModuleDigest) -> PathBuf {
        self.directory.join(format!("{digest}.wasm"))
    }

    fn images(&self) -> MutexGuard<'_, Option<watch::Receiver<Image>>> {
        self.images.lock()
    }
}

impl ModuleSource for ModuleCache {
    fn load(&self, sha256: &str) -> io::Result<Vec<u8>> {
        let digest = sha256.parse().map_err(io::Error::other)?;
        match self.read_from_disk(&digest) {
            Some(module) => Ok(module),
            None => self.read_from_store(&digest),
        }
    }
}

fn digests(config: &ConfigSet) -> impl Iterator<Item = ModuleDigest> {
    let plugins = config.of_kind(Kind::Plugin);
    plugins.filter_map(|plugin| Some(plugin.module()?.digest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plugins::testing::{TestStore, id_of, plugin};

    fn attached(dir: &Path, modules: &[&[u8]]) -> ModuleCache {
        let mut store = TestStore::new();
        modules.iter().for_each(|module| store.upload(module));
        let cache = ModuleCache::new(dir);
        cache.attach(watch::channel(store.image()).1);
        cache
    }

    fn load(cache: &ModuleCache, module: &[u8]) -> Option<Vec<u8>> {
        cache.load(id_of(module).digest.as_str()).ok()
    }

    fn config(module: &[u8]) -> ConfigSet {
        ConfigSet::from_iter([plugin("a", module)])
    }

    #[test]
    fn only_the_modules_of_the_saved_config_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let cache = attached(dir.path(), &[b"old", b"new"]);
        assert_eq!(load(&cache, b"new").unwrap(), b"new");
        assert_eq!(load(&cache, b"unknown"), None);
        let restarted = ModuleCache::new(dir.path());
        cache.save(&config(b"old"));
        cache.save(&config(b"new"));
        assert_eq!(load(&restarted, b"old").unwrap(), b"old");
        cache.prune([&config(b"new")]);
        assert_eq!(load(&restarted, b"old"), None);
        assert_eq!(load(&restarted, b"new").unwrap(), b"new");
    }

    #[test]
    fn a_corrupt_file_is_replaced_from_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let cache = attached(dir.path(), &[b"module"]);
        cache.save(&config(b"module"));
        let path = cache.path(&id_of(b"module").digest);
        fs::write(&path, b"nodule").unwrap();
        assert_eq!(load(&cache, b"module").unwrap(), b"module");
        cache.save(&config(b"module"));
        assert_eq!(fs::read(path).unwrap(), b"module");
    }
}
