//! Why keys do not form a document.

use std::fmt::{self, Display};

/// A problem with one key. Its message contains neither the key nor a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Error {
    key: Option<String>,
    pub(crate) message: String,
    remedy: Option<&'static str>,
    /// The message is from serde or from the caller's type, which both quote their input.
    pub(crate) is_foreign: bool,
}

impl Error {
    /// The key, relative to the prefix; for a missing field, its parent.
    pub fn key(&self) -> &str {
        self.key.as_deref().unwrap_or_default()
    }

    /// What is wrong, without the remedy.
    pub fn problem(&self) -> &str {
        &self.message
    }

    /// What to do about it, if there is advice.
    pub fn remedy(&self) -> Option<&'static str> {
        self.remedy
    }

    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self {
            key: None,
            message: message.into(),
            remedy: None,
            is_foreign: false,
        }
    }

    pub(crate) fn with_remedy(problem: impl Into<String>, remedy: &'static str) -> Self {
        Self {
            remedy: Some(remedy),
            ..Self::new(problem)
        }
    }

    /// Keeps the innermost key.
    pub(crate) fn at(mut self, key: &str) -> Self {
        self.key.get_or_insert_with(|| key.to_owned());
        self
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.remedy.map_or(Ok(()), |remedy| write!(f, "; {remedy}"))
    }
}

impl serde::de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self {
            is_foreign: true,
            ..Self::new(message.to_string())
        }
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(format!("missing field `{field}`"))
    }
}
