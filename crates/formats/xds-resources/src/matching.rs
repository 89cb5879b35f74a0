//! Conditions on requests, for routes and filters.

use proxy_config::{
    Conditions, HeaderCondition, PathCondition, PathTemplate, QueryCondition, ValueCondition,
};
use serde_json::{Value, json};

use crate::context::Refusal;
use crate::json::{flag, merged};
use crate::regex;

/// A `RouteMatch`.
pub(crate) fn route_match(conditions: &Conditions) -> Result<Value, Refusal> {
    require_any_client(conditions)?;
    let query: Result<Vec<_>, _> = conditions.query.iter().map(query_parameter).collect();
    let rest = json!({"headers": header_matchers(conditions)?, "query_parameters": query?});
    Ok(merged(route_path(&conditions.path)?, rest))
}

/// xDS has no such condition on a route, and matching `x-forwarded-for` would trust the client.
pub(crate) fn require_any_client(conditions: &Conditions) -> Result<(), Refusal> {
    let reason = "xDS cannot match the client's address here; use an `authorize` filter";
    match conditions.client_ips {
        Some(_) => Err(Refusal::new("match.client_ips", reason)),
        None => Ok(()),
    }
}

/// A `RouteMatch` for at least the requests that meet conditions which Envoy cannot express.
pub(crate) fn wider_route_match(conditions: &Conditions) -> Value {
    let path = route_path(&conditions.path).unwrap_or_else(|_| json!({"prefix": "/"}));
    let plain = (conditions.headers.iter()).filter_map(|it| header_matcher(it).ok());
    let headers = header_matchers(conditions).unwrap_or_else(|_| plain.collect());
    merged(path, json!({"headers": headers}))
}

fn route_path(path: &PathCondition) -> Result<Value, Refusal> {
    Ok(match path {
        PathCondition::Any => json!({"prefix": "/"}),
        PathCondition::Prefix(text) | PathCondition::Exact(text) if text.contains('%') => {
            path_matcher(path)?
        }
        PathCondition::Prefix(prefix) => match prefix.trim_end_matches('/') {
            "" => json!({"prefix": "/"}),
            prefix => json!({"path_separated_prefix": prefix}),
        },
        PathCondition::Exact(path) => json!({"path": path}),
        PathCondition::Template(_) | PathCondition::Regex(_) => path_matcher(path)?,
    })
}

/// A `StringMatcher` for the path without its query.
pub(crate) fn path_matcher(path: &PathCondition) -> Result<Value, Refusal> {
    Ok(match path {
        PathCondition::Any => json!({"prefix": "/"}),
        PathCondition::Prefix(prefix) => {
            let prefix = regex::path_literal(prefix.trim_end_matches('/'));
            regex::matcher(&format!("{prefix}(/.*)?"))
        }
        PathCondition::Exact(path) if path.contains('%') => {
            regex::matcher(&regex::path_literal(path))
        }
        PathCondition::Exact(path) => json!({"exact": path}),
        PathCondition::Template(template) => regex::matcher(&template_regex(template)),
        PathCondition::Regex(pattern) => {
            regex::matcher(&regex::for_path(pattern.as_str(), "match.path_regex")?)
        }
    })
}

/// An expression for a template, with a group for each variable.
pub(crate) fn template_regex(template: &PathTemplate) -> String {
    let segment = |text: &str| match text.strip_prefix('{') {
        Some(name) if name.starts_with('*') => "(.+)".to_owned(),
        Some(_) => "([^/]+)".to_owned(),
        None => regex::path_literal(text),
    };
    let segments: Vec<_> = template.as_str().split('/').map(segment).collect();
    segments.join("/")
}

/// The `HeaderMatcher`s for everything but the path, the query and the client's address.
pub(crate) fn header_matchers(conditions: &Conditions) -> Result<Vec<Value>, Refusal> {
    let Conditions {
        path: _,
        methods,
        headers,
        query: _,
        grpc,
        client_ips: _,
        parts,
    } = conditions;
    let mut matchers = Vec::new();
    if !methods.is_empty() {
        matchers.push(method_matcher(methods));
    }
    for part in parts {
        let (":method", [pattern]) = (part.name.as_str(), part.regexes.as_slice()) else {
            let reason = "Envoy's routes do not see the request as it was received";
            return Err(Refusal::new("match.parts", reason));
        };
        matchers.push(header_matcher(&HeaderCondition {
            name: ":method".into(),
            value: ValueCondition::Regex(pattern.clone()),
            invert: false,
        })?);
    }
    if *grpc {
        matchers.push(grpc_matcher());
    }
    for condition in headers {
        matchers.push(header_matcher(condition)?);
    }
    Ok(matchers)
}

pub(crate) fn method_matcher(methods: &[impl AsRef<str>]) -> Value {
    let value = match methods {
        [method] => json!({"exact": method.as_ref()}),
        _ => {
            let escaped = methods.iter().map(|it| regex::escape(it.as_ref()));
            regex::matcher(&escaped.collect::<Vec<_>>().join("|"))
        }
    };
    json!({"name": ":method", "string_match": value})
}

pub(crate) fn grpc_matcher() -> Value {
    json!({"name": "content-type", "string_match": regex::matcher("application/grpc([+;].*)?")})
}

/// Makes a `RouteMatch` for gRPC calls match gRPC-Web calls too.
pub(crate) fn include_grpc_web(matches: &mut Value) {
    let native = grpc_matcher();
    let mut headers = matches["headers"].as_array_mut().into_iter().flatten();
    if let Some(header) = headers.find(|it| **it == native) {
        let either = "application/grpc([+;].*)?|(?i:application/grpc-web).*";
        header["string_match"] = regex::matcher(either);
    }
}

/// Envoy's name for a request header.
pub(crate) fn header_name(name: &str) -> &str {
    if name == "host" { ":authority" } else { name }
}

pub(crate) fn header_matcher(condition: &HeaderCondition) -> Result<Value, Refusal> {
    let HeaderCondition {
        name,
        value,
        invert,
    } = condition;
    let test = match value {
        ValueCondition::Present => json!({"present_match": true}),
        _ => json!({"string_match": string_matcher(value, "match.headers")?}),
    };
    let header = json!({"name": header_name(name), "invert_match": flag(*invert)});
    Ok(merged(header, test))
}

fn string_matcher(condition: &ValueCondition, field: &'static str) -> Result<Value, Refusal> {
    Ok(match condition {
        ValueCondition::Exact(text) => json!({"exact": text}),
        ValueCondition::Prefix(text) if !text.is_empty() => json!({"prefix": text}),
        ValueCondition::Suffix(text) if !text.is_empty() => json!({"suffix": text}),
        ValueCondition::Contains(text) if !text.is_empty() => json!({"contains": text}),
        ValueCondition::Regex(pattern) => {
            json!({"safe_regex": regex::checked(pattern.as_str(), field)?})
        }
        ValueCondition::Present
        | ValueCondition::Prefix(_)
        | ValueCondition::Suffix(_)
        | ValueCondition::Contains(_) => regex::matcher(".*"),
    })
}

/// Skein decodes the query before it compares it, and Envoy does not.
fn query_parameter(condition: &QueryCondition) -> Result<Value, Refusal> {
    let QueryCondition { name, value } = condition;
    if !name.bytes().all(is_unreserved) {
        let reason = "Envoy does not decode the names of query parameters";
        return Err(Refusal::new("match.query", reason));
    }
    let test = match value {
        ValueCondition::Present => return Ok(json!({"name": name, "present_match": true})),
        ValueCondition::Exact(text) => regex::matcher(&any_spelling(text)),
        ValueCondition::Prefix(text) => regex::matcher(&format!("{}.*", any_spelling(text))),
        _ => string_matcher(value, "match.query")?,
    };
    Ok(json!({"name": name, "string_match": test}))
}

/// An expression for `text` in a query, where each reserved character may be escaped.
fn any_spelling(text: &str) -> String {
    let spellings = |character: char| {
        let literal = character.to_string();
        if literal.bytes().all(is_unreserved) {
            return regex::escape(&literal);
        }
        let escaped: Vec<_> = literal.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let literal = match character {
            ' ' => r"|\+".to_owned(),
            '+' => String::new(),
            _ => format!("|{}", regex::escape(&literal)),
        };
        format!("((?i:{}){literal})", escaped.concat())
    };
    match text {
        "" => "^$".to_owned(),
        _ => text.chars().map(spellings).collect(),
    }
}

/// A `HeaderMatcher` for queries with an escape that could hide a parameter from a route: that of
/// an unreserved character, which no client needs, or any at all if `conditions` use an expression.
pub(crate) fn ambiguous_query(conditions: &[QueryCondition]) -> Value {
    let has_regex = |it: &QueryCondition| matches!(it.value, ValueCondition::Regex(_));
    let escape = match conditions.iter().any(has_regex) {
        true => "[%+]",
        false => "%(?i:2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e)",
    };
    json!({"name": ":path", "string_match": regex::matcher(&format!(r".*\?.*{escape}.*"))})
}

/// RFC 3986, 2.3.
fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}
