//! Diagnostics: where a config is wrong, what the problem is, and how to fix it.
//!
//! The same type describes errors and warnings; the caller decides whether one is fatal.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The error for a private key in a field that anyone can read.
pub const EXPOSED_PRIVATE_KEY: &str = "this field contains a private key and is not \
     secret; put the key into a Secret as `private_key`";

/// A position in an input.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Location {
    /// The input's name: a file, or `-` for standard input.
    pub file: Arc<str>,
    /// The line, from 1.
    pub line: usize,
    /// The column in characters, from 1.
    pub column: usize,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// One problem in a config.
///
/// Displayed as `<resource>: <path>: <message>; <remedy> (<location>)`. Empty parts are omitted.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Diagnostic {
    /// The resource as `Kind/name`, or the input's name where there is no resource yet.
    pub resource: String,
    /// The field, such as `routes[2].match.path_prefix`; empty for the resource as a whole.
    pub path: String,
    /// What is wrong.
    pub message: String,
    /// How to fix it.
    pub remedy: String,
    /// The position in the input, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// Whether the field refers to a resource that does not exist.
    #[serde(skip)]
    pub is_unresolved: bool,
}

impl Diagnostic {
    /// Creates a diagnostic from a `text` of the form `problem; remedy`.
    pub fn new(resource: impl Into<String>, path: impl Into<String>, text: &str) -> Self {
        // Messages quote their input and end up in terminals and logs.
        let text = match quotes_private_key(text) {
            true => EXPOSED_PRIVATE_KEY,
            false => text,
        };
        let (message, remedy) = text.split_once("; ").unwrap_or((text, ""));
        Self {
            resource: resource.into(),
            path: path.into(),
            message: message.to_owned(),
            remedy: remedy.to_owned(),
            location: None,
            is_unresolved: false,
        }
    }

    /// What it counts for towards [`ERROR_BYTES_MAX`](crate::expansion::ERROR_BYTES_MAX).
    pub fn size(&self) -> usize {
        let file = self.location.as_ref().map_or("", |it| &it.file);
        let texts = [
            file,
            &self.resource,
            &self.path,
            &self.message,
            &self.remedy,
        ];
        size_of::<Self>() + texts.map(str::len).iter().sum::<usize>()
    }

    /// Sets the position in the input.
    pub fn at(mut self, location: Option<Location>) -> Self {
        self.location = location;
        self
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in [&self.resource, &self.path] {
            if !part.is_empty() {
                write!(f, "{}: ", OneLine(part))?;
            }
        }
        write!(f, "{}", OneLine(&self.message))?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", OneLine(&self.remedy))?;
        }
        match &self.location {
            Some(location) => write!(f, " ({})", OneLine(&location.to_string())),
            None => Ok(()),
        }
    }
}

/// Displays text with its control characters escaped. Errors quote their input, and a rejection has
/// one error per line.
struct OneLine<'a>(&'a str);

impl fmt::Display for OneLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| match c.is_control() {
            true => write!(f, "{}", c.escape_default()),
            false => write!(f, "{c}"),
        })
    }
}

impl std::error::Error for Diagnostic {}

/// Whether `text` contains more of a private key than its BEGIN line.
fn quotes_private_key(text: &str) -> bool {
    const FIRST_LINE_ENDS: &str = "PRIVATE KEY-----";
    let key = text.split_once(FIRST_LINE_ENDS);
    key.is_some_and(|(_, key)| key.len() > FIRST_LINE_ENDS.len())
}

/// The known word closest to `word`, if it is close enough to be a typo.
pub fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    /// Longer words are not worth the quadratic comparison.
    const WORD_BYTES_MAX: usize = 64;
    if word.len() > WORD_BYTES_MAX {
        return None;
    }
    let lower = word.to_ascii_lowercase().replace('-', "_");
    let distance = |known: &str| {
        strsim::damerau_levenshtein(&lower, &known.to_ascii_lowercase().replace('-', "_"))
    };
    let near = known
        .into_iter()
        .map(|known| (distance(known), known))
        .min()?;
    (near.0 <= 1 + word.chars().count() / 4).then_some(near.1)
}

/// The remedy for an unknown word: the closest known word, or else the list of all.
pub fn suggest(word: &str, known: &[&str]) -> String {
    match nearest(word, known.iter().copied()) {
        Some(near) => format!("did you mean `{near}`?"),
        None if known.is_empty() => "remove it".to_owned(),
        None => format!("use one of: {}", known.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displays_resource_path_message_and_remedy() {
        let diagnostic = Diagnostic::new("Cluster/a", "endpoints[0]", "it is odd; make it even");
        assert_eq!(
            diagnostic.to_string(),
            "Cluster/a: endpoints[0]: it is odd; make it even"
        );
        let location = Location {
            file: "a.yaml".into(),
            line: 3,
            column: 7,
        };
        let whole = Diagnostic::new("Cluster/a", "", "it is odd").at(Some(location));
        assert_eq!(whole.to_string(), "Cluster/a: it is odd (a.yaml:3:7)");
    }

    #[test]
    fn quoted_control_characters_are_escaped() {
        let diagnostic = Diagnostic::new(
            "Cluster/a",
            "x\ny",
            "unknown field `x\ny\u{1b}`; remove\rit",
        );
        assert_eq!(
            diagnostic.to_string(),
            r"Cluster/a: x\ny: unknown field `x\ny\u{1b}`; remove\rit"
        );
    }

    #[test]
    fn suggests_only_close_words() {
        let known = ["path_prefix", "path", "methods", "headers"];
        assert_eq!(nearest("path_prefx", known), Some("path_prefix"));
        assert_eq!(nearest("path-prefix", known), Some("path_prefix"));
        assert_eq!(nearest("method", known), Some("methods"));
        assert_eq!(nearest("colour", known), None);
        assert_eq!(
            suggest("colour", &known),
            "use one of: path_prefix, path, methods, headers"
        );
    }
}
