//! The files through which the local administrator instructs a node: a pin, and a request to retry
//! quarantined versions.
//!
//! They hold no secret and are world-readable, so a node can read what root has written.

use std::path::Path;
use std::{fs, io};

use model::ConfigRevision;
use node_base::last_known_good::file::{self, LoadError};

const PIN_FILE: &str = "config-pin";
/// The pin's header; the number is the format version.
const HEADER: &str = "skein config-pin 1 ";
/// Exists until the node has lifted its quarantines.
const RETRY_FILE: &str = "config-retry";

pub(super) fn load(data_dir: &Path) -> Result<Option<ConfigRevision>, LoadError> {
    file::load(data_dir.join(PIN_FILE), HEADER)
}

pub(super) fn save(data_dir: &Path, revision: ConfigRevision) -> io::Result<()> {
    let (bytes, _) = file::framed(HEADER, revision.to_string().as_bytes());
    atomic_file::replace_world_readable(&data_dir.join(PIN_FILE), &bytes)
}

/// Returns whether there was a pin.
pub(super) fn remove(data_dir: &Path) -> io::Result<bool> {
    let existed = remove_file(&data_dir.join(PIN_FILE))?;
    atomic_file::sync_dir(data_dir)?;
    Ok(existed)
}

pub(super) fn request_retry(data_dir: &Path) -> io::Result<()> {
    atomic_file::replace_world_readable(&data_dir.join(RETRY_FILE), b"")
}

pub(super) fn is_retry_requested(data_dir: &Path) -> bool {
    data_dir.join(RETRY_FILE).exists()
}

/// Returns whether there was a request, and it is gone now.
pub(super) fn take_retry_request(data_dir: &Path) -> bool {
    is_retry_requested(data_dir) && remove_file(&data_dir.join(RETRY_FILE)).unwrap_or(false)
}

fn remove_file(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}
