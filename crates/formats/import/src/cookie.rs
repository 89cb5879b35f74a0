//! The attributes of a generated affinity cookie, which Envoy and Istio list alike.

use serde_json::{Value, json};

use crate::field::Field;
use crate::finding::Impact::Behavior;

/// Adds the `attributes` of `source` to `cookie`, which has its other fields.
pub(crate) fn with_attributes(source: Field<'_>, mut cookie: Value) -> Value {
    let text = |field: Field<'_>, name| {
        field
            .get(name)
            .and_then(Field::text)
            .unwrap_or_default()
            .to_ascii_lowercase()
    };
    let attributes = source.list("attributes");
    let is_secure = attributes.iter().any(|it| text(*it, "name") == "secure");
    let is_label = |it: &str| {
        !it.is_empty()
            && it
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_domain =
        |it: &str| it.len() <= 253 && it.strip_prefix('.').unwrap_or(it).split('.').all(is_label);
    for attribute in attributes {
        let (name, value) = (text(attribute, "name"), text(attribute, "value"));
        match (name.as_str(), value.as_str()) {
            // No cookie is generated.
            _ if cookie["ttl"].is_null() => {}
            ("httponly", _) => {}
            ("secure", _) => cookie["secure"] = json!(true),
            ("samesite", "strict" | "lax") => cookie["same_site"] = json!(value),
            ("samesite", "none") if is_secure => cookie["same_site"] = json!(value),
            ("domain", domain) if is_domain(domain) => cookie["domain"] = json!(value),
            _ => attribute.dropped(Behavior, "the generated cookie does not get this attribute"),
        }
    }
    cookie
}
