//! The keys that separate the subtrees of a branch.
//!
//! A write copies the nodes on its path, with all their keys. A short key is therefore stored in the
//! node itself: counting a reference to each one costs a cache miss, and so does comparing it.

use std::sync::Arc;

/// The longest key that fits, with its length and the variant, into 48 bytes.
const INLINE_BYTES_MAX: usize = 46;

/// A copy of a key, which may outlive all its versions.
#[derive(Debug, Clone)]
pub(super) enum TreeKey {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Shared(Arc<[u8]>),
}

impl TreeKey {
    pub(super) fn new(key: &[u8]) -> Self {
        let mut inline = [0; INLINE_BYTES_MAX];
        match inline.get_mut(..key.len()) {
            Some(used) => used.copy_from_slice(key),
            None => return Self::Shared(key.into()),
        }
        Self::Inline(key.len() as u8, inline)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Self::Shared(bytes) => bytes,
        }
    }
}
