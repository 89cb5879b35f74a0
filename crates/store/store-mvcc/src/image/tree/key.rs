//! How nodes store keys: branches hold copies, and leaves only abbreviations.
//!
//! A write copies the nodes on its path, with all their keys. A short key is therefore stored in the
//! branch itself: counting a reference to each one costs a cache miss, and so does comparing it.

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

/// An abbreviation of `key`, which must not be less than `base`. Keys whose codes differ are ordered
/// like their codes. This is offset-value coding: where the key departs from `base`, and the six
/// bytes from there on.
pub(super) fn code(base: &[u8], key: &[u8]) -> u64 {
    let shared = base
        .iter()
        .zip(key)
        .take_while(|(left, right)| left == right);
    let offset = u16::try_from(shared.count()).unwrap_or(u16::MAX);
    let rest = &key[usize::from(offset)..];
    (0..6).fold(u64::from(!offset), |code, index| {
        (code << 8) | u64::from(rest.get(index).copied().unwrap_or(0))
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Keys of few different bytes share long prefixes, and include the padding's zero.
        #[test]
        fn codes_are_ordered_like_their_keys(
            prefix in prop_oneof![9 => 0..2 * INLINE_BYTES_MAX, 1 => 65_530..65_540_usize],
            endings in prop::array::uniform3(vec(0..2_u8, 0..10)),
        ) {
            let mut keys = endings.map(|ending| [vec![0; prefix], ending].concat());
            keys.sort();
            let base = TreeKey::new(&keys[0]);
            prop_assert_eq!(base.bytes(), &keys[0]);
            prop_assert!(keys.is_sorted_by_key(|key| code(base.bytes(), key)));
        }
    }
}
