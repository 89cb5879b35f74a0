//! Writers that escape terminal control characters.
//!
//! Every report goes through one of them, so commands need not escape the names and messages that
//! they receive from a node.

use std::fmt;
use std::io::{self, Write};

use crate::output::escape;
use crate::output::terminal::{Terminal, Tone};
use crate::output::wrap::{display_width, wrap};

/// The indent of a line that continues the one above.
pub(super) const INDENT: usize = 2;

/// Escapes text output, and lays it out if it goes to a terminal.
///
/// One `writeln!` is one line: a newline or tab within it comes from a value and is escaped. Text
/// with a layout of its own is written by `write_all`, which keeps these two. Colour is added after
/// escaping, and never inferred from written text.
pub struct TextWriter<'a> {
    out: &'a mut dyn Write,
    terminal: Option<Terminal>,
    wraps: bool,
}

impl<'a> TextWriter<'a> {
    /// Without a `terminal`, nothing is wrapped or coloured.
    pub fn new(out: &'a mut dyn Write, terminal: Option<Terminal>) -> Self {
        Self {
            out,
            terminal,
            wraps: false,
        }
    }

    /// Wraps each further `writeln!` at the terminal's width. This is for prose: a token or a
    /// command that is broken across lines cannot be copied.
    pub fn wrap_lines(&mut self) {
        self.wraps = true;
    }

    /// What to call the number of a config. Pipes get the term that scripts already match.
    pub fn config_term(&self) -> &'static str {
        (self.terminal).map_or("config revision", |_| "config version")
    }

    /// What to call the release that all servers support. On a terminal, it must differ from
    /// [`Self::config_term`].
    pub fn release_term(&self) -> &'static str {
        self.terminal.map_or("version", |_| "release")
    }

    /// Writes a line of a diff, in the colour of its sign.
    pub fn diff_line(&mut self, indent: &str, line: &str) -> io::Result<()> {
        let tone = match line.chars().next() {
            Some('+') => Tone::Good,
            Some('-') => Tone::Bad,
            _ => Tone::Plain,
        };
        let line = format!("{}{}", escape::inline(indent), self.paint(line, tone));
        self.escaped_line(&line)
    }

    /// Writes a wrapped line with a coloured `state` in it.
    pub fn state_line(&mut self, before: &str, state: &'static str, after: &str) -> io::Result<()> {
        let state = self.paint(state, Tone::of_state(state));
        let line = format!("{}{state}{}", escape::inline(before), escape::inline(after));
        self.wrapped(&line, INDENT)
    }

    /// Writes a coloured `state`, a `label` that includes the padding around it, and `text`, which
    /// wraps in its own column if that gets enough of the width.
    pub fn item(&mut self, state: &'static str, label: &str, text: &str) -> io::Result<()> {
        let state = self.paint(state, Tone::of_state(state));
        let start = format!("{state}{}", escape::inline(label));
        let (column, text) = (display_width(&start), escape::inline(text));
        if self.terminal.is_none_or(|it| column * 3 <= it.width()) {
            return self.wrapped(&format!("{start}{text}"), column);
        }
        let line = format!("{}{:INDENT$}{text}", start.trim_end(), "");
        self.wrapped(&line, 2 * INDENT)
    }

    pub(super) fn terminal(&self) -> Option<Terminal> {
        self.terminal
    }

    pub(super) fn escaped_line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.out, "{line}")
    }

    fn paint(&self, text: &str, tone: Tone) -> String {
        let text = escape::inline(text);
        match self.terminal {
            Some(terminal) => terminal.paint(&text, tone),
            None => text.into_owned(),
        }
    }

    fn wrapped(&mut self, escaped: &str, indent: usize) -> io::Result<()> {
        let width = self.terminal.map_or(usize::MAX, Terminal::width);
        let lines = wrap(escaped, width, indent);
        lines.iter().try_for_each(|line| self.escaped_line(line))
    }
}

impl Write for TextWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        self.out.write_all(escape::multiline(&text).as_bytes())?;
        Ok(bytes.len())
    }

    fn write_fmt(&mut self, arguments: fmt::Arguments<'_>) -> io::Result<()> {
        let text = arguments.to_string();
        match text.strip_suffix('\n').map(escape::inline) {
            Some(line) if self.wraps => self.wrapped(&line, INDENT),
            Some(line) => self.escaped_line(&line),
            None => self.out.write_all(escape::inline(&text).as_bytes()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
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

    fn written(
        terminal: Option<Terminal>,
        write: impl FnOnce(&mut TextWriter<'_>) -> io::Result<()>,
    ) -> String {
        let mut bytes = Vec::new();
        write(&mut TextWriter::new(&mut bytes, terminal)).unwrap();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn a_block_keeps_its_lines_and_tabs() {
        let block = "a\tb\n\x1b[2J\r\u{202e}\n";
        let text = written(None, |out| out.write_all(block.as_bytes()));
        assert_eq!(text, "a\tb\n\\x1b[2J\\r\\xe2\\x80\\xae\n");
    }

    #[test]
    fn an_item_wraps_in_its_column_unless_the_terminal_is_narrow() {
        let item = |width| {
            written(Some(Terminal::new(width, true)), |out| {
                out.item("ok", "    disk  ", "DOWN is only a word in this text")
            })
        };
        assert_eq!(
            item(36),
            "\x1b[32mok\x1b[0m    disk  DOWN is only a word in\n            this text\n"
        );
        assert_eq!(
            item(24),
            "\x1b[32mok\x1b[0m    disk  DOWN is only\n    a word in this text\n"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_line_stays_one_printable_line(value in TRICKY) {
            let text = written(None, |out| writeln!(out, "user {value}"));
            let line = text.strip_suffix('\n').unwrap();
            prop_assert!(line.chars().all(|c| matches!(c, ' '..='~' | 'é')), "{:?}", line);
        }

        #[test]
        fn a_terminal_gets_only_the_writers_own_colours(value in TRICKY, width in 16..60_usize) {
            let text = written(Some(Terminal::new(width, true)), |out| {
                out.wrap_lines();
                writeln!(out, "{value}")?;
                out.state_line(&value, "DOWN", &value)?;
                out.item("DOWN", &value, &value)
            });
            prop_assert_eq!(text.matches("\x1b[31m").count(), 2);
            for line in text.replace("\x1b[31m", "").replace("\x1b[0m", "").lines() {
                prop_assert!(line.chars().all(|c| matches!(c, ' '..='~' | 'é')), "{:?}", line);
                prop_assert!(line.chars().count() <= width, "{:?}", line);
            }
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
