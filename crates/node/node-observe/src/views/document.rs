//! Stored resources as text for people: YAML without secrets, and diffs of it.

use std::time::{Duration, Instant};

use bytes::Bytes;
use node_config::history::{self, Difference};
use proxy_config::resource::Spec;
use proxy_config::{Resource, ResourceId, parse_value};

/// After this time the search for a minimal diff stops, and a longer one is returned.
const DIFF_TIME_MAX: Duration = Duration::from_millis(100);

/// A resource's key as `Kind/namespace/name`.
pub(super) fn id(key: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    match ResourceId::from_key(&key) {
        Some(ResourceId { kind, name }) => format!("{kind}/{}/{}", name.namespace, name.name),
        None => key.into_owned(),
    }
}

pub(super) fn text(key: &[u8], value: &Bytes) -> String {
    render(key, value, Resource::to_yaml)
}

fn render(key: &[u8], value: &Bytes, to_yaml: fn(&Resource) -> String) -> String {
    let Ok(mut resource) = parse_value(&String::from_utf8_lossy(key), value) else {
        // A newer version of Skein wrote it.
        return format!(
            "{}\n",
            String::from_utf8_lossy(&history::redacted(key, value))
        );
    };
    let has_key = match &mut resource.spec {
        Spec::Secret(secret) => {
            for value in secret.values.values_mut() {
                *value = value.redacted();
            }
            secret.private_key.take().is_some()
        }
        _ => false,
    };
    let mut yaml = to_yaml(&resource);
    if has_key {
        yaml.push_str("private_key: (not shown)\n");
    }
    yaml
}

/// A unified diff without file headers.
pub(super) fn diff(difference: &Difference) -> String {
    let side = |value: &Option<Bytes>| {
        value
            .as_ref()
            .map(|it| render(&difference.key, it, Resource::to_diff_yaml))
    };
    let before = side(&difference.before).unwrap_or_default();
    let after = side(&difference.after).unwrap_or_default();
    line_diff::unified(&before, &after, Some(Instant::now() + DIFF_TIME_MAX))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_diff_has_the_changed_lines_of_the_yaml() {
        let cluster = |address: &str| {
            let value =
                json!({"schema": 1, "kind": "Cluster", "name": "a", "endpoints": [address]});
            Some(Bytes::from(value.to_string()))
        };
        let difference = Difference {
            key: "/skein/config/default/Cluster/a".into(),
            before: cluster("10.0.0.1:80"),
            after: cluster("10.0.0.2:80"),
        };
        assert_eq!(id(&difference.key), "Cluster/default/a");
        let diff = diff(&difference);
        let changed: Vec<_> = diff
            .lines()
            .filter(|it| it.starts_with(['-', '+']))
            .collect();
        assert!(diff.starts_with("@@ ") && changed.len() == 2, "{diff}");
        assert!(changed[0].contains("10.0.0.1") && changed[1].contains("10.0.0.2"));
    }

    #[test]
    fn a_private_key_is_not_shown_even_if_its_secret_is_unreadable() {
        let certified = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        let mut secret = json!({
            "schema": 1,
            "kind": "Secret",
            "name": "a",
            "certificate_chain": certified.cert.pem(),
            "private_key": "sealed:0123456789abcdef:c2VjcmV0",
        });
        for (schema, shown) in [(1, "\nprivate_key: (not shown)\n"), (9, "\"(not shown)\"")] {
            secret["schema"] = schema.into();
            let text = text(
                b"/skein/config/default/Secret/a",
                &secret.to_string().into(),
            );
            assert!(text.contains(shown) && !text.contains("sealed:"), "{text}");
        }
    }
}
