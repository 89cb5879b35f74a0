//! Reads modules from their chunks in the store.

use std::collections::BTreeMap;

use model::MODULE_PREFIX;
use proxy_config::{MODULE_BYTES_MAX, ModuleDigest, ModuleId};
use sha2::{Digest, Sha256};
use store_mvcc::{Image, KeyRange};

/// Why the store cannot supply a module.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReadError {
    #[error("the module is not in the store")]
    Missing,
    #[error("the module in the store is larger than {} MiB", MODULE_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the module in the store is incomplete or has another digest")]
    WrongDigest,
}

/// What the store holds of one module. Its upload may be incomplete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) bytes: usize,
    /// The revision of the latest write to one of its chunks.
    pub(super) mod_revision: i64,
}

pub(super) fn digest_of(module: &[u8]) -> ModuleDigest {
    <[u8; 32]>::from(Sha256::digest(module)).into()
}

/// Assembles a module and verifies its digest, which is too slow for the control runtime.
pub(super) fn read(image: &Image, module: &ModuleId) -> Result<Vec<u8>, ReadError> {
    let range = KeyRange::prefix(module.prefix());
    let chunks: Vec<&[u8]> = image.live(&range).map(|kv| kv.value()).collect();
    if chunks.is_empty() {
        return Err(ReadError::Missing);
    }
    if chunks.iter().map(|chunk| chunk.len()).sum::<usize>() > MODULE_BYTES_MAX {
        return Err(ReadError::TooLarge);
    }
    let bytes = chunks.concat();
    if digest_of(&bytes) != module.digest {
        return Err(ReadError::WrongDigest);
    }
    Ok(bytes)
}

/// Every module that has a chunk in the store.
pub(super) fn list(image: &Image) -> BTreeMap<ModuleId, Stored> {
    let mut modules = BTreeMap::<_, Stored>::new();
    for kv in image.live(&KeyRange::prefix(MODULE_PREFIX)) {
        if let Some(module) = ModuleId::of_chunk(kv.key()) {
            let stored = modules.entry(module).or_default();
            stored.bytes += kv.value().len();
            stored.mod_revision = stored.mod_revision.max(kv.mod_revision);
        }
    }
    modules
}
