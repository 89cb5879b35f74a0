//! Renders stored resources, which are canonical JSON, as YAML manifests.

use proxy_config::DEFAULT_NAMESPACE;
use serde_json::{Map, Value};

use crate::error::CommandError;
use crate::output::escape;

/// Parses a stored resource.
pub(crate) fn parse(json: &[u8]) -> Result<Value, CommandError> {
    serde_json::from_slice(json).map_err(|error| {
        CommandError::failed(format!("a stored resource is not valid JSON: {error}"))
    })
}

/// Formats a resource reference: `Cluster/api`, or `Cluster/team/api` outside `default`.
pub(crate) fn label(kind: &str, namespace: &str, name: &str) -> String {
    match namespace {
        DEFAULT_NAMESPACE | "" => format!("{kind}/{name}"),
        _ => format!("{kind}/{namespace}/{name}"),
    }
}

/// Renders a resource as YAML: kind and name first, without `schema` or the default namespace.
pub(crate) fn yaml(resource: &Value) -> String {
    let Value::Object(fields) = resource else {
        return to_yaml(resource);
    };
    let mut ordered = Map::new();
    for first in ["kind", "namespace", "name"] {
        if let Some(value) = fields.get(first) {
            ordered.insert(first.to_owned(), value.clone());
        }
    }
    for (field, value) in fields {
        ordered.entry(field).or_insert_with(|| value.clone());
    }
    ordered.shift_remove("schema");
    if ordered
        .get("namespace")
        .is_some_and(|namespace| namespace == DEFAULT_NAMESPACE)
    {
        ordered.shift_remove("namespace");
    }
    to_yaml(&Value::Object(ordered))
}

/// Renders resources as a stream of YAML documents.
pub(crate) fn stream(resources: &[Value]) -> String {
    let documents: Vec<_> = resources.iter().map(yaml).collect();
    documents.join("---\n")
}

/// Renders YAML that is safe on a terminal and parses back to `value`.
///
/// The serializer does not escape bidirectional controls. Strings with unprintable characters are
/// therefore replaced by placeholders, and substituted afterwards as JSON strings, which are valid
/// YAML.
fn to_yaml(value: &Value) -> String {
    // A random nonce keeps placeholders from colliding with the resource's own strings.
    let nonce: u128 = rand::random();
    let mut quoted = Vec::new();
    let value = escape::map_strings(value.clone(), &mut |text| {
        if escape::multiline(&text) == text {
            return text;
        }
        let placeholder = format!("q{nonce:x}x{}x", quoted.len());
        let json = escape::json(&Value::String(text).to_string()).into_owned();
        quoted.push((placeholder.clone(), json));
        placeholder
    });
    let mut yaml = serialize(&value);
    for (placeholder, json) in quoted {
        yaml = yaml.replacen(&placeholder, &json, 1);
    }
    yaml
}

fn serialize(value: &Value) -> String {
    // Never fold long lines, so that a diff shows exactly which line of a text changed.
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    serde_saphyr::to_string_with_options(value, options).expect("any JSON value has a YAML form")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn puts_the_name_first_and_omits_implied_fields() {
        let resource = json!({
            "schema": 1, "balance": "random", "name": "api",
            "namespace": "default", "kind": "Cluster",
        });
        assert_eq!(
            yaml(&resource),
            "kind: Cluster\nname: api\nbalance: random\n"
        );
        let other = json!({"kind": "Cluster", "namespace": "team", "name": "api"});
        assert_eq!(yaml(&other), "kind: Cluster\nnamespace: team\nname: api\n");
    }

    #[test]
    fn quotes_strings_that_yaml_would_misread() {
        let resource = json!({"name": "no", "port": ":8080", "n": "1", "long": "x ".repeat(80)});
        let read: Value = serde_saphyr::from_str(&yaml(&resource)).unwrap();
        assert_eq!(read, resource);
        assert!(!yaml(&resource).contains('>'));
    }

    #[test]
    fn unprintable_characters_are_escaped_and_read_back() {
        let resource = json!({
            "name": "shop",
            "labels": {"a\u{202e}": "\x1b[2J\\d", "b\u{202e}": "two\nlines\u{2066}\n"},
            "routes": ["\u{9b}\"", "\r", "\u{7f}\u{2028}"],
        });
        let text = yaml(&resource);
        assert!(
            text.chars().all(|c| matches!(c, ' '..='~' | '\n')),
            "{text:?}"
        );
        assert_eq!(serde_saphyr::from_str::<Value>(&text).unwrap(), resource);
    }

    #[test]
    fn renders_multiline_text_as_a_block() {
        let resource = json!({
            "name": "shop",
            "certificate_chain": "-----BEGIN CERTIFICATE-----\nMIIB+/==\n-----END CERTIFICATE-----\n",
            "routes": [{"body": "  first\nno\n\n"}],
        });
        let text = yaml(&resource);
        assert!(
            text.contains("certificate_chain: |\n  -----BEGIN CERTIFICATE-----\n  MIIB+/==\n"),
            "{text}"
        );
        assert_eq!(
            serde_saphyr::from_str::<Value>(&text).unwrap(),
            resource,
            "{text}"
        );
    }
}
