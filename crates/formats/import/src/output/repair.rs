//! The last resort for a converted resource that Skein rejects.
//!
//! The smallest part around the error is made to refuse requests. Simply removing it could let
//! them fall through to another route, or past a filter. Each repair makes the resource smaller or
//! replaces a part with a fixed one, so repairing ends.

use std::collections::BTreeMap;

use proxy_syntax::Diagnostic;
use serde_json::{Map, Value, json};

use crate::finding::Impact;

/// The fields that say which resource this is and what it applies to.
const SCOPE: [&str; 6] = [
    "kind",
    "namespace",
    "name",
    "listeners",
    "domains",
    "service",
];

/// Repairs the parts that `errors` name, and describes each repair. A resource that cannot be
/// repaired becomes null.
pub(super) fn repair(resource: &mut Value, errors: &[Diagnostic]) -> Vec<(Impact, String)> {
    let text = |field: &str| resource[field].as_str().unwrap_or_default().to_owned();
    let (kind, name) = (text("kind"), text("name"));
    let describe = |error: &Diagnostic, result: &str| {
        let place = format!("{kind}/{name} {}", error.path);
        let (place, message) = (place.trim_end(), &error.message);
        format!("Skein rejects the converted {place}: {message}; {result}")
    };
    let in_route = errors.iter().filter(|_| kind == "VirtualHost");
    let in_route = in_route.filter_map(|error| Some((route_index(&error.path)?, error)));
    let in_route: BTreeMap<_, _> = in_route.collect();
    let mut repairs = Vec::new();
    if let Some(routes) = resource.get_mut("routes").and_then(Value::as_array_mut) {
        // From the end, because a removal moves the later routes.
        for (index, error) in in_route.into_iter().rev() {
            if index < routes.len() {
                let result = repair_route(routes, index, &error.path);
                repairs.push((Impact::Routing, describe(error, result)));
            }
        }
    }
    if repairs.is_empty() {
        let path = errors.first().map_or("", |error| &error.path);
        let (impact, result) = repair_resource(resource, &kind, path);
        repairs.extend(errors.first().map(|it| (impact, describe(it, result))));
    }
    repairs
}

fn route_index(path: &str) -> Option<usize> {
    path.strip_prefix("routes[")?
        .split_once(']')?
        .0
        .parse()
        .ok()
}

fn first_step(path: &str) -> &str {
    path.split(['.', '[']).next().unwrap_or_default()
}

fn refusing_route(conditions: Option<Map<String, Value>>) -> Value {
    match conditions.filter(|it| !it.is_empty()) {
        Some(conditions) => json!({"match": conditions, "respond": {"status": 503}}),
        None => json!({"respond": {"status": 503}}),
    }
}

fn repair_route(routes: &mut Vec<Value>, index: usize, path: &str) -> &'static str {
    let mut conditions = routes[index]["match"].as_object().cloned();
    let invalid = path
        .split_once("].match.")
        .map(|(_, rest)| first_step(rest));
    let removed = conditions.as_mut().zip(invalid);
    let removed = removed.and_then(|(conditions, name)| conditions.shift_remove(name));
    let refusing = refusing_route(conditions);
    if routes[index] == refusing {
        routes.remove(index);
        return "the route is left out";
    }
    routes[index] = refusing;
    match removed {
        Some(_) => "the route responds with 503, also to requests that fail this condition",
        None => "the route responds with 503",
    }
}

fn repair_resource(resource: &mut Value, kind: &str, path: &str) -> (Impact, &'static str) {
    let before = std::mem::take(resource);
    let mut fields = before.as_object().cloned().unwrap_or_default();
    let mut replace_rules = |name: &str, rules: Value| {
        fields.retain(|name, _| SCOPE.contains(&name.as_str()));
        fields.insert(name.to_owned(), rules);
    };
    let repair = match (kind, first_step(path)) {
        (_, field @ ("access_log" | "tracing" | "expect")) => {
            fields.shift_remove(field);
            (Impact::Telemetry, "that field is left out")
        }
        ("Listener", "filters") => {
            fields.insert("filters".into(), json!([{"authorize": {"allow": []}}]));
            (Impact::Security, "the listener denies every request")
        }
        ("VirtualHost", field) if !SCOPE.contains(&field) => {
            replace_rules("routes", json!([refusing_route(None)]));
            (Impact::Routing, "the host responds with 503")
        }
        ("Authorization", field) if !SCOPE.contains(&field) => {
            replace_rules("deny", json!([{"from": ["*"]}]));
            (Impact::Security, "it denies every call")
        }
        _ => (Impact::Routing, ""),
    };
    if before.as_object().is_some_and(|it| *it != fields) {
        *resource = Value::Object(fields);
        return repair;
    }
    match kind {
        "Authorization" => (Impact::Security, "it is left out"),
        _ => (Impact::Routing, "it is left out"),
    }
}
