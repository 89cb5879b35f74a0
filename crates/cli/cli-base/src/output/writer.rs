//! Writers that escape terminal control characters.
//!
//! Every report goes through one of them, so commands need not escape the names and messages that
//! they receive from a node.

use std::fmt;
use std::io::{self, Write};

use crate::output::escape;

/// Escapes text output.
///
/// One `writeln!` is one line: a newline or tab within it comes from a value and is escaped. Text
/// with a layout of its own is written by `write_all`, which keeps these two.
pub(super) struct TextWriter<W>(pub(super) W);

impl<W: Write> Write for TextWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        self.0.write_all(escape::multiline(&text).as_bytes())?;
        Ok(bytes.len())
    }

    fn write_fmt(&mut self, arguments: fmt::Arguments<'_>) -> io::Result<()> {
        let text = arguments.to_string();
        let (line, end) = text.split_at(text.len() - usize::from(text.ends_with('\n')));
        self.0.write_all(escape::inline(line).as_bytes())?;
        self.0.write_all(end.as_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Escapes the characters that `serde_json` leaves unescaped, without changing the parsed values.
pub(super) struct JsonWriter<W>(pub(super) W);

impl<W: Write> Write for JsonWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // `serde_json` writes whole characters.
        let json = std::str::from_utf8(bytes).map_err(io::Error::other)?;
        self.0.write_all(escape::json(json).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const TRICKY: &str =
        "[a\\\\\"é\\x00-\\x20\\x7f-\\u{9f}\\u{2028}-\\u{202e}\\u{2066}-\\u{2069}]*";

    #[test]
    fn a_block_keeps_its_lines_and_tabs() {
        let mut out = TextWriter(Vec::new());
        out.write_all("a\tb\n\x1b[2J\r\u{202e}\n".as_bytes())
            .unwrap();
        assert_eq!(out.0, b"a\tb\n\\x1b[2J\\r\\xe2\\x80\\xae\n");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_line_stays_one_printable_line(value in TRICKY) {
            let mut writer = TextWriter(Vec::new());
            let out: &mut dyn Write = &mut writer;
            writeln!(out, "user {value}").unwrap();
            let text = String::from_utf8(writer.0).unwrap();
            let line = text.strip_suffix('\n').unwrap();
            prop_assert!(line.chars().all(|c| matches!(c, ' '..='~' | 'é')), "{:?}", line);
        }

        #[test]
        fn json_is_printable_and_keeps_its_values(value in TRICKY) {
            let mut writer = JsonWriter(Vec::new());
            serde_json::to_writer(&mut writer, &value).unwrap();
            let json = String::from_utf8(writer.0).unwrap();
            prop_assert!(json.chars().all(|c| matches!(c, ' '..='~' | 'é')), "{:?}", json);
            prop_assert_eq!(serde_json::from_str::<String>(&json).unwrap(), value);
        }
    }
}
