//! Recognizes the private keys that the config names, under any name or link.
//!
//! Those that the node's flags name are outside every `--files-root`, or the node does not start.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;

use proxy_config::compiled::{CertificateSource, CompiledConfig};

/// How much of a file is searched for a key.
const SEARCHED_BYTES_MAX: u64 = 1 << 20;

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

    /// Blocks. The paths are resolved on each use, because a renewal replaces their files.
    pub(super) fn contains(&self, file: &File, metadata: &Metadata) -> io::Result<bool> {
        let mut keys = self.0.iter().flat_map(|it| fs::metadata(&**it));
        if !keys.any(|it| (it.dev(), it.ino()) == (metadata.dev(), metadata.ino())) {
            return Ok(false);
        }
        // Otherwise one namespace could hide another's page by naming it as a key.
        let mut content = Vec::new();
        file.take(SEARCHED_BYTES_MAX).read_to_end(&mut content)?;
        Ok(String::from_utf8_lossy(&content).contains("PRIVATE KEY-----"))
    }
}
