//! Every kind, field and keyword that version 0.1 did not have declares the version that added it.

use std::collections::BTreeSet;

use proxy_config::json_schema;
use serde_json::Value;

/// What version 0.1 accepts, as `Kind`, `Kind.path` and `Kind.path=keyword`. This list never
/// changes.
const VERSION_0_1: &str = include_str!("version-0.1.txt");

/// Collects everything at or below `path` that is not covered by an `x-since`.
fn collect_unversioned(root: &Value, schema: &Value, path: &str, found: &mut BTreeSet<String>) {
    if schema.get("x-since").is_some() {
        return;
    }
    found.insert(path.to_owned());
    let keywords = schema["enum"].as_array().into_iter().flatten();
    let keywords = keywords.chain(schema.get("const"));
    let keywords = keywords.filter_map(Value::as_str);
    found.extend(keywords.map(|keyword| format!("{path}={keyword}")));
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        collect_unversioned(root, field, &format!("{path}.{name}"), found);
    }
    let definition = schema["$ref"]
        .as_str()
        .and_then(|to| root.pointer(&to[1..]));
    let forms = ["anyOf", "oneOf"].map(|key| schema[key].as_array());
    let forms = forms.into_iter().flatten().flatten();
    for inner in forms.chain(definition).chain(schema.get("items")) {
        collect_unversioned(root, inner, path, found);
    }
}

#[test]
fn everything_newer_than_0_1_declares_its_version() {
    let schema = json_schema();
    let mut unversioned = BTreeSet::new();
    for kind in schema["oneOf"].as_array().unwrap() {
        let name = kind["title"].as_str().unwrap();
        collect_unversioned(&schema, kind, name, &mut unversioned);
    }
    let released: BTreeSet<String> = VERSION_0_1.lines().map(str::to_owned).collect();
    let new: Vec<_> = unversioned.difference(&released).collect();
    assert!(
        new.is_empty(),
        r#"add #[schemars(extend("x-since" = "<version>"))] to {new:#?}"#
    );
    let removed: Vec<_> = released.difference(&unversioned).collect();
    assert!(removed.is_empty(), "version 0.1 accepts {removed:#?}");
}
