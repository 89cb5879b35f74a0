//! Breaks escaped text into lines. Widths are terminal columns, and colours take none.

pub(super) use textwrap::core::display_width;
use textwrap::core::{Word, break_words};
use textwrap::wrap_algorithms::wrap_first_fit;

/// Breaks `text` into at least one line. Those after the first get `indent` spaces.
///
/// Only a word that is longer than a line is broken. A `command` stays whole if it fits a line, so
/// that it can be copied.
pub(super) fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    if display_width(text) <= width {
        return vec![text.to_owned()];
    }
    let rest = width - indent;
    let words = pieces(text, true).into_iter().flat_map(|piece| {
        if piece.width <= rest {
            vec![piece]
        } else {
            let mut words = pieces(piece.word, false);
            if let Some(last) = words.last_mut() {
                last.whitespace = piece.whitespace;
            }
            words
        }
    });
    let words = break_words(words, rest);
    let lines = wrap_first_fit(&words, &[width as f64, rest as f64]);
    let join = |(index, words): (usize, &&[Word<'_>])| {
        let mut line = " ".repeat(if index == 0 { 0 } else { indent });
        line.extend(words.iter().flat_map(|it| [it.word, it.whitespace]));
        line.trim_end_matches(' ').to_owned()
    };
    lines.iter().enumerate().map(join).collect()
}

/// The least width at which [`wrap`] breaks no word of `text`.
pub(super) fn longest_word(text: &str) -> usize {
    let widths = pieces(text, false).into_iter().map(|word| word.width);
    widths.max().unwrap_or(0)
}

/// The start of `text` that fits into `width`.
pub(super) fn truncate(text: &str, width: usize) -> &str {
    let whole = Word::from(text);
    let first = whole.break_apart(width).next();
    first.map_or("", |part| part.word)
}

/// Splits after spaces and commas; with `keeps_code`, not between backticks.
fn pieces(text: &str, keeps_code: bool) -> Vec<Word<'_>> {
    let (mut pieces, mut start) = (Vec::new(), 0);
    let (mut may_break, mut is_code) = (false, false);
    for (index, character) in text.char_indices() {
        if may_break && character != ' ' {
            pieces.push(Word::from(&text[start..index]));
            start = index;
        }
        is_code ^= keeps_code && character == '`';
        may_break = !is_code && matches!(character, ' ' | ',');
    }
    pieces.push(Word::from(&text[start..]));
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_after_spaces_and_commas_and_keep_commands_whole() {
        assert_eq!(wrap("store,proxy", 8, 0), ["store,", "proxy"]);
        assert_eq!(wrap("0123456789", 8, 2), ["012345", "  6789"]);
        let text = "now run `skein doctor` again";
        assert_eq!(
            wrap(text, 16, 2),
            ["now run", "  `skein doctor`", "  again"]
        );
        assert_eq!(wrap(text, 15, 2), ["now run `skein", "  doctor` again"]);
    }

    #[test]
    fn truncation_counts_columns() {
        assert_eq!(truncate("größer als", 6), "größer");
        assert_eq!(truncate("日本語", 5), "日本");
        assert_eq!(truncate("", 5), "");
    }
}
