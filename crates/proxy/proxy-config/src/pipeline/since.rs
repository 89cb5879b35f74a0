//! Rejects kinds, fields and keywords that are newer than the oldest node of the mesh.
//!
//! An older node would fail to parse such a resource, so admission must not accept it yet. Each
//! addition declares its version where it is defined, with `#[schemars(extend("x-since" =
//! "0.7"))]`, and this module reads that from the JSON Schema. A test in `tests/config/versions.rs`
//! fails if the attribute is missing.

use std::sync::LazyLock;

use model::Version;
use proxy_syntax::tree::{Node, Value};
use proxy_syntax::{Diagnostic, parse_json};
use serde_json::Value as Json;

use crate::kind::resource::ResourceId;
use crate::pipeline::schema::JSON_SCHEMA;

/// A kind, field or keyword that was added after the previous release.
#[derive(Debug, PartialEq)]
struct Addition {
    kind: String,
    /// The field, without list indexes, such as `routes.mirror`. Empty for the kind itself.
    path: String,
    /// The new keyword in that field; `None` if the whole field is new.
    keyword: Option<String>,
    since: Version,
}

/// Built on first use, which happens only in a mesh that has older nodes.
static ADDITIONS: LazyLock<Vec<Addition>> = LazyLock::new(|| {
    let schema = serde_json::from_str(JSON_SCHEMA).expect("the embedded schema is JSON");
    additions(&schema)
});

/// An error for everything in the resource `value` under `key` that nodes of version `mesh` do not
/// know. A value that does not parse yields none, because parsing reports it.
pub fn newer_than(mesh: Version, key: &str, value: &[u8]) -> Vec<Diagnostic> {
    if mesh >= Version::CURRENT {
        return Vec::new();
    }
    search(&ADDITIONS, mesh, key, value)
}

fn message(what: &str, since: Version, mesh: Version) -> String {
    format!(
        "{what} needs every node at version {since} or newer, and the mesh is at {mesh}; upgrade \
         the older nodes first"
    )
}

fn additions(root: &Json) -> Vec<Addition> {
    let mut walk = SchemaWalk {
        root,
        open: Vec::new(),
        found: Vec::new(),
    };
    for schema in root["oneOf"].as_array().into_iter().flatten() {
        walk.visit(schema, schema["title"].as_str().unwrap_or_default(), "");
    }
    walk.found
}

/// Collects the additions in a JSON Schema.
struct SchemaWalk<'a> {
    root: &'a Json,
    /// The definitions that lead to the current one. A type may contain itself.
    open: Vec<&'a str>,
    found: Vec<Addition>,
}

impl<'a> SchemaWalk<'a> {
    fn visit(&mut self, schema: &'a Json, kind: &str, path: &str) {
        if let Some(since) = schema["x-since"].as_str() {
            let addition = Addition {
                kind: kind.to_owned(),
                path: path.to_owned(),
                keyword: schema["const"].as_str().map(str::to_owned),
                since: since.parse().expect("x-since is a version"),
            };
            // A type that has several forms is reached once for each, and a new field covers the
            // keywords that came with it.
            let covers = |known: &Addition| {
                (&known.kind, &known.path, known.since)
                    == (&addition.kind, &addition.path, addition.since)
                    && (known.keyword.is_none() || known.keyword == addition.keyword)
            };
            if !self.found.iter().any(covers) {
                self.found.push(addition);
            }
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let dot = if path.is_empty() { "" } else { "." };
            self.visit(field, kind, &format!("{path}{dot}{name}"));
        }
        let forms = ["anyOf", "oneOf"].map(|key| schema[key].as_array());
        let forms = forms.into_iter().flatten().flatten();
        for inner in forms.chain(schema.get("items")) {
            self.visit(inner, kind, path);
        }
        if let Some(target) = schema["$ref"].as_str().filter(|it| !self.open.contains(it))
            && let Some(definition) = self.root.pointer(&target[1..])
        {
            self.open.push(target);
            self.visit(definition, kind, path);
            self.open.pop();
        }
    }
}

fn search(additions: &[Addition], mesh: Version, key: &str, value: &[u8]) -> Vec<Diagnostic> {
    let (Some(id), Ok(tree)) = (ResourceId::from_key(key), parse_json(value)) else {
        return Vec::new();
    };
    let mut errors = Vec::new();
    for Addition {
        kind,
        path,
        keyword,
        since,
    } in additions
    {
        if *since <= mesh || kind != id.kind.as_str() {
            continue;
        }
        let steps: Vec<&str> = path.split_terminator('.').collect();
        let mut paths = Vec::new();
        find(&tree, &steps, keyword.as_deref(), String::new(), &mut paths);
        let what = match keyword {
            Some(keyword) => &format!("`{keyword}`"),
            None if steps.is_empty() => "this kind",
            None => "this field",
        };
        let text = message(what, *since, mesh);
        errors.extend(
            paths
                .into_iter()
                .map(|path| Diagnostic::new(id.to_string(), path, &text)),
        );
    }
    errors
}

/// Collects the paths below `node` that `steps` leads to. With a `keyword`, only those that have
/// this value.
fn find(node: &Node, steps: &[&str], keyword: Option<&str>, path: String, found: &mut Vec<String>) {
    // An older node rejects a new field even if it is an empty list.
    if let Value::List(items) = &node.value
        && !items.is_empty()
    {
        for (index, item) in items.iter().enumerate() {
            find(item, steps, keyword, format!("{path}[{index}]"), found);
        }
        return;
    }
    match steps.split_first() {
        Some((step, rest)) => {
            if let Some(next) = node.field(step) {
                let dot = if path.is_empty() { "" } else { "." };
                find(next, rest, keyword, format!("{path}{dot}{step}"), found);
            }
        }
        None if keyword.is_none_or(|keyword| is_scalar(node, keyword)) && !node.is_null() => {
            found.push(path);
        }
        None => {}
    }
}

fn is_scalar(node: &Node, expected: &str) -> bool {
    matches!(&node.value, Value::Scalar(text, _) if &**text == expected)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kind::Kind;

    const fn v(minor: u16) -> Version {
        Version { major: 0, minor }
    }

    fn table() -> Vec<Addition> {
        additions(&serde_json::json!({
            "oneOf": [
                { "title": "VirtualHost", "properties": {
                    "routes": { "items": { "$ref": "#/$defs/Route" } },
                } },
                { "title": "Cluster", "properties": {
                    "balance": { "oneOf": [
                        { "const": "random" },
                        { "const": "maglev", "x-since": "0.3" },
                    ] },
                } },
                { "title": "Listener", "x-since": "0.3" },
            ],
            "$defs": { "Route": { "properties": {
                "mirror": { "x-since": "0.2" },
                "fallback": { "$ref": "#/$defs/Route" },
            } } },
        }))
    }

    fn search(mesh: Version, kind: &str, fields: &str) -> Vec<String> {
        let key = format!("/skein/config/default/{kind}/x");
        let errors = super::search(&table(), mesh, &key, fields.as_bytes());
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn reports_a_newer_field_where_it_is_used() {
        let host = r#"{"routes":[{"to":"a"},{"to":"b","mirror":"c"}]}"#;
        assert_eq!(
            search(v(1), "VirtualHost", host),
            [
                "VirtualHost/x: routes[1].mirror: this field needs every node at version 0.2 or \
              newer, and the mesh is at 0.1; upgrade the older nodes first"
            ]
        );
        assert!(search(v(2), "VirtualHost", host).is_empty());
        assert!(search(v(1), "Cluster", host).is_empty(), "another kind");
        let unused = r#"{"routes":[{"mirror":null}],"mirror":"c"}"#;
        assert!(search(v(1), "VirtualHost", unused).is_empty());
    }

    #[test]
    fn reports_only_the_newer_keyword() {
        let found = search(v(2), "Cluster", r#"{"balance":"maglev"}"#);
        assert!(
            found[0].starts_with("Cluster/x: balance: `maglev` needs"),
            "{found:?}"
        );
        assert!(search(v(2), "Cluster", r#"{"balance":"random"}"#).is_empty());
        assert!(search(v(3), "Cluster", r#"{"balance":"maglev"}"#).is_empty());
    }

    #[test]
    fn reports_a_newer_kind() {
        let found = search(v(2), "Listener", "{}");
        assert!(
            found[0].starts_with("Listener/x: this kind needs"),
            "{found:?}"
        );
    }

    #[test]
    fn ignores_values_that_do_not_parse() {
        assert!(search(v(1), "Cluster", "{").is_empty());
        assert!(super::search(&table(), v(1), "/skein/config/odd", b"{}").is_empty());
    }

    /// The mesh could never use an addition that is newer than this build.
    #[test]
    fn no_addition_is_newer_than_this_build() {
        for addition in &*ADDITIONS {
            assert!(addition.since <= Version::CURRENT, "{addition:?}");
            assert!(addition.kind.parse::<Kind>().is_ok(), "{addition:?}");
        }
    }
}
