//! Every kind, field and keyword that the previous release did not have declares the version that added it.

use std::collections::BTreeSet;

use model::Version;
use proxy_config::{json_schema, newer_than, parse_documents};
use serde_json::Value;

/// Collects what the schema offers to one release, as `Kind`, `Kind.path` and `Kind.path=keyword`.
/// The content of a named type is listed once, below `#Type`.
struct Walk<'a> {
    root: &'a Value,
    release: Version,
    found: BTreeSet<String>,
}

impl Walk<'_> {
    fn visit(&mut self, schema: &Value, path: &str) {
        let is_newer = |schema: &Value| {
            let since = schema["x-since"].as_str();
            since.is_some_and(|since| since.parse::<Version>().unwrap() > self.release)
        };
        // A new long form of an old field is recognized by a field that it requires.
        let mut required = schema["required"].as_array().into_iter().flatten();
        if is_newer(schema)
            || required.any(|name| is_newer(&schema["properties"][name.as_str().unwrap()]))
        {
            return;
        }
        self.found.insert(path.to_owned());
        let keywords = schema["enum"].as_array().into_iter().flatten();
        for keyword in keywords
            .chain(schema.get("const"))
            .filter_map(Value::as_str)
        {
            self.found.insert(format!("{path}={keyword}"));
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            self.visit(field, &format!("{path}.{name}"));
        }
        if let Some(reference) = schema["$ref"].as_str() {
            let definition = self.root.pointer(&reference[1..]).unwrap();
            let name = reference.replace("/$defs/", "");
            if !self.found.contains(&name) {
                self.visit(definition, &name);
            }
        }
        let forms = ["anyOf", "oneOf"].map(|key| schema[key].as_array());
        let forms = forms.into_iter().flatten().flatten();
        let elements = ["items", "additionalProperties"].map(|key| schema.get(key));
        for inner in forms.chain(elements.into_iter().flatten()) {
            self.visit(inner, path);
        }
    }
}

#[test]
fn everything_newer_than_the_previous_release_declares_its_version() {
    // This list changes only when a type is renamed.
    let accepted = BTreeSet::from_iter(include_str!("version-0.6.txt").lines().map(str::to_owned));
    let schema = json_schema();
    let mut walk = Walk {
        root: &schema,
        release: "0.6".parse().unwrap(),
        found: BTreeSet::new(),
    };
    for kind in schema["oneOf"].as_array().unwrap() {
        walk.visit(kind, kind["title"].as_str().unwrap());
    }
    // This spelling is stored as a list, which 0.6 reads.
    assert!(walk.found.remove("#Targets.subset"));
    let new: Vec<_> = walk.found.difference(&accepted).collect();
    assert!(
        new.is_empty(),
        r#"add #[schemars(extend("x-since" = "{}"))] to {new:#?}"#,
        Version::CURRENT
    );
    let removed: Vec<_> = accepted.difference(&walk.found).collect();
    assert!(removed.is_empty(), "version 0.6 accepts {removed:#?}");
}

#[test]
fn a_new_field_waits_for_its_version() {
    for (field, waits) in [
        ("bind_ipv6", true),
        ("links_leave_root", true),
        ("lenient_urls", false),
    ] {
        let yaml = format!("{{kind: Defaults, {field}: false}}");
        let resource = parse_documents("test", &yaml).unwrap().remove(0);
        let (key, value) = (resource.key(), resource.canonical_json());
        let errors = |mesh: &str| newer_than(mesh.parse().unwrap(), &key, &value).len();
        assert_eq!(
            [errors("0.6"), errors("0.7")],
            [usize::from(waits), 0],
            "{field}"
        );
    }
}

#[test]
fn only_the_new_form_of_a_field_waits() {
    for (keys, errors) in [("true", 0), ("{prefix: shop/}", 1)] {
        let yaml = format!("{{kind: Service, name: shop, keys: {keys}}}");
        let resource = parse_documents("test", &yaml).unwrap().remove(0);
        let (key, value) = (resource.key(), resource.canonical_json());
        let found = newer_than("0.6".parse().unwrap(), &key, &value);
        assert_eq!(found.len(), errors, "{found:?}");
    }
}
