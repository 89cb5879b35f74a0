//! Finds the resources in the documents of an input, which may wrap them.

use crate::tree::{Entry, Node, Value};

/// The fields in which `config get -o json` and `config export -o json` print resources.
const WRAPPERS: [&str; 2] = ["resource", "resources"];

/// Replaces each list by its items, and each result of `config get` or `config export` by its
/// resources. Anything else stays, for the caller to accept or reject.
pub fn unwrapped(documents: Vec<Node>) -> Vec<Node> {
    let mut resources = Vec::with_capacity(documents.len());
    for document in documents {
        match document.value {
            Value::List(items) => resources.extend(unwrapped(items)),
            Value::Map(entries) if is_wrapper(&entries) => {
                let content = entries.into_iter().filter(is_content);
                resources.extend(unwrapped(content.map(|entry| entry.node).collect()));
            }
            _ => resources.push(document),
        }
    }
    resources
}

fn is_content(entry: &Entry) -> bool {
    WRAPPERS.contains(&&*entry.key)
}

/// Only fields such as `revision` may be dropped. Any other might be an edit in the wrong place.
fn is_wrapper(entries: &[Entry]) -> bool {
    const BOOKKEEPING: [&str; 5] = [
        "key",
        "revision",
        "create_revision",
        "mod_revision",
        "version",
    ];
    let is_known = |entry: &Entry| is_content(entry) || BOOKKEEPING.contains(&&*entry.key);
    entries.iter().any(is_content) && entries.iter().all(is_known)
}
