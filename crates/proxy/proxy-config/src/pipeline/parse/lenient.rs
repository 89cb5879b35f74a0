//! Entry points for input other than files of resources: raw bytes, values put into the store by an
//! etcd client, and files of settings. All accept the same spellings and name the same causes.

use std::borrow::Cow;

use serde::de::DeserializeOwned;

use super::{Reader, check_id, id_of_key};
use crate::diagnostic::Diagnostic;
use crate::kind::resource::{Resource, ResourceId};
use crate::syntax::decode::{FieldError, Input, decode};
use crate::syntax::root_cause::with_root_cause;
use crate::syntax::tree::encoding::decode_bytes;
use crate::syntax::tree::yaml::parse_yaml;
use crate::syntax::tree::{Entry, Node, Position, Style, Value};

/// The name of a put's value in the locations of errors.
const VALUE: &str = "value";

/// The text of the input `source`: UTF-8, or UTF-16 with a byte order mark.
///
/// # Errors
/// It has another encoding, or more than [`INPUT_BYTES_MAX`](crate::INPUT_BYTES_MAX) bytes.
pub fn decode_text<'a>(source: &str, bytes: &'a [u8]) -> Result<Cow<'a, str>, Vec<Diagnostic>> {
    decode_bytes(bytes).map_err(|error| vec![Reader::lenient(source).syntax(source, &error)])
}

/// Reads the value that a client puts under `key`: one YAML or JSON document. `kind`, `namespace`
/// and `name` default to those in the key. Only the resource's canonical JSON may be stored.
///
/// # Errors
/// All errors of the value, including a kind or name that differs from the key's.
pub fn parse_put(key: &str, value: &[u8]) -> Result<Resource, Vec<Diagnostic>> {
    let id = id_of_key(key)?;
    let (label, reader) = (id.to_string(), Reader::lenient(VALUE));
    let read = |text: &str| {
        let mut tree = only_document(&reader, &label, text)?.ok_or_else(|| {
            vec![Diagnostic::new(
                VALUE,
                "",
                "the value is empty; give the resource as YAML or JSON",
            )]
        })?;
        add_identity(&mut tree, &id);
        reader.read(tree, &label)
    };
    let resource = decode_text(VALUE, value).and_then(|text| with_root_cause(VALUE, &text, read));
    let resource = resource.map_err(|mut errors| {
        for error in errors.iter_mut().filter(|error| error.resource == VALUE) {
            error.resource.clone_from(&label);
        }
        errors
    })?;
    check_id(&resource, &id)?;
    Ok(resource)
}

/// Reads one YAML or JSON map of settings, such as a node's config file. A setting without a value
/// counts as absent, and an empty text as an empty map.
///
/// # Errors
/// All errors of the text, each with its line.
pub fn parse_settings<T: DeserializeOwned>(source: &str, text: &str) -> Result<T, Vec<Diagnostic>> {
    let reader = Reader::lenient(source);
    with_root_cause(source, text, |text| {
        let empty = || Node::new(Value::Map(Vec::new()), Position::default());
        let mut tree = only_document(&reader, source, text)?.unwrap_or_else(empty);
        if let Value::Map(entries) = &mut tree.value {
            entries.retain(|entry| !entry.node.is_null());
        }
        let error = |error: FieldError| {
            Diagnostic::new(source, error.path, &error.text).at(reader.location(error.position))
        };
        let settings = decode(&tree, &[], Input::Settings);
        settings.map_err(|findings| findings.into_iter().map(error).collect())
    })
}

fn only_document(
    reader: &Reader,
    label: &str,
    text: &str,
) -> Result<Option<Node>, Vec<Diagnostic>> {
    let documents = parse_yaml(text).map_err(|error| vec![reader.syntax(label, &error)])?;
    let mut documents = documents.into_iter();
    let first = documents.next();
    let Some(second) = documents.next() else {
        return Ok(first);
    };
    let text =
        "a second document begins here, but only one is allowed; remove it or store it separately";
    Err(vec![
        Diagnostic::new(label, "", text).at(reader.location(second.position)),
    ])
}

fn add_identity(tree: &mut Node, id: &ResourceId) {
    let position = tree.position;
    let Value::Map(entries) = &mut tree.value else {
        return;
    };
    let identity = [
        ("kind", id.kind.as_str()),
        ("namespace", &*id.name.namespace),
        ("name", &*id.name.name),
    ];
    for (key, text) in identity {
        if entries.iter().all(|entry| &*entry.key != key) {
            let node = Node::new(Value::Scalar(text.into(), Style::Quoted), position);
            let key = key.into();
            entries.push(Entry {
                key,
                position,
                node,
            });
        }
    }
}
