//! How `Keys.Search` compares text, for the server and for clients that show the match.

use std::ops::Range;

/// A text to find, in either case.
#[derive(Debug, Clone)]
pub struct Needle(String);

impl Needle {
    /// An empty text is found at the start of everything.
    pub fn new(text: &str) -> Self {
        Self(fold_case(text))
    }

    /// The characters of the first match in `text`. Takes linear time for any input.
    pub fn find(&self, text: &str) -> Option<Range<usize>> {
        let folded = fold_case(text);
        let start = folded[..folded.find(&self.0)?].chars().count();
        Some(start..start + self.0.chars().count())
    }
}

/// Maps each character to exactly one, so that positions carry over to the original.
fn fold_case(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let fold = |character: char| match character {
        // Greek has a second lower-case sigma, for the end of a word.
        'ς' => 'σ',
        _ => character.to_lowercase().next().unwrap_or(character),
    };
    text.chars().map(fold).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_match_in_either_case_at_their_original_position() {
        for (needle, text, found) in [
            ("db", "my DB", Some(3..5)),
            ("über", "€ ÜBER", Some(2..6)),
            ("ÜBER", "İİüber", Some(2..6)),
            ("οδος", "ΟΔΟΣ", Some(0..4)),
            ("uber", "über", None),
            ("", "a", Some(0..0)),
        ] {
            assert_eq!(Needle::new(needle).find(text), found, "{needle} in {text}");
        }
    }
}
