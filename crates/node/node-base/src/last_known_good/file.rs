//! The file format shared by the last-known-good config and the endpoint caches: a header line with
//! the format version and a CRC-32 of the body, followed by JSON.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The file exists but cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("failed to read {path}: {source}")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{path} is corrupt ({error}); it is ignored, and will be rebuilt from live data")]
    Corrupt { path: PathBuf, error: String },
}

/// Loads a file; `None` if it does not exist.
pub fn load<T: DeserializeOwned>(path: PathBuf, header: &str) -> Result<Option<T>, LoadError> {
    Ok(read(path, header)?.map(|(content, _)| content))
}

/// Replaces a file atomically and durably.
pub fn save<T: Serialize>(path: &Path, header: &str, content: &T) -> std::io::Result<()> {
    write(path, header, content).map(drop)
}

/// Like [`load`], and also returns the checksum.
pub(super) fn read<T: DeserializeOwned>(
    path: PathBuf,
    header: &str,
) -> Result<Option<(T, u32)>, LoadError> {
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(LoadError::Read { path, source }),
    };
    match decode(&bytes, header) {
        Ok(found) => Ok(Some(found)),
        Err(error) => Err(LoadError::Corrupt { path, error }),
    }
}

/// Like [`save`], and returns the checksum and size of the file.
pub(super) fn write<T: Serialize>(
    path: &Path,
    header: &str,
    content: &T,
) -> std::io::Result<(u32, usize)> {
    let (bytes, checksum) = framed(header, &serde_json::to_vec(content)?);
    atomic_file::replace(path, &bytes)?;
    Ok((checksum, bytes.len()))
}

/// The bytes of a file with this body, and its checksum.
pub fn framed(header: &str, body: &[u8]) -> (Vec<u8>, u32) {
    let checksum = crc32fast::hash(body);
    let header = format!("{header}{checksum:08x}\n");
    ([header.as_bytes(), body].concat(), checksum)
}

fn decode<T: DeserializeOwned>(bytes: &[u8], prefix: &str) -> Result<(T, u32), String> {
    let end = bytes
        .iter()
        .position(|&byte| byte == b'\n')
        .ok_or("it has no header line")?;
    let (header, body) = (&bytes[..end], &bytes[end + 1..]);
    let stored = header
        .strip_prefix(prefix.as_bytes())
        .ok_or("its format is unknown")?;
    let checksum = crc32fast::hash(body);
    if stored != format!("{checksum:08x}").as_bytes() {
        return Err("its checksum does not match".to_owned());
    }
    let content = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    Ok((content, checksum))
}
