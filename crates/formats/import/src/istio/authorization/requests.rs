//! The rules of the `authorize` filter, which take over the policies of a gateway.

use proxy_config::{HeaderName, Network, PathText};
use serde_json::{Value, json};

use super::rules::{Condition, Dialect, Effect, add_option, method, only, port};
use crate::finding::Impact::Behavior;
use crate::istio::matches::literal;
use crate::kubernetes::read::Map;

pub(super) struct Requests {
    pub(super) port: u16,
    pub(super) is_http: bool,
}

impl<'a> Dialect<'a> for Requests {
    fn value(
        &mut self,
        condition: &Condition<'a>,
        value: &'a str,
        effect: Effect,
    ) -> Result<Map, String> {
        let header = condition.attribute.strip_prefix("request.headers[");
        let header = header.and_then(|it| it.strip_suffix(']'));
        match (condition.attribute, header) {
            ("source.ip" | "remote.ip", _) if value.parse::<Network>().is_ok() => {
                if condition.attribute == "remote.ip" {
                    condition.field.differs(
                        Behavior,
                        "this matches the peer's address; behind a load balancer, set the \
                         listener's `trusted_hops`",
                    );
                }
                Ok(only("client_ips", json!([value])))
            }
            ("destination.port", _) => port(condition, self.port),
            _ if !self.is_http => Err("a TCP listener matches only on the client's address".into()),
            ("request.method", _) => method(value),
            ("request.path", _)
                if !value.contains(['*', '{']) && value.parse::<PathText>().is_ok() =>
            {
                Ok(only("path", json!(value)))
            }
            ("request.path", _) => Ok(only("path_regex", json!(path_pattern(value)))),
            ("request.host", _) => {
                let regex = format!("(?i){}", pattern(value));
                Ok(only("headers", json!([{ "name": "host", "regex": regex }])))
            }
            (_, Some(name)) if name.parse::<HeaderName>().is_ok() => {
                let (key, value) = match (value.strip_prefix('*'), value.strip_suffix('*')) {
                    (Some(""), _) => ("present", json!(true)),
                    // Skein joins a repeated header's values, and any of them must be enough.
                    _ if matches!(effect, Effect::Deny) => (
                        "regex",
                        json!(format!("(?:.*, )?{}(?:, .*)?", pattern(value))),
                    ),
                    (Some(suffix), _) => ("suffix", json!(suffix)),
                    (None, Some(prefix)) => ("prefix", json!(prefix)),
                    (None, None) => ("exact", json!(value)),
                };
                Ok(only("headers", json!([{ "name": name, key: value }])))
            }
            _ => Err(
                "only addresses, hosts, methods, paths and headers are converted for a gateway"
                    .into(),
            ),
        }
    }

    fn negation(&mut self, condition: &Condition<'a>, effect: Effect) -> Result<Map, String> {
        // `unless` is one rule, so several values must become one condition.
        let any_of = |pattern: fn(&str) -> String| {
            condition
                .values
                .iter()
                .map(|it| pattern(it))
                .collect::<Vec<_>>()
                .join("|")
        };
        let mut options = Vec::new();
        match condition.attribute {
            "destination.port" => return port(condition, self.port),
            "request.path" if self.is_http => {
                options.push(only("path_regex", json!(any_of(path_pattern))))
            }
            "request.host" if self.is_http => {
                let regex = format!("(?i){}", any_of(pattern));
                options.push(only("headers", json!([{ "name": "host", "regex": regex }])));
            }
            _ => {
                let opposite = match effect {
                    Effect::Allow => Effect::Deny,
                    Effect::Deny => Effect::Allow,
                };
                for value in &condition.values {
                    add_option(&mut options, self.value(condition, value, opposite)?);
                }
            }
        }
        match &options[..] {
            [exception] if !exception.is_empty() => Ok(only("unless", json!(exception))),
            _ => Err("`unless` cannot exclude these values".into()),
        }
    }

    fn combine(&self, rule: &mut Map, other: &Map) -> Option<bool> {
        let has_path = |rule: &Map| rule.contains_key("path") || rule.contains_key("path_regex");
        if has_path(rule) && has_path(other) {
            return None;
        }
        for (key, value) in other {
            match (rule.get_mut(key), value) {
                (Some(Value::Array(known)), Value::Array(more)) if key == "headers" => {
                    known.extend(more.iter().cloned())
                }
                (Some(_), _) => return None,
                (None, _) => _ = rule.insert(key.clone(), value.clone()),
            }
        }
        Some(true)
    }
}

/// The expression for a value that may start or end with `*`.
fn pattern(value: &str) -> String {
    match (value.strip_prefix('*'), value.strip_suffix('*')) {
        (Some(suffix), _) => format!(".*{}", literal(suffix)),
        (None, Some(prefix)) => format!("{}.*", literal(prefix)),
        (None, None) => literal(value),
    }
}

/// A path may also be a template, with `{*}` for one segment and `{**}` for any number.
fn path_pattern(value: &str) -> String {
    if !value.contains("{*") {
        return pattern(value);
    }
    let segment = |segment| match segment {
        "{*}" => "[^/]+".to_owned(),
        "{**}" => ".*".to_owned(),
        text => literal(text),
    };
    value.split('/').map(segment).collect::<Vec<_>>().join("/")
}
