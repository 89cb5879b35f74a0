//! The cache file of a followed prefix: a protobuf message and its CRC-32. All functions block.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use prost::Message;

/// The keys below a prefix at one revision.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Content {
    #[prost(string, tag = "1")]
    pub(super) prefix: String,
    /// The names exclude the prefix.
    #[prost(btree_map = "string, bytes", tag = "2")]
    pub(super) keys: BTreeMap<String, Vec<u8>>,
}

/// Returns `None` if the file does not exist.
pub(super) fn load(path: &Path, prefix: &str) -> io::Result<Option<Content>> {
    let mut file = match std::fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    if file.metadata()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("it belongs to another user"));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    match decode(&bytes) {
        Some(content) if content.prefix == prefix => Ok(Some(content)),
        Some(other) => Err(io::Error::other(format!(
            "it belongs to the prefix `{}`",
            other.prefix
        ))),
        None => Err(io::Error::other("it is damaged")),
    }
}

pub(super) fn save(path: &Path, encoded: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    // Several instances of a program may share the file.
    let _lock = atomic_file::lock_dir(path.parent().unwrap_or(&path))?;
    atomic_file::replace(&path, encoded)
}

pub(super) fn encode(content: &Content) -> Vec<u8> {
    let mut bytes = content.encode_to_vec();
    let checksum = crc32fast::hash(&bytes);
    bytes.extend(checksum.to_be_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Content> {
    let (message, checksum) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(message) != u32::from_be_bytes(*checksum) {
        return None;
    }
    Content::decode(message).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Content, decode, encode};

    proptest! {
        #[test]
        fn damage_is_detected(value: Vec<u8>, at: usize, flip in 1..=255_u8) {
            let content = Content { prefix: "a/".into(), keys: [("b".into(), value)].into() };
            let mut bytes = encode(&content);
            prop_assert_eq!(decode(&bytes), Some(content));
            let at = at % bytes.len();
            prop_assert_eq!(decode(&bytes[..at]), None);
            bytes[at] ^= flip;
            prop_assert_eq!(decode(&bytes), None);
        }
    }
}
