//! Restores the case of header names in a head that has been written in lower case.
//!
//! Works in place on the finished bytes, so that clusters without `preserve_header_case` pay
//! nothing. Never changes anything but the case of a name.

use std::collections::{HashMap, VecDeque};

/// Spells each name in `written` as it is in the `original` head: the n-th field of a name like the
/// n-th one there. A name that is not in the original is written `Like-This`.
pub(crate) fn restore_case(written: &mut [u8], original: &[u8]) {
    let mut spellings: HashMap<Vec<u8>, VecDeque<&[u8]>> = HashMap::new();
    for line in original.split(|byte| *byte == b'\n').skip(1) {
        let name = &line[..name_len(line)];
        spellings
            .entry(name.to_ascii_lowercase())
            .or_default()
            .push_back(name);
    }
    for line in written.split_mut(|byte| *byte == b'\n').skip(1) {
        let len = name_len(line);
        let name = &mut line[..len];
        match spellings.get_mut(&*name) {
            Some(known) => {
                name.copy_from_slice(known[0]);
                if known.len() > 1 {
                    known.pop_front();
                }
            }
            None => {
                let words = name.split_mut(|byte| *byte == b'-');
                words
                    .filter_map(<[u8]>::first_mut)
                    .for_each(u8::make_ascii_uppercase);
            }
        }
    }
}

/// 0 for a line that is not a field.
fn name_len(line: &[u8]) -> usize {
    let colon = memchr::memchr(b':', line).unwrap_or(0);
    line[..colon].trim_ascii_end().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_get_their_original_case_and_nothing_else_changes() {
        let original = b"GET /a:b HTTP/1.1\r\nSOAPAction: X\r\nx-A: 1\r\nX-a : 2\nplain: 3\r\n\r\n";
        let mut written =
            b"GET /a:b HTTP/1.1\r\nx-a: 1\r\nx-a: 2\r\nx-a: 3\r\nsoapaction: x:y\r\nplain: 3\r\nx-new-: a\r\n\r\n".to_vec();
        restore_case(&mut written, original);
        assert_eq!(
            String::from_utf8(written).unwrap(),
            "GET /a:b HTTP/1.1\r\nx-A: 1\r\nX-a: 2\r\nX-a: 3\r\nSOAPAction: x:y\r\nplain: 3\r\nX-New-: a\r\n\r\n"
        );
    }
}
