//! The serde error type of the decoder, and the wording of serde's own errors.
//!
//! An error gets its position once, at the innermost node.

use std::fmt;

use serde::de::{Error, Expected, Unexpected};

use super::{Decoder, FieldError, Input, foreign, unknown_field};
use crate::diagnostic::suggest;
use crate::tree::Node;

/// Why decoding stopped.
#[derive(Debug)]
pub(crate) struct DecodeError {
    text: String,
    /// The missing field, if that is the error.
    missing: Option<&'static str>,
    /// The node to skip. Compared by address and never dereferenced.
    pub(super) origin: Option<*const Node>,
    /// The error to report; `None` if it only follows from one already reported.
    pub(super) field_error: Option<FieldError>,
}

impl DecodeError {
    pub(super) fn from_text(text: String) -> Self {
        Self {
            text,
            missing: None,
            origin: None,
            field_error: None,
        }
    }

    /// Attaches the position of `here`, unless the error already has one.
    pub(super) fn locate(mut self, here: &Decoder<'_>) -> Self {
        if self.origin.is_some() {
            return self;
        }
        self.origin = Some(here.node);
        let is_skipped = |field: &str| here.node.field(field).is_some_and(|f| f.is_skipped.get());
        if !self.missing.is_some_and(is_skipped) {
            self.field_error = Some(FieldError {
                path: here.path(),
                text: std::mem::take(&mut self.text),
                position: here.node.position,
            });
        }
        self
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for DecodeError {}

impl Error for DecodeError {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self::from_text(text.to_string())
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = match found {
            Unexpected::Seq => "a list".to_owned(),
            Unexpected::Map => "a map".to_owned(),
            Unexpected::Str(text) => format!("the text {text:?}"),
            other => other.to_string(),
        };
        Self::from_text(format!(
            "expected {expected}, found {found}; use {expected}"
        ))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn unknown_variant(word: &str, known: &'static [&'static str]) -> Self {
        let remedy = foreign::keyword_remedy(word, known);
        let remedy = remedy.map_or_else(|| suggest(word, known), str::to_owned);
        Self::from_text(format!("unknown value `{word}`; {remedy}"))
    }

    fn unknown_field(name: &str, known: &'static [&'static str]) -> Self {
        Self::from_text(unknown_field(name, known, Input::Resource))
    }

    fn missing_field(name: &'static str) -> Self {
        let text = format!("`{name}` is missing; add it");
        Self {
            missing: Some(name),
            ..Self::from_text(text)
        }
    }
}
