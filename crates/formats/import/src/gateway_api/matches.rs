//! The matches of HTTPRoutes and GRPCRoutes, and their precedence.

use std::collections::BTreeSet;

use regex_syntax::escape;
use serde_json::{Value, json};

use crate::field::Field;
use crate::finding::Impact::Routing;
use crate::kubernetes::read::{Map, compact, has_only, text};
use crate::kubernetes::route::is_valid;

const LEFT_OUT: &str = "this match is left out and its requests go to other rules";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum PathType {
    #[default]
    Prefix,
    /// The API leaves its place open. Below prefixes, a rule for `/` would hide it.
    Regex,
    Exact,
}

/// The API's criteria, in order. The greatest match wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence {
    path_type: PathType,
    /// For gRPC, the length of the service.
    path_length: usize,
    /// For HTTP, 1 if there is a method.
    method_length: usize,
    headers: usize,
    query_parameters: usize,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Match {
    pub(super) conditions: Map,
    pub(super) precedence: Precedence,
}

/// The matches of a rule. One that cannot be converted is left out, never widened.
pub(super) fn read(rule: Field<'_>, is_grpc: bool) -> Vec<Match> {
    let fields = rule.list("matches");
    if fields.is_empty() {
        return vec![Match::default()];
    }
    let convert = |field: Field<'_>| {
        let mut matched = if is_grpc { grpc(field) } else { http(field) }?;
        let headers = conditions(field, "headers", str::to_ascii_lowercase)?;
        let query = conditions(field, "query_params", str::to_owned)?;
        matched.precedence.headers = headers.len();
        matched.precedence.query_parameters = query.len();
        matched
            .conditions
            .extend(compact(json!({ "headers": headers, "query": query })));
        is_valid(field, json!({ "match": matched.conditions }), LEFT_OUT).then_some(matched)
    };
    let known = ["path", "method", "headers", "query_params"];
    let is_understood = |field: &Field<'_>| {
        let parts = [
            ("path", &["type", "value"][..]),
            ("method", &["type", "service", "method"]),
        ];
        let is_known = |(name, known): &(&str, &[&str])| {
            let part = field
                .get(name)
                .filter(|part| part.is_map() || *name == "path");
            part.is_none_or(|part| has_only(part, known, LEFT_OUT))
        };
        let is_understood = has_only(*field, &known, LEFT_OUT) && parts.iter().all(is_known);
        if !is_understood {
            field.same();
        }
        is_understood
    };
    fields
        .into_iter()
        .filter(is_understood)
        .filter_map(convert)
        .collect()
}

fn unknown_type<T>(field: Field<'_>) -> Option<T> {
    field.dropped(
        Routing,
        &format!("Skein has no such type of match, so {LEFT_OUT}"),
    );
    None
}

fn http(field: Field<'_>) -> Option<Match> {
    let value = text(field, "path.value").unwrap_or("/");
    let (path_type, key, path) = match text(field, "path.type").unwrap_or("PathPrefix") {
        "Exact" => (PathType::Exact, "path", value),
        "PathPrefix" => (PathType::Prefix, "path_prefix", value.trim_end_matches('/')),
        "RegularExpression" => (PathType::Regex, "path_regex", value),
        _ => return unknown_type(field),
    };
    let path_text = Some(path).filter(|it| !it.is_empty());
    let method = text(field, "method");
    Some(Match {
        conditions: compact(json!({ key: path_text, "methods": method.map(|it| [it]) })),
        precedence: Precedence {
            path_type,
            path_length: path.len(),
            method_length: method.iter().len(),
            ..Precedence::default()
        },
    })
}

fn grpc(field: Field<'_>) -> Option<Match> {
    const ANY: &str = "[^/]+";
    let (service, method) = (text(field, "method.service"), text(field, "method.method"));
    let conditions = match (
        text(field, "method.type").unwrap_or("Exact"),
        service,
        method,
    ) {
        (_, None, None) => json!({}),
        ("Exact", Some(service), None) => json!({ "grpc": service.trim_start_matches('.') }),
        ("Exact", Some(service), Some(method)) => {
            json!({ "grpc": format!("{}/{method}", service.trim_start_matches('.')) })
        }
        ("Exact", None, Some(method)) => {
            json!({ "path_regex": format!("/{ANY}/{}", escape(method)) })
        }
        ("RegularExpression", ..) => {
            // Each expression matches a whole name, and its anchors would not hold inside a path.
            let part = |regex: Option<&str>| {
                regex
                    .unwrap_or(ANY)
                    .trim_start_matches('^')
                    .trim_end_matches('$')
                    .to_owned()
            };
            json!({ "path_regex": format!("/(?:{})/(?:{})", part(service), part(method)) })
        }
        _ => return unknown_type(field),
    };
    let (path_length, method_length) = (service.map_or(0, str::len), method.map_or(0, str::len));
    Some(Match {
        conditions: compact(conditions),
        precedence: Precedence {
            path_length,
            method_length,
            ..Precedence::default()
        },
    })
}

/// The conditions on headers or query parameters. Only the first for each name counts.
fn conditions(parent: Field<'_>, list: &str, normalize: fn(&str) -> String) -> Option<Vec<Value>> {
    let (mut names, mut conditions) = (BTreeSet::new(), Vec::new());
    for item in parent.list(list) {
        let key = match text(item, "type").unwrap_or("Exact") {
            "Exact" => "exact",
            "RegularExpression" => "regex",
            _ => return unknown_type(parent),
        };
        let name = normalize(text(item, "name").unwrap_or_default());
        let value = text(item, "value").unwrap_or_default();
        if names.insert(name.clone()) {
            conditions.push(json!({ "name": name, key: value }));
        }
    }
    Some(conditions)
}
