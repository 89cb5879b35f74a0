//! Which characters are safe to show on a terminal.

/// Whether a terminal would act on the character instead of showing it: control characters, Unicode's
/// line and paragraph separators, and its bidirectional controls (UAX #9), which reorder a line.
/// A byte order mark counts too, because it is invisible and breaks parsers.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
                | '\u{feff}'
        )
}
