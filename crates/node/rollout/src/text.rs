//! Formatting for reasons, which go into the store, logs and terminals.

use std::fmt::{self, Write};

use model::NodeName;

/// Longer text from a config or a report is truncated.
const CHARS_MAX: usize = 300;
/// Further nodes in a list are only counted.
const NAMES_MAX: usize = 3;

/// Untrusted text, on one line and of bounded length.
pub(crate) struct Plain<'a>(pub(crate) &'a str);

impl fmt::Display for Plain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut chars = self.0.chars();
        for char in chars.by_ref().take(CHARS_MAX) {
            f.write_char(if char.is_control() { ' ' } else { char })?;
        }
        chars.next().map_or(Ok(()), |_| f.write_str("..."))
    }
}

/// An untrusted name in backticks.
pub(crate) struct Quoted<'a>(pub(crate) &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", Plain(self.0))
    }
}

/// `n1, n2, n3 and 4 more`.
pub(crate) fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeName>) -> String {
    let mut nodes = nodes.into_iter().map(NodeName::as_str);
    let listed = Vec::from_iter(nodes.by_ref().take(NAMES_MAX)).join(", ");
    match nodes.count() {
        0 => listed,
        rest => format!("{listed} and {rest} more"),
    }
}

/// A fraction of one as a percentage, with a decimal where that matters.
pub(crate) fn percent(share: f64) -> String {
    let decimals = usize::from(share > 0.0 && share < 0.1);
    format!("{:.decimals$}%", share * 100.0)
}

/// A duration as config files spell it: `500ms`, `10s` or `1h30m`.
pub(crate) fn duration(ms: u64) -> String {
    let mut rest = ms;
    let mut text = String::new();
    for (unit, size) in [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)] {
        if rest >= size {
            text += &format!("{}{unit}", rest / size);
            rest %= size;
        }
    }
    if text.is_empty() {
        "0s".to_owned()
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_is_one_bounded_line() {
        assert_eq!(Quoted("a\n\x1b[2Jb").to_string(), "`a  [2Jb`");
        let long = Plain(&"é".repeat(10_000)).to_string();
        assert_eq!(long.chars().count(), CHARS_MAX + 3);
    }

    #[test]
    fn numbers_are_short() {
        assert_eq!(
            [0, 1500, 5_400_000].map(duration),
            ["0s", "1s500ms", "1h30m"]
        );
        assert_eq!([0.0, 0.025, 1.0].map(percent), ["0%", "2.5%", "100%"]);
    }
}
