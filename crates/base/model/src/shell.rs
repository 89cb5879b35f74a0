//! Quotes the arguments of a suggested command, so that it can be pasted into a shell.

use std::path::Path;

use crate::printable::is_unprintable;

/// One argument, on one line. Printable text is quoted for every POSIX shell. Anything else needs
/// `$'…'`, which dash lacks.
pub fn word(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:,".contains(byte);
    match str::from_utf8(bytes) {
        Ok(text) if !bytes.is_empty() && bytes.iter().all(is_plain) => text.to_owned(),
        Ok(text) if !text.contains(is_unprintable) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", bytes.escape_ascii()),
    }
}

/// A path as one argument.
pub fn path(path: &Path) -> String {
    word(path.as_os_str().as_encoded_bytes())
}

/// A space, and the long flag `name` with its value.
pub fn flag(name: &str, value: &[u8]) -> String {
    let separator = if value.starts_with(b"-") { '=' } else { ' ' };
    format!(" --{name}{separator}{}", word(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_gets_the_simplest_quotes_that_keep_it_whole_and_printable() {
        for (bytes, expected) in [
            (&b"https://a:1,b/c_d-e.f"[..], "https://a:1,b/c_d-e.f"),
            (b"", "''"),
            ("~ $é\\".as_bytes(), r"'~ $é\'"),
            (b"it's", r"'it'\''s'"),
            (b"it's\n\\\xff", r"$'it\'s\n\\\xff'"),
            ("\u{202e}".as_bytes(), r"$'\xe2\x80\xae'"),
        ] {
            assert_eq!(word(bytes), expected);
        }
    }
}
