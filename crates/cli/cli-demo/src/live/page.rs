//! Styled text laid out for a terminal's size, and the escape sequences that update it.
//!
//! Only lines that have changed are written, so the user can select and copy the others.

use std::fmt::Write;

use anstyle::Style;
use cli_base::output::escape;

/// The size of a terminal. Neither is zero.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    pub(super) columns: usize,
    pub(super) rows: usize,
}

/// Text in one style, which is never split. Spans are separated by a space.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Span {
    text: String,
    style: Style,
}

pub(super) fn span(style: Style, text: &str) -> Span {
    let text = escape::inline(text).into_owned();
    Span { text, style }
}

/// A span for each word of `text`.
pub(super) fn words(style: Style, text: &str) -> impl Iterator<Item = Span> {
    text.split(' ').map(move |word| span(style, word))
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Line(Vec<Span>);

impl Line {
    fn width(&self) -> usize {
        let widths = self.0.iter().map(|span| span.text.chars().count() + 1);
        widths.sum::<usize>().saturating_sub(1)
    }

    fn height(&self, columns: usize) -> usize {
        self.width().div_ceil(columns).max(1)
    }

    /// A first span always fits: the terminal wraps it, and still copies it as one line.
    fn fits(&self, span: &Span, columns: usize) -> bool {
        self.0.is_empty() || self.width() + 1 + span.text.chars().count() <= columns
    }
}

/// The contents of the screen.
#[derive(Debug)]
pub(super) struct Page {
    size: Size,
    lines: Vec<Line>,
}

/// A line, and the row at which it starts, from 1.
#[derive(PartialEq)]
struct Placed<'a> {
    row: usize,
    line: &'a Line,
}

impl Page {
    pub(super) fn new(size: Size) -> Self {
        let lines = Vec::new();
        Self { size, lines }
    }

    /// Adds an empty line, which a short terminal omits.
    pub(super) fn gap(&mut self) {
        self.lines.push(Line::default());
    }

    /// Adds one line, without the spans from the first that does not fit.
    pub(super) fn clip(&mut self, spans: impl IntoIterator<Item = Span>) {
        let mut line = Line::default();
        for span in spans {
            if !line.fits(&span, self.size.columns) {
                break;
            }
            line.0.push(span);
        }
        self.lines.push(line);
    }

    /// Adds all spans, on as many lines as they need.
    pub(super) fn wrap(&mut self, spans: impl IntoIterator<Item = Span>) {
        let mut line = Line::default();
        for span in spans {
            if !line.fits(&span, self.size.columns) {
                self.lines.push(std::mem::take(&mut line));
            }
            line.0.push(span);
        }
        self.lines.push(line);
    }

    /// The output that replaces `shown` with this page.
    pub(super) fn update(&self, shown: Option<&Self>, has_colour: bool) -> String {
        let (old, new) = (shown.map(Self::place).unwrap_or_default(), self.place());
        let columns = self.size.columns;
        let mut out = String::new();
        // Writing to a String cannot fail.
        for Placed { row, line } in new.iter().filter(|placed| !old.contains(placed)) {
            let _ = write!(out, "\x1b[{row};1H");
            for (index, Span { text, style }) in line.0.iter().enumerate() {
                let style = if has_colour { *style } else { Style::new() };
                let separator = if index == 0 { "" } else { " " };
                let _ = write!(out, "{separator}{style}{text}{style:#}");
            }
            // After a full row, the cursor is still on the last character.
            if line.width() < line.height(columns) * columns {
                out += "\x1b[K";
            }
        }
        let end = |lines: &[Placed<'_>]| {
            let last = lines.last();
            last.map_or(1, |last| last.row + last.line.height(columns))
        };
        if end(&new) <= self.size.rows && (shown.is_none() || end(&new) < end(&old)) {
            let _ = write!(out, "\x1b[{};1H\x1b[J", end(&new));
        }
        out
    }

    /// Assigns rows. If there are too few, gaps are omitted, and then the last lines.
    fn place(&self) -> Vec<Placed<'_>> {
        let Size { columns, rows } = self.size;
        let height: usize = self.lines.iter().map(|line| line.height(columns)).sum();
        let gaps = self.lines.iter().filter(|line| line.0.is_empty()).count();
        let mut gaps_left = gaps.saturating_sub(height.saturating_sub(rows));
        let (mut placed, mut row) = (Vec::new(), 1);
        for line in &self.lines {
            if line.0.is_empty() {
                if gaps_left == 0 {
                    continue;
                }
                gaps_left -= 1;
            }
            if row + line.height(columns) > rows + 1 {
                break;
            }
            placed.push(Placed { row, line });
            row += line.height(columns);
        }
        placed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(columns: usize, rows: usize, count: &str) -> Page {
        let mut page = Page::new(Size { columns, rows });
        page.clip(words(Style::new(), &format!("{count} 127.0.0.11")));
        page.gap();
        page.wrap(words(Style::new().bold(), "see http://a/b"));
        page
    }

    #[test]
    fn only_changed_lines_are_written() {
        let (old, new) = (page(80, 24, "1"), page(80, 24, "2"));
        assert_eq!(old.update(Some(&old), true), "");
        assert_eq!(new.update(Some(&old), true), "\x1b[1;1H2 127.0.0.11\x1b[K");
        assert!(new.update(None, true).contains("\x1b[1msee"));
    }

    #[test]
    fn a_small_terminal_splits_no_span_and_never_scrolls() {
        let update = |rows| page(5, rows, "1").update(None, false);
        let start = "\x1b[1;1H1\x1b[K\x1b[2;1Hsee\x1b[K\x1b[3;1H";
        assert_eq!(update(4), format!("{start}http://a/b"));
        assert_eq!(update(3), format!("{start}\x1b[J"));
    }
}
