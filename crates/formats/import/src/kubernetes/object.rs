//! Kubernetes objects: lists, metadata, and the report on kinds that are not converted.

use std::collections::BTreeMap;
use std::fmt;

use proxy_config::DEFAULT_NAMESPACE;

use super::annotations;
use super::read::{required, text};
use crate::field::Field;
use crate::finding::Impact::{self, Behavior, Routing, Security, Telemetry};
use crate::options::Options;

pub(crate) const GATEWAY_API_GROUP: &str = "gateway.networking.k8s.io";

/// The name of a Kubernetes object or of a Skein resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Id {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// How a resource in `namespace` refers to this one.
    pub(crate) fn reference_from(&self, namespace: &str) -> String {
        match self.namespace == namespace {
            true => self.name.clone(),
            false => self.to_string(),
        }
    }

    /// The `namespace` field of the resource, which is left out for the default.
    pub(crate) fn namespace_field(&self) -> Option<&str> {
        Some(&*self.namespace).filter(|namespace| *namespace != DEFAULT_NAMESPACE)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Object<'a> {
    pub(crate) field: Field<'a>,
    /// The API group, which is empty for the core API.
    pub(crate) group: &'a str,
    pub(crate) kind: &'a str,
    pub(crate) id: Id,
    /// RFC 3339 in UTC, so that the text sorts by time.
    created: Option<&'a str>,
}

/// The objects of all documents and `List`s, oldest first and then by name. Istio and the Gateway
/// API both resolve conflicts in this order.
pub(crate) fn objects<'a>(documents: &[Field<'a>], options: &Options) -> Vec<Object<'a>> {
    let mut found = Vec::new();
    for document in documents {
        collect(
            *document,
            options.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE),
            &mut found,
        );
    }
    let mut latest = BTreeMap::new();
    for object in found {
        let key = (object.group, object.kind, object.id.clone());
        if let Some(earlier) = latest.insert(key, object) {
            let text = "a later object with this name replaces it, as with `kubectl apply`";
            earlier.field.dropped(Behavior, text);
        }
    }
    let mut objects: Vec<_> = latest.into_values().collect();
    objects.sort_by_key(|object| (object.created.is_none(), object.created, object.id.clone()));
    objects
}

fn collect<'a>(field: Field<'a>, namespace: &str, found: &mut Vec<Object<'a>>) {
    if field.is_list() {
        return field
            .items()
            .into_iter()
            .for_each(|item| collect(item, namespace, found));
    }
    if !field.is_map() && field.peek_text().is_none() {
        return;
    }
    let Some(kind) = text(field, "kind") else {
        return field.invalid(
            "this is not a Kubernetes object",
            "pass manifests with a `kind`",
        );
    };
    let Some(version) = required(field, "apiVersion", text(field, "api_version")) else {
        return;
    };
    if kind.ends_with("List") && field.peek("spec").is_none() {
        field.get("metadata").into_iter().for_each(Field::same);
        return field
            .list("items")
            .into_iter()
            .for_each(|item| collect(item, namespace, found));
    }
    let namespace = text(field, "metadata.namespace").unwrap_or(namespace);
    let name = text(field, "metadata.name").or_else(|| text(field, "metadata.generate_name"));
    let created = text(field, "metadata.creation_timestamp");
    for name in ["metadata", "status"] {
        field.get(name).into_iter().for_each(Field::same);
    }
    found.push(Object {
        field,
        group: version.rsplit_once('/').map_or("", |(group, _)| group),
        kind,
        id: Id::new(namespace, name.unwrap_or("unnamed")),
        created,
    });
}

impl<'a> Object<'a> {
    pub(crate) fn is_istio(&self) -> bool {
        self.group.ends_with(".istio.io")
    }

    pub(crate) fn is_gateway_api(&self) -> bool {
        self.group == GATEWAY_API_GROUP
    }

    /// The `spec` of an object that is converted. It also reports the metadata that is not, apart
    /// from the annotations in `understood`.
    pub(crate) fn spec(&self, understood: &[&str]) -> Option<Field<'a>> {
        if let Some(labels) = self.field.at("metadata.labels") {
            labels.dropped(
                Telemetry,
                "the object's labels are not copied to the resources",
            );
        }
        if let Some(metadata) = self.field.get("metadata") {
            annotations::report_all(metadata, understood);
        }
        self.field.get("spec")
    }

    /// Whether this is an implementation's own policy that restricts access.
    pub(crate) fn is_access_policy(&self) -> bool {
        let words = [
            "Security", "Auth", "JWT", "Jwt", "Access", "Firewall", "WAF",
        ];
        words.iter().any(|word| self.kind.contains(word))
    }

    /// Reports an object that the running converter does not handle.
    pub(crate) fn report_unconverted(&self) {
        let kind = self.kind;
        let spec = self.field.peek("spec");
        let has = |name| spec.and_then(|spec| spec.peek(name)).is_some();
        let (impact, consequence) = known_loss(kind).unwrap_or_else(|| match kind {
            _ if self.is_istio() => (
                Routing,
                "it has no effect here; Istio's routes and policies need `skein import istio`",
            ),
            _ if self.group.starts_with("gateway.networking.") => (
                Routing,
                "it has no effect here; Gateways and their routes need `skein import gateway-api`",
            ),
            _ if ["target_ref", "target_refs", "target_selectors"]
                .into_iter()
                .any(has) =>
            {
                match self.is_access_policy() {
                    true => (
                        Security,
                        "Skein cannot enforce this policy; add the equivalent filters",
                    ),
                    false if kind.ends_with("Policy") => (
                        Routing,
                        "this policy does not apply; set the equivalent on the routes or clusters",
                    ),
                    false => (Behavior, "Skein has no counterpart"),
                }
            }
            _ if kind.contains("Route") => (Routing, "its routes are not served"),
            _ => (Behavior, "Skein has no counterpart"),
        });
        let text = format!("{kind} `{}` is not converted: {consequence}", self.id.name);
        self.field.dropped(impact, &text);
    }
}

/// What is lost with an object of a well-known kind.
fn known_loss(kind: &str) -> Option<(Impact, &'static str)> {
    Some(match kind {
        "EnvoyFilter" => (
            Security,
            "Skein cannot apply patches to Envoy's config, so whatever they enforce is lost; use \
             the built-in filters",
        ),
        "RequestAuthentication" => (
            Security,
            "tokens are not verified; add a `jwt` filter to the listener or virtual host",
        ),
        "WasmPlugin" => (
            Security,
            "the plugin does not run; add it with `skein plugin add` and a `wasm` filter",
        ),
        _ if kind.ends_with("NetworkPolicy") => (
            Security,
            "its restrictions do not apply; write an Authorization or a Segment",
        ),
        "Ingress" => (
            Routing,
            "its routes are not served; convert it to the Gateway API first",
        ),
        "Sidecar" => (
            Routing,
            "every Service can reach every other and all outside hosts; restrict calls with \
             Authorizations",
        ),
        "WorkloadEntry" => (
            Routing,
            "the workload gets no traffic; list it in the Service's `instances`",
        ),
        "Telemetry" => (
            Telemetry,
            "set `access_logs` and `tracing` in Defaults instead",
        ),
        "GatewayClass" => (
            Behavior,
            "Skein serves the Gateways of every class, without the class's parameters",
        ),
        "IstioOperator" | "ProxyConfig" => (
            Behavior,
            "Istio's own settings do not apply; see Defaults for Skein's",
        ),
        "WorkloadGroup" => (
            Behavior,
            "instances register themselves with `skein run --isolate`",
        ),
        _ => return None,
    })
}
