//! Quotes the arguments of a suggested command, so that it can be pasted into a shell.

use super::escape;

/// One argument, on one line.
pub fn word(bytes: &[u8]) -> String {
    let text = escape::line(bytes);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:,".contains(byte);
    if !bytes.is_empty() && bytes.iter().all(is_plain) {
        text
    } else if text.contains(['\\', '\'']) {
        format!("$'{}'", text.replace('\'', "\\'"))
    } else {
        format!("'{text}'")
    }
}

/// A space, and the long flag `name` with its value.
pub fn flag(name: &str, value: &[u8]) -> String {
    let separator = if value.starts_with(b"-") { '=' } else { ' ' };
    format!(" --{name}{separator}{}", word(value))
}
