//! The `search` parameter of views.

use serde::{Deserialize, Serialize};

/// Text to look for, ignoring ASCII case. The default matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Search(String);

impl Search {
    /// Looks for `text`, without the white space around it.
    pub fn new(text: &str) -> Self {
        Self(text.trim().to_owned())
    }

    /// Whether it matches everything.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `text` contains the search text.
    pub fn matches(&self, text: &str) -> bool {
        let needle = self.0.as_bytes();
        let is_needle = |window: &[u8]| window.eq_ignore_ascii_case(needle);
        self.is_empty() || text.as_bytes().windows(needle.len()).any(is_needle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_any_part_in_any_case() {
        assert!(Search::new(" Shop ").matches("my-sHOP-2"));
        assert!(Search::new("ü").matches("/müsli"));
        assert!(Search::new("  ").matches(""));
        assert!(!Search::new("shop").matches("sho"));
    }
}
