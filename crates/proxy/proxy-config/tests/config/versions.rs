//! Every kind, field and keyword that a release did not have declares the version that added it.

use std::collections::BTreeSet;

use model::Version;
use proxy_config::{json_schema, newer_than, parse_documents};
use serde_json::Value;

/// Collects what the schema offers to one release, as `Kind`, `Kind.path` and `Kind.path=keyword`.
struct Walk<'a> {
    root: &'a Value,
    release: Version,
    /// Lists the content of each named type once, below `#Type`, instead of wherever it is used.
    by_type: bool,
    found: BTreeSet<String>,
}

impl Walk<'_> {
    fn visit(&mut self, schema: &Value, path: &str) {
        let since = schema["x-since"].as_str();
        if since.is_some_and(|since| since.parse::<Version>().unwrap() > self.release) {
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
            if !self.by_type {
                self.visit(definition, path);
            } else if !self.found.contains(&name) {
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
fn everything_newer_than_a_release_declares_its_version() {
    // These lists change only when a type is renamed. From 0.2 on, a type may contain itself.
    let releases = [
        ("0.1", include_str!("version-0.1.txt")),
        ("0.2", include_str!("version-0.2.txt")),
        ("0.3", include_str!("version-0.3.txt")),
        ("0.4", include_str!("version-0.4.txt")),
        ("0.5", include_str!("version-0.5.txt")),
    ];
    let schema = json_schema();
    for (release, accepted) in releases {
        let mut walk = Walk {
            root: &schema,
            release: release.parse().unwrap(),
            by_type: accepted.starts_with('#'),
            found: BTreeSet::new(),
        };
        for kind in schema["oneOf"].as_array().unwrap() {
            walk.visit(kind, kind["title"].as_str().unwrap());
        }
        let accepted: BTreeSet<String> = accepted.lines().map(str::to_owned).collect();
        let new: Vec<_> = walk.found.difference(&accepted).collect();
        assert!(
            new.is_empty(),
            r#"add #[schemars(extend("x-since" = "{}"))] to {new:#?}"#,
            Version::CURRENT
        );
        let removed: Vec<_> = accepted.difference(&walk.found).collect();
        assert!(removed.is_empty(), "version {release} accepts {removed:#?}");
    }
}

#[test]
fn a_log_condition_with_the_loop_flag_waits_for_version_0_6() {
    let errors = |flag: &str, mesh: &str| {
        let yaml = format!("{{kind: Defaults, access_log: {{when: [{{flags: [UH, {flag}]}}]}}}}");
        let resource = parse_documents("test", &yaml).unwrap().remove(0);
        newer_than(
            mesh.parse().unwrap(),
            &resource.key(),
            &resource.canonical_json(),
        )
        .len()
    };
    assert_eq!(
        [
            errors("LD", "0.5"),
            errors("LD", "0.6"),
            errors("FF", "0.5")
        ],
        [1, 0, 0]
    );
}
