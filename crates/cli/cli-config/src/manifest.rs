//! Renders stored resources, which are canonical JSON, as YAML manifests.

use cli_base::error::CommandError;
use cli_base::output::yaml::to_yaml;
use proxy_config::DEFAULT_NAMESPACE;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Parses a stored resource.
pub(crate) fn parse(json: &[u8]) -> Result<Value, CommandError> {
    decode(json)
}

/// Parses the fields of a stored resource that `T` has.
pub(crate) fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, CommandError> {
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

/// Renders a resource as YAML: kind and name first, without the version or the default namespace.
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
    // A KeyPolicy has a JSON Schema here.
    if ordered.get("schema").is_some_and(Value::is_number) {
        ordered.shift_remove("schema");
    }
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    /// What YAML gives a meaning to.
    const SYNTAX: &str = r#"( |\n|\t|\r|a|1|no|null|---|\.\.\.|<<|[-~#:,?&*!|>%@`'"{}\[\]\\\u{85}\u{a0}\u{feff}😀]){0,5}"#;

    #[test]
    fn keeps_the_schema_of_a_key_policy() {
        let policy = json!({"kind": "KeyPolicy", "schema": {"type": "object"}});
        assert!(yaml(&policy).contains("type: object"));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000,
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_text_survives_an_export_and_an_apply(key in SYNTAX, text in SYNTAX) {
            let host = |name| json!({
                "kind": "VirtualHost", "name": name, "annotations": {&key: text}, "domains": ["*"],
                "routes": [{"respond": {"status": 200, "body": text}}],
            });
            let hosts = [host("a"), host("b")];
            let key = "/skein/config/default/VirtualHost/a";
            let stored = proxy_config::parse_value(key, hosts[0].to_string().as_bytes()).unwrap();
            for export in [stream(&hosts), json!(hosts).to_string()] {
                let read = proxy_config::parse_documents("-", &export).unwrap();
                prop_assert!(read[0] == stored && read[1].spec == stored.spec, "{export}");
            }
        }
    }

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
