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
