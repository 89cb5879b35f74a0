//! Warns both sides when a change by hand and an owner's pipeline write the same resource.

use std::collections::BTreeMap;

use bytes::Bytes;
use control_api::v1;
use model::ConfigRevision;
use node_config::history::{self, Version};
use proxy_config::migration::SERVE_OWNER;
use proxy_syntax::Diagnostic;
use serde_json::Value;
use store_mvcc::Image;

use crate::control::plan::owner_of;
use crate::control::precondition::{changed_id, has_effect};

/// The changes by hand since a pipeline last wrote a resource.
struct Fix {
    newest: Version,
    /// The resource before the first of them.
    base: Value,
}

/// For a change by hand: the resources that it changes or deletes, unless it changes their owner.
pub(super) fn of_owned(changes: &[v1::Change]) -> Vec<Diagnostic> {
    let warning = |change: &v1::Change| {
        // `skein serve` keeps edits.
        let owner = owner_of(&change.before).filter(|it| it.as_str() != SERVE_OWNER)?;
        let text = format!(
            "it belongs to `{owner}`, whose next apply can undo this change; make the same change \
             in its files, or pass --owner {owner} if these are its files"
        );
        let keeps_owner = change.after.is_empty() || owner_of(&change.after) == Some(owner);
        let id = changed_id(change).filter(|_| keeps_owner)?;
        Some(Diagnostic::new(id.to_string(), "", &text))
    };
    let changed = changes.iter().filter(|it| has_effect(it));
    changed.filter_map(warning).collect()
}

/// For an owner's change: the changes by hand that it undoes, as far as the history reaches.
pub(super) fn overwritten(image: &Image, changes: &[v1::Change]) -> Vec<Diagnostic> {
    let changed = changes.iter().filter(|it| has_effect(it));
    let changed: BTreeMap<Bytes, _> = changed
        .filter_map(|it| Some((changed_id(it)?.key().into(), it)))
        .collect();
    let warning = |(key, Fix { newest, base }): (Bytes, Fix)| {
        let change = changed[&key];
        let (live, next) = (json(&change.before), json(&change.after));
        let is_owned = base["owner"].is_string() || live["owner"].is_string();
        let id = changed_id(change).filter(|_| is_owned && undoes(&base, &live, &next))?;
        let (author, number) = (newest.author, newest.number);
        let text = format!(
            "this overwrites a change that {author} made by hand in version {number}; to keep it, \
             copy it from `skein config show {number}` into the files"
        );
        Some(Diagnostic::new(id.to_string(), "", &text))
    };
    let fixes = fixes(image, changed.keys());
    fixes.into_iter().filter_map(warning).collect()
}

fn fixes<'a>(image: &Image, keys: impl Iterator<Item = &'a Bytes>) -> BTreeMap<Bytes, Fix> {
    // For each key that is still followed, the newest version that counts.
    let mut open: BTreeMap<Bytes, ConfigRevision> = keys
        .map(|key| (key.clone(), image.config_revision()))
        .collect();
    let mut fixes = BTreeMap::new();
    for version in history::versions(image).rev() {
        if open.is_empty() {
            break;
        }
        for (key, previous) in history::previous_values(image, version.number).unwrap_or_default() {
            if open.get(&key).is_none_or(|newest| version.number > *newest) {
                continue;
            }
            if version.is_manual {
                let base = json(&previous.unwrap_or_default());
                let newest = fixes
                    .remove(&key)
                    .map_or_else(|| version.clone(), |it: Fix| it.newest);
                fixes.insert(key, Fix { newest, base });
            } else if let Some(restored) = version.restored {
                // A revert brings back the fix that the reverted version had overwritten.
                open.insert(key, restored);
            } else {
                open.remove(&key);
            }
        }
    }
    fixes
}

/// Whether `next` changes a field that `live` has changed since `base`.
fn undoes(base: &Value, live: &Value, next: &Value) -> bool {
    match (base, live, next) {
        (Value::Object(old), Value::Object(new), Value::Object(_)) => {
            let mut fields = old.keys().chain(new.keys());
            fields.any(|it| undoes(&base[it], &live[it], &next[it]))
        }
        _ => base != live && live != next,
    }
}

/// `null` for a resource that does not exist.
fn json(resource: &[u8]) -> Value {
    serde_json::from_slice(resource).unwrap_or_default()
}
