//! The `match` of an HTTP rule.

use proxy_config::Pattern;
use regex_syntax::escape;
use serde_json::{Value, json};

use super::host::gateway;
use crate::field::Field;
use crate::finding::Impact::{Routing, Telemetry};
use crate::kubernetes::object::Id;
use crate::kubernetes::read::{Map, compact, flag, has_only, port, texts, unknown_fields};
use crate::kubernetes::route::is_valid;

const LEFT_OUT: &str = "this match is left out and its requests go to the later routes";
const METHODS: [&str; 9] = [
    "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE",
];
const CONDITIONS: [&str; 12] = [
    "name",
    "stat_prefix",
    "port",
    "gateways",
    "uri",
    "ignore_uri_case",
    "scheme",
    "method",
    "authority",
    "headers",
    "without_headers",
    "query_params",
];
/// Each entry of `withoutHeaders` doubles the number of routes.
const ALTERNATIVES_MAX: usize = 16;

/// Istio's `StringMatch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Text<'a> {
    Exact(&'a str),
    Prefix(&'a str),
    Regex(&'a str),
    Any,
}

impl<'a> Text<'a> {
    pub(super) fn read(field: Field<'a>) -> Self {
        for unknown in unknown_fields(field, &["exact", "prefix", "regex"]) {
            unknown.invalid(
                "this is not a string match",
                "write `exact`, `prefix` or `regex`",
            );
        }
        let value = |name| field.get(name).and_then(Field::text);
        match (value("exact"), value("prefix"), value("regex")) {
            (Some(exact), ..) => Self::Exact(exact),
            (_, Some(prefix), _) if !prefix.is_empty() => Self::Prefix(prefix),
            // Istio reads the invalid expression `*` as any value.
            (_, _, Some(regex)) if regex != "*" => Self::Regex(regex),
            _ => Self::Any,
        }
    }

    /// A condition on a header or a query parameter.
    fn condition(self, name: &str) -> Value {
        match self {
            Self::Exact(text) => json!({ "name": name, "exact": text }),
            Self::Prefix(text) => json!({ "name": name, "prefix": text }),
            Self::Regex(text) => json!({ "name": name, "regex": text }),
            Self::Any => json!({ "name": name, "present": true }),
        }
    }

    fn matches(self, value: &str) -> bool {
        match self {
            Self::Exact(text) => value == text,
            Self::Prefix(text) => value.starts_with(text),
            Self::Regex(text) => text.parse::<Pattern>().is_ok_and(|it| it.matches(value)),
            Self::Any => true,
        }
    }
}

/// Where a match applies, as opposed to which requests it matches.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    pub(super) port: Option<u16>,
    /// If not empty, these replace the VirtualService's. `None` is the mesh.
    pub(super) gateways: Vec<Option<Id>>,
}

impl Scope {
    /// Returns `None` after reporting a condition on the caller, which routes cannot have.
    pub(super) fn read(field: Field<'_>, namespace: &str) -> Option<Self> {
        let conditions = [
            "source_labels",
            "source_namespace",
            "source_subnet",
            "destination_subnets",
        ];
        if let Some(condition) = conditions.iter().find_map(|name| field.get(name)) {
            condition.dropped(
                Routing,
                &format!("routes cannot match on the caller or on addresses, so {LEFT_OUT}"),
            );
            field.same();
            return None;
        }
        let gateways = texts(field, "gateways")
            .into_iter()
            .map(|it| gateway(it, namespace));
        Some(Self {
            port: port(field, "port"),
            gateways: gateways.collect(),
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Match<'a> {
    pub(super) scope: Scope,
    uri: Text<'a>,
    ignores_case: bool,
    methods: Vec<&'a str>,
    headers: Vec<Value>,
    query: Vec<Value>,
}

impl<'a> Match<'a> {
    /// The alternatives of a rule. One that cannot be converted is left out, never widened.
    pub(super) fn read_all(rule: Field<'a>, namespace: &str) -> Vec<Self> {
        match &rule.list("match")[..] {
            [] => vec![Self::any()],
            fields => fields
                .iter()
                .filter_map(|it| Self::read(*it, namespace))
                .flatten()
                .collect(),
        }
    }

    fn any() -> Self {
        Self {
            scope: Scope::default(),
            uri: Text::Any,
            ignores_case: false,
            methods: Vec::new(),
            headers: Vec::new(),
            query: Vec::new(),
        }
    }

    fn read(field: Field<'a>, namespace: &str) -> Option<Vec<Self>> {
        let mut own = Self {
            scope: Scope::read(field, namespace)?,
            ..Self::any()
        };
        has_only(field, &CONDITIONS, LEFT_OUT).then_some(())?;
        let naming = "metrics and logs use the name of the rule";
        field.drop_all(&[
            ("name", Telemetry, naming),
            ("stat_prefix", Telemetry, naming),
        ]);
        let text = |name| field.get(name).map(Text::read);
        let entries = |name| field.get(name).map(Field::entries).unwrap_or_default();
        own.uri = text("uri")
            .filter(|uri| *uri != Text::Prefix("/"))
            .unwrap_or(Text::Any);
        own.ignores_case = flag(field, "ignore_uri_case");
        own.methods = match text("method") {
            None | Some(Text::Any) => Vec::new(),
            Some(Text::Exact(method)) => vec![method],
            Some(other) => match METHODS
                .into_iter()
                .filter(|it| other.matches(it))
                .collect::<Vec<_>>()
            {
                methods if methods.is_empty() => {
                    field.dropped(
                        Routing,
                        &format!("no standard method matches, so {LEFT_OUT}"),
                    );
                    return None;
                }
                methods => methods,
            },
        };
        own.headers
            .extend(text("authority").map(|it| it.condition("host")));
        own.headers
            .extend(text("scheme").map(|it| it.condition("x-forwarded-proto")));
        let condition = |(name, value): (&str, Field<'a>)| Text::read(value).condition(name);
        own.headers
            .extend(entries("headers").into_iter().map(condition));
        own.query
            .extend(entries("query_params").into_iter().map(condition));

        let mut alternatives = vec![own];
        for (name, value) in entries("without_headers") {
            // An inverted condition needs the header to be present, and Istio's does not.
            let mut conditions = vec![Text::Any.condition(name), condition((name, value))];
            conditions.dedup();
            conditions
                .iter_mut()
                .for_each(|it| it["invert"] = json!(true));
            alternatives = alternatives
                .iter()
                .flat_map(|it| conditions.iter().map(|header| it.with_header(header)))
                .collect();
            if alternatives.len() > ALTERNATIVES_MAX {
                field.dropped(
                    Routing,
                    &format!("`withoutHeaders` has too many entries, so {LEFT_OUT}"),
                );
                return None;
            }
        }
        let is_accepted = |it: &Self| is_valid(field, json!({ "match": it.to_json() }), LEFT_OUT);
        alternatives.iter().all(is_accepted).then_some(alternatives)
    }

    fn with_header(&self, header: &Value) -> Self {
        let mut extended = self.clone();
        extended.headers.push(header.clone());
        extended
    }

    /// The match of a delegate's rule within that of its root, or `None` if they conflict.
    pub(super) fn within(&self, root: &Self) -> Option<Self> {
        let mut both = self.clone();
        match (root.uri, self.uri) {
            (_, Text::Any) => (both.uri, both.ignores_case) = (root.uri, root.ignores_case),
            (Text::Any, _) => {}
            (Text::Prefix(outer), Text::Exact(inner) | Text::Prefix(inner))
                if inner.starts_with(outer) => {}
            (outer, inner) if outer == inner => {}
            _ => return None,
        }
        if self.methods.is_empty() {
            both.methods.clone_from(&root.methods);
        } else if !root.methods.is_empty()
            && !self.methods.iter().all(|it| root.methods.contains(it))
        {
            return None;
        }
        both.scope.port = root.scope.port.or(self.scope.port);
        if self.scope.port.is_some() && self.scope.port != both.scope.port {
            return None;
        }
        if !root.scope.gateways.is_empty() {
            both.scope.gateways.clone_from(&root.scope.gateways);
        }
        both.headers.extend(root.headers.iter().cloned());
        both.query.extend(root.query.iter().cloned());
        Some(both)
    }

    fn flags(&self) -> &'static str {
        if self.ignores_case { "(?i)" } else { "" }
    }

    pub(super) fn to_json(&self) -> Map {
        let flags = self.flags();
        // Istio's prefixes are plain strings, and `path_prefix` matches whole segments.
        let (key, path) = match self.uri {
            Text::Any => ("path", None),
            Text::Exact(path) if !self.ignores_case => ("path", Some(path.to_owned())),
            Text::Exact(path) => ("path_regex", Some(format!("{flags}{}", literal(path)))),
            Text::Prefix(path) => ("path_regex", Some(format!("{flags}{}.*", literal(path)))),
            Text::Regex(regex) => ("path_regex", Some(regex.to_owned())),
        };
        compact(json!({
            key: path,
            "methods": self.methods,
            "headers": self.headers,
            "query": self.query,
        }))
    }

    /// The field of a rewrite or redirect that replaces what this matched with `replacement`.
    pub(super) fn replacing(&self, replacement: &str) -> Map {
        let prefix = match self.uri {
            Text::Exact(_) | Text::Regex(_) => return compact(json!({ "path": replacement })),
            Text::Prefix(prefix) => prefix,
            Text::Any => "/",
        };
        let pattern = format!("{}^{}", self.flags(), literal(prefix));
        compact(json!({ "path_regex": { "pattern": pattern, "substitution": replacement } }))
    }
}

/// An expression that matches exactly `text`. A hyphen is special only in a class.
pub(super) fn literal(text: &str) -> String {
    text.split('-').map(escape).collect::<Vec<_>>().join("-")
}
