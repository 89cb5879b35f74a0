//! XXH64, the hash of keys and endpoints: Envoy's default for ring hash and Maglev.
//!
//! It needs no protection against chosen keys: a client that picks colliding keys only picks the
//! endpoint that serves them.

/// Hashes `bytes`. Different seeds give independent hash functions.
pub fn hash(bytes: &[u8], seed: u64) -> u64 {
    twox_hash::XxHash64::oneshot(seed, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Published values of the reference implementation.
    #[test]
    fn matches_the_xxh64_test_vectors() {
        for (text, seed, expected) in [
            ("", 0, 0xef46_db37_51d8_e999),
            ("a", 0, 0xd24e_c4f1_a98c_6e5b),
            ("abc", 0, 0x44bc_2cf5_ad77_0999),
            ("message digest", 0, 0x066e_d728_fcee_b3be),
            ("abcdefghijklmnopqrstuvwxyz", 0, 0xcfe1_f278_fa89_835c),
            (
                "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789",
                0,
                0xaaa4_6907_d304_7814,
            ),
            (
                "12345678901234567890123456789012345678901234567890123456789012345678901234567890",
                0,
                0xe04a_477f_19ee_145d,
            ),
        ] {
            assert_eq!(hash(text.as_bytes(), seed), expected, "{text}");
        }
        assert_ne!(hash(b"a", 1), hash(b"a", 0));
    }
}
