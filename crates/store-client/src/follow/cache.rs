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
    /// The prefix is the only key. A cache of 0.5 has neither this field nor the later ones.
    #[prost(bool, tag = "3")]
    pub(super) is_one_key: bool,
    #[prost(int64, tag = "4")]
    pub(super) revision: i64,
    /// Each of these identifies the mesh.
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub(super) mesh: Vec<Vec<u8>>,
}

impl Content {
    /// Fails if the keys are not those that `wanted` describes.
    fn check(&self, wanted: &Self) -> Result<(), String> {
        if self.prefix != wanted.prefix || self.is_one_key != wanted.is_one_key {
            let kind = if self.is_one_key { "key" } else { "prefix" };
            return Err(format!("it belongs to the {kind} `{}`", self.prefix));
        }
        if !self.mesh.is_empty() && !self.mesh.iter().any(|it| wanted.mesh.contains(it)) {
            return Err("it belongs to another mesh".to_owned());
        }
        Ok(())
    }
}

/// Returns `None` if the file does not exist.
pub(super) fn load(path: &Path, wanted: &Content) -> io::Result<Option<Content>> {
    let mut file = match std::fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    if file.metadata()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("it belongs to another user"));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let content = decode(&bytes).ok_or_else(|| io::Error::other("it is damaged"))?;
    content.check(wanted).map_err(io::Error::other)?;
    Ok(Some(content))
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

    #[test]
    fn a_cache_fits_its_own_mesh_and_one_of_0_5_fits_any() {
        let of = |mesh: &[&str]| Content {
            prefix: "a/".into(),
            mesh: mesh.iter().map(|it| it.as_bytes().to_vec()).collect(),
            ..Content::default()
        };
        assert_eq!(of(&["old", "new"]).check(&of(&["new"])), Ok(()));
        assert!(of(&["old", "new"]).check(&of(&["other"])).is_err());

        let message = b"\x0a\x02a/\x12\x06\x0a\x01n\x12\x014";
        let released = decode(&[&message[..], &crc32fast::hash(message).to_be_bytes()].concat());
        let released = released.unwrap();
        assert_eq!(released.keys["n"], b"4");
        assert_eq!(released.check(&of(&["any"])), Ok(()));
        let one_key = Content {
            is_one_key: true,
            ..of(&["any"])
        };
        assert!(released.check(&one_key).is_err());
    }

    proptest! {
        #[test]
        fn damage_is_detected(value: Vec<u8>, at: usize, flip in 1..=255_u8) {
            let keys = [("b".into(), value)].into();
            let content = Content { prefix: "a/".into(), keys, ..Content::default() };
            let mut bytes = encode(&content);
            prop_assert_eq!(decode(&bytes), Some(content));
            let at = at % bytes.len();
            prop_assert_eq!(decode(&bytes[..at]), None);
            bytes[at] ^= flip;
            prop_assert_eq!(decode(&bytes), None);
        }
    }
}
