//! The request target of an HTTP check.

use std::fmt;
use std::str::FromStr;

use http::uri::PathAndQuery;

use crate::value::http::PathText;
use crate::value::{ValueError, text_form};

/// A path with an optional query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckTarget(Box<str>);

impl CheckTarget {
    /// The path and query.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for CheckTarget {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        path.parse::<PathText>()?;
        let is_visible = query.bytes().all(|it| it.is_ascii_graphic() && it != b'#');
        if is_visible && format!("/?{query}").parse::<PathAndQuery>().is_ok() {
            return Ok(Self(text.into()));
        }
        Err(ValueError::new(format!(
            "{text:?} has an invalid character in its query; percent-encode it"
        )))
    }
}

impl fmt::Display for CheckTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    CheckTarget,
    "A path, starting with `/`, with an optional query.",
    "^/[^#]*$"
);
