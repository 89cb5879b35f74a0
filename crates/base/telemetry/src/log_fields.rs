//! Escapes control characters in text logs, so that user input cannot forge a line or control a
//! terminal.

use std::fmt;

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// Formats fields in the default way, then escapes them.
#[derive(Debug)]
pub(crate) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|character| {
            if needs_escape(character) {
                write!(out, "{}", character.escape_default())
            } else {
                out.write_char(character)
            }
        })
    }
}

/// Control characters, Unicode's line separators, and bidirectional overrides.
fn needs_escape(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_hostile_name_stays_on_its_line() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .fmt_fields(EscapedFields)
            .with_writer(Arc::new(writer))
            .finish();
        let name = "a\u{1b}[2J\nINFO forged\u{202e}é";
        tracing::subscriber::with_default(subscriber, || tracing::info!(%name, "user {name}"));
        let mut log = String::new();
        reader.read_to_string(&mut log).unwrap();
        assert!(!log.trim_end().contains(needs_escape), "{log:?}");
        assert!(log.contains(r"[2J\nINFO forged\u{202e}é"), "{log:?}");
    }
}
