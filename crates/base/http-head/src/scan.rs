//! Searches text for a class of bytes.

/// Whether any byte satisfies `test`. Unlike `Iterator::any`, it compiles to vector instructions if
/// `test` only compares.
#[inline]
pub fn any_byte(bytes: &[u8], test: impl Fn(u8) -> bool) -> bool {
    let in_block = |block: &[u8]| block.iter().fold(false, |found, byte| found | test(*byte));
    if let Some(last) = bytes.last_chunk::<16>() {
        let (blocks, _) = bytes.as_chunks::<16>();
        return blocks.iter().any(|block| in_block(block)) || in_block(last);
    }
    match (bytes.first_chunk::<8>(), bytes.last_chunk::<8>()) {
        (Some(first), Some(last)) => in_block(first) || in_block(last),
        _ => bytes.iter().any(|byte| test(*byte)),
    }
}

const ONES: u64 = u64::MAX / 0xff;

/// Sets the highest bit of the first byte that is DEL or below `min`. It may also set that of later
/// bytes, and of a `~`.
#[inline(always)]
fn controls(word: &[u8; 8], min: u8) -> u64 {
    let word = u64::from_le_bytes(*word);
    (word.wrapping_sub(ONES * u64::from(min)) | word.wrapping_add(ONES)) & !word & (ONES << 7)
}

/// The first position from `at` on that may hold DEL or a byte below `min`, or else the end.
#[inline(always)]
pub(crate) fn skip_text(bytes: &[u8], mut at: usize, min: u8) -> usize {
    while let Some(word) = bytes.get(at..at + 8).and_then(<[u8]>::first_chunk) {
        match controls(word, min) {
            0 => at += 8,
            found => return at + found.trailing_zeros() as usize / 8,
        }
    }
    while bytes
        .get(at)
        .is_some_and(|byte| *byte >= min && *byte != 0x7f)
    {
        at += 1;
    }
    at
}

/// Whether there is a control character other than a tab.
#[inline]
pub(crate) fn has_control(bytes: &[u8]) -> bool {
    let is_suspect = |word| controls(word, b' ') != 0;
    bytes
        .last_chunk()
        .is_none_or(|last| is_suspect(last) || bytes.as_chunks().0.iter().any(is_suspect))
        && bytes.iter().any(|byte| is_control(*byte))
}

#[inline]
pub(crate) fn is_control(byte: u8) -> bool {
    byte.is_ascii_control() && byte != b'\t'
}

/// The position of the first colon.
#[inline(always)]
pub(crate) fn find_colon<const N: usize>(block: &[u8; N]) -> Option<usize> {
    block
        .as_chunks()
        .0
        .iter()
        .enumerate()
        .find_map(|(at, word)| {
            let word = u64::from_le_bytes(*word) ^ (ONES * u64::from(b':'));
            let found = word.wrapping_sub(ONES) & !word & (ONES << 7);
            (found != 0).then(|| at * 8 + found.trailing_zeros() as usize / 8)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_byte_at_every_position_of_every_length() {
        for length in 0..70 {
            let bytes: Vec<u8> = (0..length).collect();
            for wanted in 0..=length {
                assert_eq!(any_byte(&bytes, |byte| byte == wanted), wanted < length);
            }
        }
    }
}
