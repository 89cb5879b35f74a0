//! Recognizes the files that are never served: the private keys that the config names, under any
//! name or link, and Skein's own keys, tokens and snapshots, by their content.
//!
//! The keys that the node's flags name are outside every `--files-root`, or the node does not start.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use memchr::memmem;
use model::credential::{
    DATA_KEYS_PREFIX, RECOVERY_KEY_PREFIX, SNAPSHOT_MAGIC, SNAPSHOT_MAGIC_AT, TOKEN_PREFIX,
};
use proxy_config::compiled::{CertificateSource, CompiledConfig};

/// How much of a file is searched for a key.
const SEARCHED_BYTES_MAX: u64 = 1 << 20;

/// How much of every file is searched for a credential. This covers the output of `skein init`.
const HEAD_BYTES: usize = 4096;
/// Every token and key has this many digits after its prefix, and a placeholder has fewer.
const DIGITS_MIN: usize = 48;
/// The length of a gossip key's line: 32 bytes in base64.
const GOSSIP_KEY_BYTES: usize = 45;

/// Whether the file holds a key, a token or a snapshot of Skein. Blocks.
pub(super) fn holds_credential(file: &File) -> io::Result<bool> {
    let mut head = [0; HEAD_BYTES];
    let length = file.read_at(&mut head, 0)?;
    let head = &head[..length];
    let has_word = |prefix: &str| {
        memmem::find_iter(head, prefix).any(|at| {
            let digits = head[at + prefix.len()..].get(..DIGITS_MIN);
            digits.is_some_and(|it| it.iter().all(u8::is_ascii_alphanumeric))
        })
    };
    // Other programs write these forms too, and may publish them, but not with Skein's mode 0600.
    let may_be_key = (head.starts_with(b"-----BEGIN")
        && memmem::find(head, b"PRIVATE KEY-----").is_some())
        || (length == GOSSIP_KEY_BYTES && head.ends_with(b"=\n"));
    Ok(has_word(TOKEN_PREFIX)
        || has_word(RECOVERY_KEY_PREFIX)
        || head.starts_with(DATA_KEYS_PREFIX.as_bytes())
        || (head.get(SNAPSHOT_MAGIC_AT..)).is_some_and(|it| it.starts_with(&SNAPSHOT_MAGIC))
        || (may_be_key && file.metadata()?.mode() & 0o077 == 0))
}

#[derive(Debug, Default)]
pub(super) struct KeyFiles(BTreeSet<Box<str>>);

impl KeyFiles {
    pub(super) fn new(config: &CompiledConfig) -> Self {
        let listeners = config.listeners.values().filter_map(|it| it.tls.as_ref());
        let clusters = config
            .clusters
            .values()
            .filter_map(|it| it.tls.as_ref()?.certificate.as_ref());
        let sources = listeners
            .flat_map(|it| it.certificates.iter())
            .chain(clusters);
        let paths = sources.filter_map(|source| match source {
            CertificateSource::Files { private_key, .. } => Some(private_key.clone()),
            CertificateSource::Secret { .. } => None,
        });
        Self(paths.collect())
    }

    /// The device and the inode of each. Blocks. The paths are resolved on each use, because a
    /// renewal replaces their files.
    pub(super) fn inodes(&self) -> impl Iterator<Item = (u64, u64)> {
        let keys = self.0.iter().flat_map(|it| fs::metadata(&**it));
        keys.map(|it| (it.dev(), it.ino()))
    }

    /// Whether `file`, which has this `inode`, is one of the keys. Blocks.
    pub(super) fn contains(&self, file: &File, inode: (u64, u64)) -> io::Result<bool> {
        if !self.inodes().any(|it| it == inode) {
            return Ok(false);
        }
        // Otherwise one namespace could hide another's page by naming it as a key.
        let mut content = Vec::new();
        file.take(SEARCHED_BYTES_MAX).read_to_end(&mut content)?;
        Ok(String::from_utf8_lossy(&content).contains("PRIVATE KEY-----"))
    }
}
