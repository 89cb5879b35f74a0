//! Finds the prefixes of a key in a sorted list, without scanning it.

/// The indexes of the items whose prefix starts `key`, longest first.
pub(crate) fn prefixes_of<T>(
    mut sorted: &[T],
    mut key: &[u8],
    prefix: impl Fn(&T) -> &[u8],
) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        loop {
            let after = sorted.partition_point(|it| prefix(it) <= key);
            let (nearest, earlier) = sorted[..after].split_last()?;
            // An earlier item shares no more with the key than this one.
            (sorted, key) = (earlier, common_prefix(key, prefix(nearest)));
            if key.len() == prefix(nearest).len() {
                return Some(earlier.len());
            }
        }
    })
}

/// The longest start of `key` that `other` has too.
pub(crate) fn common_prefix<'a>(key: &'a [u8], other: &[u8]) -> &'a [u8] {
    &key[..key.iter().zip(other).take_while(|(a, b)| a == b).count()]
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn finds_what_a_scan_finds(mut sorted in vec(vec(0..3_u8, 0..4), 0..20), key in vec(0..3_u8, 0..5)) {
            sorted.sort();
            let scanned = (0..sorted.len()).rev().filter(|it| key.starts_with(&sorted[*it]));
            prop_assert!(prefixes_of(&sorted, &key, Vec::as_slice).eq(scanned));
        }
    }

    #[test]
    fn a_key_without_a_prefix_is_compared_with_few() {
        let sorted = Vec::from_iter((0..250).map(|number| format!("team/{number:03}/")));
        for key in ["other", "zone", "team/999/key"] {
            let reads = Cell::new(0);
            let found = prefixes_of(&sorted, key.as_bytes(), |it| {
                reads.set(reads.get() + 1);
                it.as_bytes()
            });
            assert_eq!(found.count(), 0);
            assert!(reads.get() <= 20, "{key}: {reads:?}");
        }
    }
}
