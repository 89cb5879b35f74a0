//! The files through which the local administrator instructs a node: a pin, and a request to retry
//! quarantined versions.
//!
//! They hold no secret and are world-readable, so a node can read what root has written.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use model::ConfigRevision;

use crate::base::last_known_good::file::{self, LoadError};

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
    replace(data_dir, PIN_FILE, &bytes)
}

/// Returns whether there was a pin.
pub(super) fn remove(data_dir: &Path) -> io::Result<bool> {
    let existed = remove_file(&data_dir.join(PIN_FILE))?;
    File::open(data_dir)?.sync_all()?;
    Ok(existed)
}

pub(super) fn request_retry(data_dir: &Path) -> io::Result<()> {
    replace(data_dir, RETRY_FILE, b"")
}

pub(super) fn is_retry_requested(data_dir: &Path) -> bool {
    data_dir.join(RETRY_FILE).exists()
}

/// Returns whether there was a request, and it is gone now.
pub(super) fn take_retry_request(data_dir: &Path) -> bool {
    is_retry_requested(data_dir) && remove_file(&data_dir.join(RETRY_FILE)).unwrap_or(false)
}

/// Replaces a file atomically and durably. It follows no link that the node's user has placed.
fn replace(data_dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = data_dir.join(format!("{name}.tmp"));
    remove_file(&temporary)?;
    let mut file = File::create_new(&temporary)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(temporary, data_dir.join(name))?;
    File::open(data_dir)?.sync_all()
}

fn remove_file(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}
