//! The encoding of header maps: the number of pairs, the lengths of each name and value, and then
//! each name and value with a NUL after it. Numbers are 32 bits, little-endian.

/// The most pairs in one map.
pub(crate) const PAIRS_MAX: usize = 4096;

/// A name and a value.
pub(crate) type Pair<'a> = (&'a [u8], &'a [u8]);

/// Appends the encoding of `pairs` to `out`. An empty map has no bytes.
pub(crate) fn encode<'a>(pairs: impl Iterator<Item = Pair<'a>> + Clone, out: &mut Vec<u8>) {
    let count = pairs.clone().count();
    if count == 0 {
        return;
    }
    out.extend((count as u32).to_le_bytes());
    for (name, value) in pairs.clone() {
        out.extend((name.len() as u32).to_le_bytes());
        out.extend((value.len() as u32).to_le_bytes());
    }
    for text in pairs.flat_map(|(name, value)| [name, value]) {
        out.extend_from_slice(text);
        out.push(0);
    }
}

/// Returns `None` if `bytes` is truncated or has too many pairs.
pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<Pair<'_>>> {
    if matches!(bytes, [] | [0]) {
        return Some(Vec::new());
    }
    let (count, rest) = bytes.split_first_chunk()?;
    let count = u32::from_le_bytes(*count) as usize;
    if count > PAIRS_MAX {
        return None;
    }
    let (lengths, mut texts) = rest.split_at_checked(count * 8)?;
    let mut next_text = |length: [u8; 4]| {
        let (text, rest) = texts.split_at_checked(u32::from_le_bytes(length) as usize)?;
        texts = rest.get(1..)?;
        Some(text)
    };
    (lengths.as_chunks::<4>().0.as_chunks::<2>().0.iter())
        .map(|pair| Some((next_text(pair[0])?, next_text(pair[1])?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENCODED: &[u8] = b"\x02\0\0\0\x01\0\0\0\x01\0\0\0\x01\0\0\0\x02\0\0\0a\0x\0b\0yz\0";

    #[test]
    fn encoding_matches_the_specification() {
        let pairs: [Pair<'_>; 2] = [(b"a", b"x"), (b"b", b"yz")];
        let mut out = Vec::new();
        encode(pairs.into_iter(), &mut out);
        assert_eq!(out, ENCODED);
        assert_eq!(decode(ENCODED).unwrap(), pairs);
    }

    #[test]
    fn every_form_of_the_empty_map_is_accepted() {
        for empty in [&b""[..], b"\0", b"\0\0\0\0"] {
            assert_eq!(decode(empty), Some(Vec::new()));
        }
    }

    #[test]
    fn truncated_maps_and_huge_counts_are_rejected() {
        for length in 1..ENCODED.len() {
            assert_eq!(decode(&ENCODED[..length]), None, "{length}");
        }
        assert_eq!(decode(&[0xff; 64]), None);
    }
}
