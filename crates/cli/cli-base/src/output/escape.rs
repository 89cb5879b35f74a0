//! Lossless escaping of keys, values and remote text, for terminals and for JSON.

use std::borrow::Cow;
use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use model::is_unprintable;
use serde_json::Value;

/// Escapes a name or message for use within one line. Unlike [`line()`] it keeps backslashes, so
/// regexes stay readable and escaping is idempotent.
pub fn inline(text: &str) -> Cow<'_, str> {
    replace(text, is_unprintable, push_escaped)
}

/// Like [`inline`], but keeps newlines and tabs.
pub fn multiline(text: &str) -> Cow<'_, str> {
    let is_escaped = |c| is_unprintable(c) && c != '\n' && c != '\t';
    replace(text, is_escaped, push_escaped)
}

/// Escapes the remaining unprintable characters of serialized JSON as `\uNNNN`. They can only occur
/// inside strings.
pub fn json(json: &str) -> Cow<'_, str> {
    let push = |escaped: &mut String, character| {
        write!(escaped, "\\u{:04x}", u32::from(character))
            .expect("writing to a String cannot fail");
    };
    replace(json, |c| is_unprintable(c) && c != '\n', push)
}

fn replace(text: &str, is_escaped: fn(char) -> bool, push: fn(&mut String, char)) -> Cow<'_, str> {
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_escaped(character) {
            push(&mut escaped, character);
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

fn push_escaped(escaped: &mut String, character: char) {
    match character {
        '\n' => escaped.push_str("\\n"),
        '\t' => escaped.push_str("\\t"),
        '\r' => escaped.push_str("\\r"),
        _ => push_hex(escaped, character.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

/// Formats `bytes` as one line: printable text unchanged, everything else as `\n`, `\t`, `\r`, `\\`
/// or `\xNN`. Different inputs give different outputs.
pub fn line(bytes: &[u8]) -> String {
    let mut escaped = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => escaped.push_str("\\\\"),
                _ if is_unprintable(character) => push_escaped(&mut escaped, character),
                printable => escaped.push(printable),
            }
        }
        push_hex(&mut escaped, chunk.invalid());
    }
    escaped
}

/// Returns `bytes` as multi-line text if that is safe on a terminal, otherwise as [`line()`].
pub(crate) fn block(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text)
            if !text
                .chars()
                .any(|c| c.is_control() && c != '\n' && c != '\t') =>
        {
            text.to_owned()
        }
        _ => line(bytes),
    }
}

/// Returns `bytes` as a string, or `None` if they are not UTF-8.
pub fn text(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

/// `bytes` in base64 (standard alphabet, padded).
pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Applies `change` to every string and field name in `value`.
pub fn map_strings(value: Value, change: &mut impl FnMut(String) -> String) -> Value {
    match value {
        Value::String(text) => Value::String(change(text)),
        Value::Array(items) => items
            .into_iter()
            .map(|item| map_strings(item, change))
            .collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| (change(name), map_strings(value, change)))
            .collect(),
        other => other,
    }
}

fn push_hex(escaped: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(escaped, "\\x{byte:02x}").expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_keeps_every_byte_and_has_no_control_characters() {
        assert_eq!(line("grüße 1".as_bytes()), "grüße 1");
        assert_eq!(line(b"a\nb\tc\\d"), "a\\nb\\tc\\\\d");
        assert_eq!(line(b"\x1b[31m\xff\xfe!"), "\\x1b[31m\\xff\\xfe!");
        assert_eq!(line("\u{85}".as_bytes()), "\\xc2\\x85");
        assert_eq!(line("\u{202e}".as_bytes()), "\\xe2\\x80\\xae");
        assert_eq!(multiline("\u{feff}{}\n"), "\\xef\\xbb\\xbf{}\n");
        assert_ne!(line(b"\\n"), line(b"\n"));
    }

    #[test]
    fn a_block_is_unchanged_unless_it_has_control_characters() {
        assert_eq!(block(b"two\nlines\\"), "two\nlines\\");
        assert_eq!(block(b"red: \x1b[31m\n"), "red: \\x1b[31m\\n");
        assert_eq!(block(b"\xff"), "\\xff");
    }

    #[test]
    fn only_utf8_is_returned_as_text() {
        assert_eq!(text(b"ok"), Some("ok".into()));
        assert_eq!(text(b"\xff"), None);
        assert_eq!(base64(b"\xff\x00"), "/wA=");
    }
}
