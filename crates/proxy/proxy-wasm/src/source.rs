//! Where a node finds the modules of its plugins.

use std::io;

/// Supplies WebAssembly modules by their digest.
pub trait ModuleSource: Send + Sync {
    /// The module with this SHA-256 digest, in lower-case hexadecimal. It may block.
    fn load(&self, sha256: &str) -> io::Result<Vec<u8>>;
}

/// The source of a proxy that runs without a store.
#[derive(Debug)]
pub struct NoModules;

impl ModuleSource for NoModules {
    fn load(&self, _: &str) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::NotFound.into())
    }
}
