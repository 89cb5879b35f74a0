//! Reads a named input, and reports its errors as diagnostics.

use std::borrow::Cow;

use serde::de::DeserializeOwned;

use crate::decode::{FieldError, Input, decode};
use crate::diagnostic::Diagnostic;
use crate::root_cause::with_root_cause;
use crate::tree::encoding::decode_bytes;
use crate::tree::yaml::parse_yaml;
use crate::tree::{Node, Position, SyntaxError, Value};

/// The text of the input `source`: UTF-8, or UTF-16 with a byte order mark.
///
/// # Errors
/// It has another encoding, or more than [`INPUT_BYTES_MAX`](crate::tree::INPUT_BYTES_MAX) bytes.
pub fn decode_text<'a>(source: &str, bytes: &'a [u8]) -> Result<Cow<'a, str>, Vec<Diagnostic>> {
    decode_bytes(bytes).map_err(|error| vec![diagnostic(source, source, &error)])
}

/// Parses the YAML or JSON documents of one input, whatever they describe.
///
/// # Errors
/// A syntax error, or an input that exceeds a limit.
pub fn parse_trees(source: &str, text: &str) -> Result<Vec<Node>, Vec<Diagnostic>> {
    parse_yaml(text).map_err(|error| vec![diagnostic(source, source, &error)])
}

/// Reads one YAML or JSON map of settings, such as a node's config file. A setting without a value
/// counts as absent, and an empty text as an empty map.
///
/// # Errors
/// All errors of the text, each with its line.
pub fn parse_settings<T: DeserializeOwned>(source: &str, text: &str) -> Result<T, Vec<Diagnostic>> {
    with_root_cause(source, text, |text| {
        let empty = || Node::new(Value::Map(Vec::new()), Position::default());
        let mut tree = only_document(source, source, text)?.unwrap_or_else(empty);
        if let Value::Map(entries) = &mut tree.value {
            entries.retain(|entry| !entry.node.is_null());
        }
        let error = |error: FieldError| {
            Diagnostic::new(source, error.path, &error.text)
                .at(error.position.in_file(source.into()))
        };
        let settings = decode(&tree, &[], Input::Settings);
        settings.map_err(|findings| findings.into_iter().map(error).collect())
    })
}

/// Parses the one document of the input `source`; `None` if it is empty. `label` names the document
/// in diagnostics.
///
/// # Errors
/// A syntax error, or a second document.
pub fn only_document(
    source: &str,
    label: &str,
    text: &str,
) -> Result<Option<Node>, Vec<Diagnostic>> {
    let documents = parse_yaml(text).map_err(|error| vec![diagnostic(source, label, &error)])?;
    let mut documents = documents.into_iter();
    let first = documents.next();
    let Some(second) = documents.next() else {
        return Ok(first);
    };
    let text =
        "a second document begins here, but only one is allowed; remove it or store it separately";
    Err(vec![
        Diagnostic::new(label, "", text).at(second.position.in_file(source.into())),
    ])
}

fn diagnostic(source: &str, label: &str, error: &SyntaxError) -> Diagnostic {
    Diagnostic::new(label, "", &error.text).at(error.position.in_file(source.into()))
}
