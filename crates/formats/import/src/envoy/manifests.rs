//! Kubernetes manifests among Envoy's input, whose ConfigMaps may hold its config.

use proxy_syntax::Location;

use super::read::Read;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security};

/// A bootstrap has one of these keys at its top level.
const TOP_LEVEL_KEYS: [&str; 4] = [
    "static_resources",
    "staticResources",
    "dynamic_resources",
    "dynamicResources",
];

/// The Envoy files in ConfigMaps, each with the location of its key.
pub(crate) fn embedded_files(documents: &[Field<'_>]) -> Vec<(Location, String)> {
    let files = documents.iter().flat_map(|it| objects(*it)).flat_map(files);
    files
        .map(|(field, text)| (field.location().clone(), text.to_owned()))
        .collect()
}

/// Reports the Kubernetes objects, and returns the other documents.
pub(super) fn without_objects<'a>(documents: &[Field<'a>]) -> Vec<Field<'a>> {
    let (manifests, others): (Vec<_>, Vec<_>) =
        documents.iter().copied().partition(|it| is_object(*it));
    for manifest in manifests {
        manifest.same();
        for object in objects(manifest)
            .into_iter()
            .filter(|it| files(*it).is_empty())
        {
            let (kind, version) = (text(object, "kind"), text(object, "api_version"));
            let (impact, advice) = match kind {
                "EnvoyFilter" => (
                    Security,
                    "it patches Istio's proxies, so import the /config_dump?include_eds of one",
                ),
                _ if version.contains(".istio.io/") => (Routing, "use `skein import istio`"),
                _ if version.starts_with("gateway.networking.") => {
                    (Routing, "use `skein import gateway-api`")
                }
                _ if others.is_empty() => (
                    Routing,
                    "pass Envoy's own file, or the ConfigMap that holds it",
                ),
                _ => (Behavior, "it is left out"),
            };
            object.differs(
                impact,
                &format!("this is a Kubernetes {kind}, not Envoy's config; {advice}"),
            );
        }
    }
    others
}

fn is_object(field: Field<'_>) -> bool {
    field.has("api_version") && field.has("kind")
}

fn text<'a>(object: Field<'a>, name: &str) -> &'a str {
    object
        .peek(name)
        .and_then(Field::peek_text)
        .unwrap_or_default()
}

/// The object that a document is, or those of a `List`.
fn objects(document: Field<'_>) -> Vec<Field<'_>> {
    match document.peek("items") {
        _ if !is_object(document) => Vec::new(),
        Some(items) => items.peek_parts(),
        None => vec![document],
    }
}

fn files(object: Field<'_>) -> Vec<(Field<'_>, &str)> {
    let data = object
        .peek("data")
        .filter(|_| text(object, "kind") == "ConfigMap");
    let entries = data.into_iter().flat_map(Field::peek_parts);
    let entries = entries.filter_map(|it| Some((it, it.peek_text()?)));
    let is_config = |text: &str| {
        text.contains("type.googleapis.com/envoy.")
            || TOP_LEVEL_KEYS.iter().any(|key| text.contains(key))
    };
    // A start script may mention the same words.
    entries
        .filter(|(_, text)| is_config(text) && !text.starts_with("#!"))
        .collect()
}
