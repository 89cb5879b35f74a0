//! Merges a document into its stored resource, for `skein apply --merge`.
//!
//! This works on trees. A parsed resource must be complete, and does not show whether a default
//! value was written or omitted.

use proxy_syntax::tree::{Node, Position, Value};
use proxy_syntax::{parse_json, parse_trees, unwrapped};

use crate::kind::Kind;
use crate::kind::resource::ResourceId;
use crate::value::name::{DEFAULT_NAMESPACE, ResourceName};

/// Returns the stored JSON of a resource.
pub type StoredValue<'a> = &'a dyn Fn(&ResourceId) -> Option<Vec<u8>>;

/// The resources that `text` defines, even if they are invalid.
pub fn defined_ids(text: &str) -> Vec<ResourceId> {
    let documents = unwrapped(parse_trees("", text).unwrap_or_default());
    documents.iter().filter_map(id_of).collect()
}

/// `document` with the stored fields that it omits. The owner is the server's to keep.
pub(super) fn with_stored(document: Node, stored: StoredValue<'_>) -> Node {
    let json = id_of(&document).and_then(|id| stored(&id));
    let Some(mut base) = json.and_then(|json| parse_json(&json).ok()) else {
        return document;
    };
    if let Value::Map(entries) = &mut base.value {
        entries.retain(|it| &*it.key != "owner");
    }
    move_to(&mut base, document.position);
    merged(&base, document, "")
}

fn id_of(document: &Node) -> Option<ResourceId> {
    let text = |field| document.field(field).and_then(Node::text);
    let kind: Kind = text("kind")?.trim().parse().ok()?;
    let name = text("name").or_else(|| kind.is_singleton().then_some("default"))?;
    let name = ResourceName {
        namespace: text("namespace").unwrap_or(DEFAULT_NAMESPACE).into(),
        name: name.into(),
    };
    Some(ResourceId { kind, name })
}

/// Maps are merged, and a null removes a stored field. A list is replaced, except that the entries
/// of the Defaults' `namespaces` are merged by name. `key` is the field that holds both.
fn merged(base: &Node, mut patch: Node, key: &str) -> Node {
    let patch_value = std::mem::replace(&mut patch.value, Value::List(Vec::new()));
    patch.value = match (&base.value, patch_value) {
        (Value::Map(old), Value::Map(new)) => {
            let omitted = old
                .iter()
                .filter(|it| new.iter().all(|new| new.key != it.key));
            let mut all = Vec::from_iter(omitted.cloned());
            for mut entry in new {
                if entry.node.is_null() {
                    continue;
                }
                if let Some(old) = base.field(&entry.key) {
                    entry.node = merged(old, entry.node, &entry.key);
                }
                all.push(entry);
            }
            Value::Map(all)
        }
        (Value::List(old), Value::List(new))
            if key == "namespaces" && old.iter().any(|it| name(it).is_some()) =>
        {
            let omitted = old
                .iter()
                .filter(|it| new.iter().all(|new| name(new) != name(it)));
            let mut all = Vec::from_iter(omitted.cloned());
            for entry in new {
                all.push(match old.iter().find(|it| name(it) == name(&entry)) {
                    Some(old) => merged(old, entry, ""),
                    None => entry,
                });
            }
            // The stored order stays, so that repeating a merge changes nothing.
            let rank = |entry: &Node| old.iter().position(|it| name(it) == name(entry));
            all.sort_by_key(|it| rank(it).unwrap_or(usize::MAX));
            Value::List(all)
        }
        (_, value) => value,
    };
    patch
}

fn name(entry: &Node) -> Option<&str> {
    entry.field("name")?.text()
}

/// An error in a stored field is reported at the document, since the field is in no file.
fn move_to(node: &mut Node, position: Position) {
    node.position = position;
    match &mut node.value {
        Value::Scalar(..) => {}
        Value::List(items) => items.iter_mut().for_each(|it| move_to(it, position)),
        Value::Map(entries) => {
            for entry in entries {
                entry.position = position;
                move_to(&mut entry.node, position);
            }
        }
    }
}
