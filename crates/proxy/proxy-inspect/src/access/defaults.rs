//! What the Defaults lose: closed ports and files, restricted namespaces, and any field at all,
//! because each guide shows only its own part of them.

use proxy_config::resource::{DefaultsSpec, Spec};
use proxy_config::{ConfigSet, ResourceId};
use serde_json::Value;

use super::findings::{Findings, Gap};

/// The start of the id of a row for a field that the Defaults or a `KeyPolicy` lose.
pub const REMOVED_FIELD: &str = "removed";
/// The fields that restrict no client. They need no acceptance if they go with all of the Defaults,
/// which no omission in a guide's file can cause.
const UNPROTECTIVE_FIELDS: [&str; 3] = ["access_log", "acme", "tracing"];

pub(super) fn compare(before: &ConfigSet, after: &ConfigSet, findings: &mut Findings) {
    let id = ResourceId::defaults();
    let is_lifted = |setting: fn(&DefaultsSpec) -> Option<bool>| {
        spec(before).and_then(setting) == Some(false)
            && spec(after).and_then(setting) != Some(false)
    };
    if is_lifted(|spec| spec.bind_ipv6) {
        let text = "opens the port of every Listener with `bind: \":port\"` to IPv6 clients";
        findings.add_all(&id, vec![Gap::lost("ipv6", text)], "");
    }
    if is_lifted(|spec| spec.links_leave_root) {
        let text = "serves files outside a route's `root` through symbolic links";
        findings.add_all(&id, vec![Gap::lost("links", text)], "");
    }
    for name in (before.restricted_namespaces()).filter(|it| !after.restricts(it)) {
        let text = "is no longer restricted: it may connect to the nodes themselves, and its \
                    Listeners serve the hosts of all namespaces";
        let gap = Gap::lost("restricted", text);
        findings.add(&id, &format!("namespace {name}"), gap, "");
    }
    let (old, new) = (fields(before), fields(after));
    let mut removed = Vec::new();
    add_missing(&old, &new, "", &mut removed);
    // A namespace that is no longer restricted needs no grants.
    for name in (before.restricted_namespaces()).filter(|it| !after.restricts(it)) {
        removed.retain(|it| !it.starts_with(&format!("namespaces[{name}]")));
    }
    if spec(after).is_none() {
        // Without its own CA, the mesh would send its host names to a public one.
        let names_ca = |field: &str| !old[field]["directory"].is_null();
        removed.retain(|it| !UNPROTECTIVE_FIELDS.contains(&it.as_str()) || names_ca(it));
    }
    for path in removed {
        let gap = Gap::lost(REMOVED_FIELD, "is removed");
        findings.add(&id, &format!("Defaults {path}"), gap, "");
    }
}

/// The fields that a write loses by omitting them. Those of a namespace are its grants.
fn fields(set: &ConfigSet) -> Value {
    let mut spec = spec(set).cloned().unwrap_or_default();
    (spec.edition, spec.bind_ipv6, spec.links_leave_root) = (None, None, None);
    let namespaces = std::mem::take(&mut spec.namespaces);
    let mut fields = serde_json::to_value(spec).expect("the Defaults are plain data");
    for entry in namespaces {
        let grants = serde_json::to_value(&entry).expect("a grant is plain data");
        let keys = grants.as_object().into_iter().flat_map(|it| it.keys());
        for key in keys.filter(|it| !matches!(it.as_str(), "name" | "restricted")) {
            fields[format!("namespaces[{}].{key}", entry.name)] = Value::Bool(true);
        }
    }
    fields
}

/// Adds the paths of the fields that `old` has and `new` lacks.
fn add_missing(old: &Value, new: &Value, prefix: &str, paths: &mut Vec<String>) {
    // `access_log` and its `when` are stored as a map if they have one entry, and else as a list.
    if let (Value::Object(_), Value::Array(entries)) = (old, new)
        && let Some(missing) = missing_from_successor(old, entries, prefix)
    {
        paths.extend(missing);
        return;
    }
    // A single value in the place of a map has none of its fields.
    for (key, value) in old.as_object().into_iter().flatten() {
        match new.get(key) {
            Some(kept) => add_missing(value, kept, &format!("{prefix}{key}."), paths),
            None => paths.push(format!("{prefix}{key}")),
        }
    }
}

/// The fields of `old` that its successor among `entries` lacks. That is the entry with the same
/// name or path, or else the one that keeps the most fields.
fn missing_from_successor(old: &Value, entries: &[Value], prefix: &str) -> Option<Vec<String>> {
    let shares = |entry: &Value, key: &str| !old[key].is_null() && old[key] == entry[key];
    let candidates = entries.iter().map(|entry| {
        let mut missing = Vec::new();
        add_missing(old, entry, prefix, &mut missing);
        (shares(entry, "name") || shares(entry, "path"), missing)
    });
    candidates
        .min_by_key(|(is_same, missing)| (!*is_same, missing.len()))
        .map(|(_, missing)| missing)
}

fn spec(set: &ConfigSet) -> Option<&DefaultsSpec> {
    match &set.resource(&ResourceId::defaults())?.spec {
        Spec::Defaults(spec) => Some(spec),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;

    use super::*;

    const LOG: &str = "{path: /var/log/a.log, fields: [status]}";

    /// The fields that a change of `access_log` removes.
    fn removed(before: &str, after: &str) -> Vec<String> {
        let stored = |log: &str| {
            let text = format!("{{kind: Defaults, name: default, access_log: {log}}}");
            fields(&ConfigSet::from_iter(parse_documents("in", &text).unwrap()))
        };
        let mut paths = Vec::new();
        add_missing(&stored(before), &stored(after), "", &mut paths);
        paths
    }

    #[test]
    fn a_second_entry_removes_no_field() {
        assert!(removed(LOG, &format!("[{LOG}, {{path: /var/log/b.log}}]")).is_empty());
        assert!(removed(LOG, &format!("[{{path: /var/log/b.log}}, {LOG}]")).is_empty());
        let conditions = "{when: [{min_duration: 1s}, {errors: true}]}";
        assert!(removed("{when: {errors: true}}", conditions).is_empty());
    }

    #[test]
    fn a_second_entry_hides_no_removal() {
        let moved = "[{path: /var/log/a.log}, {path: /var/log/b.log, fields: [status]}]";
        assert_eq!(removed(LOG, moved), ["access_log.fields"]);
        assert_eq!(removed(LOG, "none").len(), 2);
        let conditions = "{when: [{min_duration: 1s}, {min_duration: 2s}]}";
        let lost = removed("{when: {errors: true}}", conditions);
        assert_eq!(lost, ["access_log.when.errors"]);
    }
}
