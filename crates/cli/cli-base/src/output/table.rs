//! Aligned text tables. A pipe gets one line for each row, and a terminal a layout that fits.
//!
//! No cell is ever truncated.

use std::io::{self, Write};

use crate::output::escape;
use crate::output::terminal::{Terminal, Tone};
use crate::output::wrap::{display_width, longest_word, wrap};
use crate::output::writer::{INDENT, TextWriter};

/// The space between two columns.
const GAP: usize = 2;
/// What an empty cell shows, so that columns can be counted.
const EMPTY: &str = "-";
/// A column does not wrap at less than this, which is enough for a date and a time.
const WRAPPED_WIDTH_MIN: usize = 20;
/// The columns that are coloured. Their cells must be Skein's own labels, never a user's text.
const STATE_HEADINGS: [&str; 2] = ["STATE", "LIVENESS"];

/// Rows under headings.
pub struct Table {
    headings: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with these headings.
    pub fn new(headings: &[&str]) -> Self {
        Self {
            headings: headings.iter().map(|it| escaped(it)).collect(),
            rows: Vec::new(),
        }
    }

    /// Adds a row.
    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| escaped(&cell)).into());
    }

    /// Writes headings and rows.
    pub fn write(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let Some(terminal) = out.terminal() else {
            return self.write_plain(out);
        };
        let layout = Layout::new(self, terminal);
        let mut lines = layout.aligned(&self.headings);
        for row in &self.rows {
            lines.extend(layout.aligned(row));
            lines.extend(layout.below(row));
        }
        lines.iter().try_for_each(|line| out.escaped_line(line))
    }

    fn write_plain(&self, out: &mut dyn Write) -> io::Result<()> {
        let rows = || std::iter::once(&self.headings).chain(&self.rows);
        let width = |index| rows().map(|row| shown(row, index).chars().count()).max();
        let widths: Vec<_> = (0..self.headings.len()).filter_map(width).collect();
        for row in rows() {
            let mut line = String::new();
            for (index, width) in widths.iter().enumerate() {
                let cell = shown(row, index);
                line.push_str(cell);
                line.extend(std::iter::repeat_n(' ', width - cell.chars().count() + GAP));
            }
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

/// Text is escaped before its width is measured.
fn escaped(text: &str) -> String {
    escape::inline(text).into_owned()
}

fn shown(row: &[String], index: usize) -> &str {
    let cell = row.get(index).filter(|cell| !cell.is_empty());
    cell.map_or(EMPTY, String::as_str)
}

struct Column<'a> {
    index: usize,
    heading: &'a str,
    width: usize,
    width_min: usize,
}

impl<'a> Column<'a> {
    /// `None` if no row has a value in the column.
    fn new(table: &'a Table, index: usize, width_max: usize) -> Option<Self> {
        let cells = || table.rows.iter().map(|row| shown(row, index));
        if index > 0 && !table.rows.is_empty() && cells().all(|cell| cell == EMPTY) {
            return None;
        }
        let heading = table.headings[index].as_str();
        let widest = |measure: fn(&str) -> usize| {
            let widths = cells().map(measure);
            widths.fold(measure(heading), usize::max).min(width_max)
        };
        let width = widest(display_width);
        Some(Self {
            index,
            heading,
            width,
            width_min: widest(longest_word).max(WRAPPED_WIDTH_MIN).min(width),
        })
    }

    fn is_state(&self) -> bool {
        STATE_HEADINGS.contains(&self.heading)
    }

    fn tone(&self, cell: &str) -> Tone {
        if self.is_state() {
            Tone::of_state(cell)
        } else {
            Tone::Plain
        }
    }
}

/// The columns of a table, fitted to a terminal.
struct Layout<'a> {
    terminal: Terminal,
    columns: Vec<Column<'a>>,
    /// The columns that do not fit, whose values get labelled lines below their row.
    moved: Vec<Column<'a>>,
}

impl<'a> Layout<'a> {
    fn new(table: &'a Table, terminal: Terminal) -> Self {
        let column = |index| Column::new(table, index, terminal.width());
        let mut columns: Vec<_> = (0..table.headings.len()).filter_map(column).collect();
        let overflows = |columns: &[Column<'_>], width: fn(&Column<'_>) -> usize| {
            columns.iter().map(|it| width(it) + GAP).sum::<usize>() > terminal.width() + GAP
        };
        let mut moved = Vec::new();
        // The first column names the row, and stays. Moving the widest keeps most of the others.
        while overflows(&columns, |it| it.width_min)
            && let Some(widest) = (1..columns.len())
                .max_by_key(|&it| (!columns[it].is_state(), columns[it].width_min))
        {
            moved.push(columns.remove(widest));
        }
        moved.sort_by_key(|it| it.index);
        while overflows(&columns, |it| it.width)
            && let Some(widest) = (columns.iter_mut())
                .filter(|it| it.width > it.width_min)
                .max_by_key(|it| it.width)
        {
            widest.width -= 1;
        }
        Self {
            terminal,
            columns,
            moved,
        }
    }

    fn aligned(&self, row: &[String]) -> Vec<String> {
        let (mut lines, mut start) = (Vec::<String>::new(), 0);
        for column in &self.columns {
            let cell = shown(row, column.index);
            let parts = wrap(cell, column.width, 0);
            lines.resize(lines.len().max(parts.len()), String::new());
            for (line, part) in lines.iter_mut().zip(parts) {
                line.push_str(&" ".repeat(start - display_width(line)));
                line.push_str(&self.terminal.paint(&part, column.tone(cell)));
            }
            start += column.width + GAP;
        }
        lines
    }

    fn below(&self, row: &[String]) -> Vec<String> {
        let mut lines = Vec::new();
        for column in &self.moved {
            let cell = shown(row, column.index);
            if cell != EMPTY {
                let cell = self.terminal.paint(cell, column.tone(cell));
                let line = format!("{:INDENT$}{}: {cell}", "", column.heading);
                lines.extend(wrap(&line, self.terminal.width(), 2 * INDENT));
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn written(table: &Table, terminal: Option<Terminal>) -> String {
        let mut out = Vec::new();
        table
            .write(&mut TextWriter::new(&mut out, terminal))
            .unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn columns_align_by_characters_and_empty_cells_show() {
        let mut table = Table::new(&["NAME", "ZONE", "ROLE"]);
        table.row(["größe".into(), String::new(), "leader".into()]);
        table.row(["b".into(), "west-1".into(), String::new()]);
        let expected = "NAME   ZONE    ROLE\ngröße  -       leader\nb      west-1  -\n";
        assert_eq!(written(&table, None), expected);
        assert_eq!(written(&table, Some(Terminal::new(80, true))), expected);
    }

    #[test]
    fn a_terminal_drops_empty_columns_then_wraps_and_then_moves_columns_below() {
        let mut table = Table::new(&["NODE", "ZONE", "STATE", "LISTENERS"]);
        table.row(["日本", "", "DOWN", "web 0.0.0.0:80, db 0.0.0.0:5432"].map(String::from));
        let at = |width| written(&table, Some(Terminal::new(width, false)));
        assert_eq!(
            at(44),
            "NODE  STATE  LISTENERS\n日本  DOWN   web 0.0.0.0:80, db 0.0.0.0:5432\n"
        );
        assert_eq!(
            at(43),
            "NODE  STATE  LISTENERS\n日本  DOWN   web 0.0.0.0:80, db\n             0.0.0.0:5432\n"
        );
        assert_eq!(
            at(30),
            "NODE  STATE\n日本  DOWN\n  LISTENERS: web 0.0.0.0:80,\n    db 0.0.0.0:5432\n"
        );
    }

    #[test]
    fn only_the_state_column_has_colour() {
        let mut table = Table::new(&["NODE", "STATE", "ZONE"]);
        table.row(["DOWN", "DOWN", "\x1b[32mok"].map(String::from));
        assert_eq!(
            written(&table, Some(Terminal::new(80, true))),
            "NODE  STATE  ZONE\nDOWN  \x1b[31mDOWN\x1b[0m   \\x1b[32mok\n"
        );
    }

    /// Each column has letters of its own, so that its text can be found in any layout.
    const ALPHABETS: [&str; 4] = ["abc", "déf", "日本語", "xy`"];

    fn cell(column: usize) -> impl Strategy<Value = String> {
        let pattern = format!("([{}]{{1,30}}[ ,]? {{0,2}}){{0,4}}", ALPHABETS[column]);
        proptest::string::string_regex(&pattern).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_table_fits_any_terminal_and_loses_no_text(
            rows in vec([cell(0), cell(1), cell(2), cell(3)], 0..4),
            width in 16..200_usize,
        ) {
            let mut table = Table::new(&["NAME", "STATE", "LAST ERROR", "ID"]);
            for row in &rows {
                table.row(row.clone());
            }
            let text = written(&table, Some(Terminal::new(width, true)));
            prop_assert!(text.lines().all(|line| display_width(line) <= width), "{}", text);
            for (column, alphabet) in ALPHABETS.iter().enumerate() {
                let own = |text: &str| text.replace(|c| !alphabet.contains(c), "");
                let cells = || rows.iter().map(|row| row[column].as_str());
                prop_assert_eq!(own(&text), own(&cells().collect::<String>()), "{}", text);
                for word in cells().flat_map(|cell| cell.split([' ', ','])) {
                    let fits = display_width(word) + ",".len() + 2 * INDENT <= width;
                    prop_assert!(!fits || text.contains(word), "{} is broken: {}", word, text);
                }
            }
        }
    }
}
