//! Copies the key and value of a version out of a request or a file, whose buffer it must not pin.
//!
//! An ordinary [`Bytes`] allocates its reference count separately, on the first clone, so a key and
//! a value take four allocations. Small ones share a single allocation with their count instead.

use bytes::Bytes;

/// The reference count, and a word that stays unused. mimalloc 3 pads a request for its alignment, so
/// one that fills its size class exactly would get a block of the next class.
const OVERHEAD_BYTES: usize = 2 * size_of::<usize>();

/// Copies a key and its value. A clone of the key may pin up to 2 KiB of the value, so copy a key
/// that outlives its version.
pub fn copy_key_and_value(key: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    // Only an array can be allocated together with its count, so each size has its own type.
    macro_rules! pack_into_smallest {
        ($($size:literal)*) => {$({
            const CAPACITY: usize = $size - OVERHEAD_BYTES;
            if key.len() + value.len() <= CAPACITY {
                return pack::<CAPACITY>(key, value);
            }
        })*};
    }
    // The allocator rounds up to these size classes anyway.
    pack_into_smallest!(
        32 48 64 80 96 112 128 160 192 224 256 320 384 448 512 640 768 896 1024 1280 1536 1792 2048
    );
    (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
}

fn pack<const CAPACITY: usize>(key: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    let length = key.len() + value.len();
    let mut array = [0; CAPACITY];
    array[..key.len()].copy_from_slice(key);
    array[key.len()..length].copy_from_slice(value);
    let mut both = Bytes::from_owner(array);
    both.truncate(length);
    (both.split_to(key.len()), both)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_every_size_and_packs_the_small_ones() {
        let source = Vec::from_iter((1..=251_u8).cycle().take(2_100));
        for length in 0..source.len() {
            for key_length in [0, length / 3, length] {
                let original = source[..length].split_at(key_length);
                let (key, value) = copy_key_and_value(original.0, original.1);
                assert_eq!((&key[..], &value[..]), original);
                if length <= 2_032 && !key.is_empty() && !value.is_empty() {
                    assert_eq!(key.as_ptr_range().end, value.as_ptr());
                }
            }
        }
    }
}
