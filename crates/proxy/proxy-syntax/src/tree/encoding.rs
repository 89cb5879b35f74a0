//! Decodes the bytes of an input to text, and enforces the size limit.
//!
//! Accepts UTF-8, and UTF-16 with a byte order mark, which Windows tools write. Other encodings
//! cannot be detected reliably, so they are rejected.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

use super::{INPUT_BYTES_MAX, Position, SyntaxError};

/// Refuses an input of `length` bytes if that is too large. The message gives no size, because a
/// caller stops reading at the limit.
pub(crate) fn check_size(length: usize) -> Result<(), SyntaxError> {
    if length <= INPUT_BYTES_MAX {
        return Ok(());
    }
    let limit = INPUT_BYTES_MAX >> 20;
    let text = format!("the input is larger than the limit of {limit} MiB; split it");
    Err(SyntaxError::new(text, Position::default()))
}

pub(crate) fn decode_bytes(bytes: &[u8]) -> Result<Cow<'_, str>, SyntaxError> {
    check_size(bytes.len())?;
    let text = match Encoding::for_bom(bytes) {
        Some((encoding, mark_length)) if encoding != UTF_8 => encoding
            .decode_without_bom_handling_and_without_replacement(&bytes[mark_length..])
            .ok_or_else(unknown_encoding)?,
        _ => Cow::Borrowed(decode_utf8(bytes)?),
    };
    // UTF-32, and UTF-16 without a byte order mark, have a NUL in their first character.
    if text.bytes().take(2).any(|byte| byte == 0) {
        return Err(unknown_encoding());
    }
    Ok(text)
}

fn decode_utf8(bytes: &[u8]) -> Result<&str, SyntaxError> {
    std::str::from_utf8(bytes).map_err(|error| {
        let (valid, invalid) = bytes.split_at(error.valid_up_to());
        let valid = String::from_utf8_lossy(valid);
        let line = valid.rsplit('\n').next().unwrap_or_default();
        let position = Position {
            line: 1 + valid.matches('\n').count(),
            column: 1 + line.chars().count(),
        };
        let text = format!(
            "the byte {:#04x} is not UTF-8 text; save the file as UTF-8",
            invalid[0]
        );
        SyntaxError::new(text, position)
    })
}

fn unknown_encoding() -> SyntaxError {
    let text = "the input is binary, or text in an unknown encoding; save the file as UTF-8";
    SyntaxError::new(text, Position::default())
}
