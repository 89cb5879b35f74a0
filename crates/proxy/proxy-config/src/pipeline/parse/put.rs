//! Values that an etcd client puts into the store. They may use the same spellings as files.

use proxy_syntax::tree::{Entry, Node, Style, Value};
use proxy_syntax::{Diagnostic, decode_text, only_document, with_root_cause};

use super::{Reader, check_id, id_of_key};
use crate::kind::resource::{Resource, ResourceId};

/// The name of a put's value in the locations of errors.
const VALUE: &str = "value";

/// Reads the value that a client puts under `key`: one YAML or JSON document. `kind`, `namespace`
/// and `name` default to those in the key. Only the resource's canonical JSON may be stored.
///
/// # Errors
/// All errors of the value, including a kind or name that differs from the key's.
pub fn parse_put(key: &str, value: &[u8]) -> Result<Resource, Vec<Diagnostic>> {
    let id = id_of_key(key)?;
    let (label, reader) = (id.to_string(), Reader::lenient(VALUE));
    let read = |text: &str| {
        let mut tree = only_document(VALUE, &label, text)?.ok_or_else(|| {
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
