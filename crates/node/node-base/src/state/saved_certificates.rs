//! The file with this node's managed certificates, for a start without the store. Their private
//! keys stay sealed.

use std::io;
use std::path::Path;

use crate::last_known_good::file::{self, LoadError};
use crate::state::records::RecordSet;

/// The file's name in the data directory.
const FILE: &str = "managed-certificates.json";
/// The file's header; the number is the format version.
const HEADER: &str = "skein managed certificates 1 ";

/// The saved records, without their revisions. Blocks.
pub fn load(data_dir: &Path) -> Result<RecordSet, LoadError> {
    Ok(file::load(data_dir.join(FILE), HEADER)?.unwrap_or_default())
}

/// Replaces the file atomically and durably. Blocks.
pub fn save(data_dir: &Path, records: &RecordSet) -> io::Result<()> {
    file::save(&data_dir.join(FILE), HEADER, records)
}
