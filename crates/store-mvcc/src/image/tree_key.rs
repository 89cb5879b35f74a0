//! The key of the tree of live keys.
//!
//! A write copies the nodes on its path, with all their keys. A short key is therefore stored in the
//! node itself: counting a reference to each one costs a cache miss, and so does comparing it.

use std::borrow::Borrow;
use std::cmp::Ordering;

use bytes::Bytes;

/// The longest key that fits, with its length and the variant, into 48 bytes.
const INLINE_BYTES_MAX: usize = 46;

/// A key, ordered like its bytes.
#[derive(Debug, Clone)]
pub(crate) enum TreeKey {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Shared(Bytes),
}

impl TreeKey {
    pub(crate) fn new(key: &Bytes) -> Self {
        let mut inline = [0; INLINE_BYTES_MAX];
        match inline.get_mut(..key.len()) {
            Some(used) => used.copy_from_slice(key),
            None => return Self::Shared(key.clone()),
        }
        Self::Inline(key.len() as u8, inline)
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for TreeKey {
    fn borrow(&self) -> &[u8] {
        self.bytes()
    }
}

impl PartialEq for TreeKey {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for TreeKey {}

impl PartialOrd for TreeKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for TreeKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.bytes().cmp(other.bytes())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Keys of few different bytes share long prefixes, and include the padding's zero.
        #[test]
        fn keys_are_ordered_like_their_bytes(
            prefix in vec(0..2_u8, 0..2 * INLINE_BYTES_MAX),
            endings in [vec(0..2_u8, 0..4), vec(0..2_u8, 0..4)],
        ) {
            let [a, b] = endings.map(|ending| Bytes::from([&prefix[..], &ending].concat()));
            let (left, right) = (TreeKey::new(&a), TreeKey::new(&b));
            prop_assert_eq!(left.bytes(), &a);
            prop_assert_eq!((left.cmp(&right), left == right), (a.cmp(&b), a == b));
        }
    }
}
