//! The HTTP features that both APIs describe alike: header mutations and CORS.

use serde_json::{Value, json};

use super::read::{Map, compact, flag, texts};
use super::route::is_valid;
use crate::field::Field;
use crate::value::unique;

/// The `headers` of a route.
#[derive(Debug, Default)]
pub(crate) struct HeaderEdits {
    sides: Map,
    /// The scheme of all the route's requests, if they have only one and it is known.
    scheme: Option<&'static str>,
    /// The value that was set for `Host`, which is a rewrite in Skein.
    pub(crate) host: Option<String>,
}

/// Where a mutation applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Request,
    Response,
}

impl Side {
    fn key(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Response => "response",
        }
    }
}

impl HeaderEdits {
    pub(crate) fn new(scheme: Option<&'static str>) -> Self {
        Self {
            scheme,
            ..Self::default()
        }
    }

    /// Records the `operation` `set` or `add`. `template` is in Envoy's format.
    pub(crate) fn write(
        &mut self,
        origin: Field<'_>,
        side: Side,
        operation: &str,
        name: &str,
        template: &str,
    ) {
        let name = name.to_ascii_lowercase();
        if side == Side::Request && matches!(&*name, "host" | ":authority") {
            self.host = Some(template.to_owned());
            return;
        }
        let sets_scheme =
            side == Side::Request && operation == "set" && name == "x-forwarded-proto";
        if sets_scheme && self.scheme == Some(template) {
            // Skein sends this value anyway.
            return;
        }
        let fields = json!({ "headers": { side.key(): { operation: { &name: template } } } });
        if is_valid(origin, fields, "the header is not changed") {
            self.side(side)[operation][&name] = json!(template);
        }
    }

    pub(crate) fn remove(&mut self, side: Side, header: Field<'_>) {
        let Some(name) = header.text().map(|name| json!(name.to_ascii_lowercase())) else {
            return;
        };
        let fields = json!({ "headers": { side.key(): { "remove": [name] } } });
        if is_valid(header, fields, "the header is not removed") {
            let removed = &mut self.side(side)["remove"];
            let earlier = removed.as_array().cloned().unwrap_or_default();
            *removed = json!(unique(earlier.into_iter().chain([name])));
        }
    }

    fn side(&mut self, side: Side) -> &mut Value {
        self.sides.entry(side.key()).or_insert_with(|| json!({}))
    }

    pub(crate) fn to_json(&self) -> Value {
        json!(self.sides)
    }
}

/// The origins that a CORS policy allows.
#[derive(Debug, Default)]
pub(crate) struct Origins {
    pub(crate) literal: Vec<String>,
    pub(crate) patterns: Vec<String>,
}

/// A `cors` filter. Skein's defaults allow more than browsers do when a list is absent, so every
/// list is written out.
pub(crate) fn cors(policy: Field<'_>, origins: Origins, max_age: Option<String>) -> Option<Value> {
    let headers = |path| unique(texts(policy, path).into_iter().map(str::to_ascii_lowercase));
    let mut methods = unique(texts(policy, "allow_methods"));
    if methods.is_empty() {
        methods = vec!["GET", "HEAD", "POST"];
    }
    let mut cors = compact(json!({
        "origins": unique(origins.literal),
        "origin_regex": unique(origins.patterns),
        "methods": methods,
        "expose_headers": headers("expose_headers"),
        "max_age": max_age.as_deref().unwrap_or("5s"),
        "credentials": flag(policy, "allow_credentials"),
    }));
    cors.insert("headers".into(), json!(headers("allow_headers")));
    let filter = json!({ "cors": cors });
    let consequence = "browsers reject cross-origin requests to this route";
    is_valid(policy, json!({ "filters": [filter] }), consequence).then_some(filter)
}
