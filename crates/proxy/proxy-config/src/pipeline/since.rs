//! Rejects kinds, fields and keywords that are newer than the oldest node of the mesh.
//!
//! An older node would fail to parse such a resource, so admission must not accept it yet. Each
//! addition declares its version where it is defined, with `#[schemars(extend("x-since" =
//! "0.2"))]`, and this module reads that from the JSON Schema. A test in `tests/config/versions.rs`
//! fails if the attribute is missing. `x-query-since` marks an older path or URL that may now have a
//! query.

mod flags;
mod variables;

use std::sync::LazyLock;

use model::Version;
use proxy_syntax::tree::{Node, Value};
use proxy_syntax::{Diagnostic, parse_json};
use serde_json::Value as Json;

use crate::kind::Spec;
use crate::kind::resource::ResourceId;
use crate::kind::secret::FULL_SIZE_VALUES_MAX;
use crate::pipeline::parse::parse_value;
use crate::pipeline::schema::JSON_SCHEMA;
use crate::value::cluster_ref::implicit_endpoint;

/// The keyword that stands for every value with a query.
const QUERY: &str = "?";
/// The keyword that stands for every map, in a field that took only scalars before.
const MAP: &str = "{ ... }";

/// A kind, field or keyword that was added after version 0.1.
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
    let mut all = additions(&schema);
    // A Cluster has the same type of probe, but not this value.
    all.push(Addition {
        kind: "Service".to_owned(),
        path: "probe.tcp".to_owned(),
        keyword: Some("false".to_owned()),
        since: Version { major: 0, minor: 3 },
    });
    // Older nodes would take it for the name of a protocol.
    for (kind, path) in [("VirtualHost", "routes.upgrades"), ("Service", "upgrades")] {
        all.push(Addition {
            kind: kind.to_owned(),
            path: path.to_owned(),
            keyword: Some("*".to_owned()),
            since: Version { major: 0, minor: 4 },
        });
    }
    all
});

/// An error for everything in the resource `value` under `key` that nodes of version `mesh` do not
/// know. A value that does not parse yields none, because parsing reports it.
pub fn newer_than(mesh: Version, key: &str, value: &[u8]) -> Vec<Diagnostic> {
    if mesh >= Version::CURRENT {
        return Vec::new();
    }
    let mut errors = search(&ADDITIONS, mesh, key, value);
    errors.extend(newer_variables(mesh, key, value));
    errors.extend(newer_password_hashes(mesh, key, value));
    errors.extend(newer_values(mesh, key, value));
    errors.extend(newer_addresses(mesh, key, value));
    errors.extend(newer_flags(mesh, key, value));
    errors
}

/// The part of [`newer_than`] that reports addresses in `to`. An `expect` needs no check of its own,
/// because it passes only if a route has the same address.
pub fn newer_addresses(mesh: Version, key: &str, value: &[u8]) -> Vec<Diagnostic> {
    let since = Version { major: 0, minor: 4 };
    if mesh >= since {
        return Vec::new();
    }
    let Ok(resource) = parse_value(key, value) else {
        return Vec::new();
    };
    let mut references = resource.spec.references(resource.namespace());
    references.retain(|it| implicit_endpoint(&it.target.name.name).is_some());
    references.dedup_by(|a, b| a.path == b.path);
    let text = message("an address", since, mesh);
    references
        .iter()
        .map(|it| resource.diagnostic(&it.path, &text))
        .collect()
}

/// The search of the schema does not reach the keys, the values or the size of a map.
fn newer_values(mesh: Version, key: &str, value: &[u8]) -> Vec<Diagnostic> {
    let since = Version { major: 0, minor: 4 };
    let Some(resource) = parse_value(key, value).ok().filter(|_| since > mesh) else {
        return Vec::new();
    };
    let error = |path: &str, what: &str| resource.diagnostic(path, &message(what, since, mesh));
    let edits = variables::forwarding_edits(&resource.spec);
    let mut errors = Vec::from_iter(edits.iter().map(|path| error(path, "editing this header")));
    match &resource.spec {
        Spec::Secret(spec) if spec.values.len() > FULL_SIZE_VALUES_MAX => {
            let what = format!("a Secret with more than {FULL_SIZE_VALUES_MAX} values");
            errors.push(error("values", &what));
        }
        Spec::VirtualHost(spec) => {
            for (index, route) in spec.routes.iter().enumerate() {
                if route.to.is_none() && route.max_request_body.is_some() {
                    let path = format!("routes[{index}].max_request_body");
                    errors.push(error(&path, "a body limit on a route without `to`"));
                }
            }
        }
        Spec::Settings(spec) => {
            for entry in spec.entries() {
                if entry.is_template() {
                    errors.push(error(&entry.path(), "a template"));
                } else if !entry.is_file && entry.name.contains(['.', '-']) {
                    errors.push(error(&entry.path(), "a variable name with `.` or `-`"));
                }
            }
        }
        _ => {}
    }
    errors
}

/// The format of a hash is part of its text, so the schema has no version for it.
fn newer_password_hashes(mesh: Version, key: &str, value: &[u8]) -> Vec<Diagnostic> {
    let Ok(resource) = parse_value(key, value) else {
        return Vec::new();
    };
    let (own, routes) = match &resource.spec {
        Spec::Listener(spec) => (&*spec.filters, &[][..]),
        Spec::VirtualHost(spec) => (&*spec.filters, &*spec.routes),
        _ => return Vec::new(),
    };
    let routes = routes.iter().enumerate();
    let lists = routes.map(|(index, route)| (format!("routes[{index}]."), &*route.filters));
    let mut errors = Vec::new();
    for (prefix, filters) in lists.chain([(String::new(), own)]) {
        for (index, filter) in filters.iter().enumerate() {
            let mut users = filter.basic_auth.iter().flat_map(|spec| &spec.users.0);
            if let Some((name, hash)) = users.find(|(_, hash)| hash.since() > mesh) {
                let path = format!("{prefix}filters[{index}].basic_auth.users");
                let text = message(&format!("the hash format of `{name}`"), hash.since(), mesh);
                errors.push(Diagnostic::new(resource.id().to_string(), path, &text));
            }
        }
    }
    errors
}

fn newer_variables(mesh: Version, key: &str, value: &[u8]) -> Vec<Diagnostic> {
    let since = Version { major: 0, minor: 3 };
    let Some(resource) = parse_value(key, value).ok().filter(|_| since > mesh) else {
        return Vec::new();
    };
    let error = |(path, name): (String, &str)| {
        let text = message(&format!("`%{name}%`"), since, mesh);
        Diagnostic::new(resource.id().to_string(), path, &text)
    };
    variables::new_in_0_3(&resource.spec)
        .into_iter()
        .map(error)
        .collect()
}

fn newer_flags(mesh: Version, key: &str, value: &[u8]) -> Option<Diagnostic> {
    let since = Version { major: 0, minor: 6 };
    let path = (since > mesh).then(|| flags::new_in_0_6(value))??;
    let text = message("the response flag `LD`", since, mesh);
    Some(parse_value(key, value).ok()?.diagnostic(&path, &text))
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
        let query_since = schema["x-query-since"].as_str();
        if let Some(since) = schema["x-since"].as_str().or(query_since) {
            let keyword = query_since
                .map(|_| QUERY)
                .or_else(|| schema["const"].as_str())
                .or_else(|| {
                    (schema["$ref"].is_string() && schema["type"] == "object").then_some(MAP)
                });
            let addition = Addition {
                kind: kind.to_owned(),
                path: path.to_owned(),
                keyword: keyword.map(str::to_owned),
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
        Some((&("service" | "port"), [])) if path.ends_with("to") && !names_service(node) => {}
        Some((step, rest)) => {
            if let Some(next) = node.field(step) {
                let dot = if path.is_empty() { "" } else { "." };
                find(next, rest, keyword, format!("{path}{dot}{step}"), found);
            }
        }
        None if keyword == Some(MAP) && matches!(node.value, Value::Map(_)) => found.push(path),
        None if keyword == Some(QUERY) && node.text().is_some_and(|it| it.contains(QUERY)) => {
            found.push(path)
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

/// Otherwise the map `to` has the weights of clusters, which may be named `service` or `port`.
fn names_service(to: &Node) -> bool {
    let service = to.field("service").and_then(Node::text);
    service.is_some_and(|text| text.parse::<u32>().is_err())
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
    fn reports_a_query_in_an_older_field() {
        for (prefix, errors) in [("/auth", 0), ("/auth?rd=", 1)] {
            let value = format!(r#"{{"filters":[{{"ext_authz":{{"path_prefix":"{prefix}"}}}}]}}"#);
            let found = super::search(
                &ADDITIONS,
                v(2),
                "/skein/config/default/Listener/x",
                value.as_bytes(),
            );
            assert_eq!(found.len(), errors, "{found:?}");
        }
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

    #[test]
    fn an_owner_needs_version_0_2_on_every_kind() {
        for kind in Kind::ALL {
            let key = format!("/skein/config/default/{kind}/x");
            let errors = newer_than(v(1), &key, br#"{"owner":"git"}"#);
            assert!(errors.iter().any(|error| error.path == "owner"), "{kind}");
        }
    }

    #[test]
    fn finds_the_additions_of_version_0_2() {
        let of_0_2 = ADDITIONS.iter().filter(|addition| addition.since == v(2));
        let mut found: Vec<_> = of_0_2
            .filter(|addition| addition.path != "owner")
            .map(|addition| format!("{}.{}", addition.kind, addition.path))
            .collect();
        found.sort();
        assert_eq!(
            found,
            [
                "Authorization.",
                "Cluster.forward_expect",
                "Cluster.limits.tunnels",
                "Cluster.max_response_head_size",
                "Cluster.max_response_headers",
                "Cluster.preserve_header_case",
                "Cluster.probe.healthy_statuses",
                "Cluster.probe.hold_new_endpoints",
                "Cluster.tls.pinned_sha256",
                "Defaults.access_log.fields",
                "Defaults.access_log.format",
                "Defaults.access_log.path",
                "Defaults.access_log.when",
                "Defaults.acme",
                "Defaults.authorization",
                "Defaults.lenient_urls",
                "Defaults.tracing",
                "Listener.filters",
                "Listener.lenient_urls",
                "Listener.routes.to.service",
                "Listener.tls",
                "Listener.tls",
                "Listener.tls.acme",
                "Listener.tls.issuer",
                "Listener.to.service",
                "Plugin.",
                "RolloutPolicy.",
                "Segment.",
                "Service.",
                "Service.limits.tunnels",
                "Service.probe.healthy_statuses",
                "Service.probe.hold_new_endpoints",
                "VirtualHost.filters",
                "VirtualHost.routes.filters",
                "VirtualHost.routes.mirror.service",
                "VirtualHost.routes.name",
                "VirtualHost.routes.skip_filters",
                "VirtualHost.routes.to.service",
            ]
        );
    }
}
