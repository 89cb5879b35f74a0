//! One of the Envoy filters that a Skein filter becomes.

use serde_json::{Value, json};

use crate::json::typed;

/// The namespace in which Envoy's JWT filter stores a verified token's claims.
pub(super) const JWT_METADATA: &str = "envoy.filters.http.jwt_authn";
/// Their key in that namespace.
pub(super) const CLAIMS_KEY: &str = "claims";

pub(super) struct Step {
    /// The package below `envoy.extensions.filters.http`.
    pub(super) name: &'static str,
    /// The settings in the listener's `http_filters`.
    pub(super) shared: Value,
    /// The settings in `typed_per_filter_config`, if there are any.
    pub(super) route: Option<Value>,
}

impl Step {
    pub(super) fn new(name: &'static str, message: &str, fields: Value) -> Self {
        Self {
            name,
            shared: config(name, message, fields),
            route: None,
        }
    }

    pub(super) fn with_route(mut self, message: &str, fields: Value) -> Self {
        self.route = Some(config(self.name, message, fields));
        self
    }

    /// A filter that applies these `HeaderMutation`s to requests.
    pub(super) fn edit_headers(edits: &[Value]) -> Self {
        let mutations = json!({"mutations": {"request_mutations": edits}});
        Self::new("header_mutation", "HeaderMutation", json!({}))
            .with_route("HeaderMutationPerRoute", mutations)
    }
}

fn config(name: &str, message: &str, fields: Value) -> Value {
    let kind = format!("extensions.filters.http.{name}.v3.{message}");
    typed(&kind, fields)
}

/// The metadata path of a claim with these nested names.
pub(super) fn claim_path<'a>(names: impl IntoIterator<Item = &'a str>) -> Value {
    let keys = [CLAIMS_KEY].into_iter().chain(names);
    keys.map(|key| json!({"key": key})).collect()
}
