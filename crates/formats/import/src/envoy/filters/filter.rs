//! A converted filter, before it has a place in a listener, virtual host or route.

use proxy_config::Name;
use serde_json::{Value, json};

use crate::envoy::matchers::spelling::Stripping;
use crate::envoy::settings::check_field;
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{items, without_defaults};

/// What filters need to know of the listener.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Downstream {
    pub(crate) port: Option<u64>,
    pub(crate) tls: bool,
    pub(crate) trusts_forwarded_for: bool,
    pub(crate) stripping: Stripping,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Filter {
    /// Skein's type of filter.
    pub(super) kind: &'static str,
    pub(crate) settings: Value,
    /// The position in `http_filters` of the filter that it was made from.
    pub(crate) position: usize,
    pub(super) name: Option<String>,
    /// For a rate limit, where Envoy's bucket is defined. Equal limits may be separate buckets.
    pub(super) bucket: Option<String>,
}

impl Filter {
    pub(crate) fn new(kind: &'static str, settings: Value) -> Self {
        Self {
            kind,
            settings,
            position: 0,
            name: None,
            bucket: None,
        }
    }

    /// Stands in for a filter that was not converted, under a name that is easy to find.
    pub(super) fn denial(replaced: &str) -> Self {
        let name = format!("unconverted-{replaced}");
        Self {
            name: name.parse::<Name>().is_ok().then_some(name),
            ..Self::new("authorize", json!({"allow": []}))
        }
    }

    pub(crate) fn may_reject(&self) -> bool {
        !matches!(self.kind, "compress" | "cors" | "grpc_web")
    }

    /// Whether one of its rules has a condition on this header.
    pub(crate) fn reads_header(&self, name: &str) -> bool {
        let rules = ["allow", "deny"].map(|list| items(&self.settings[list]));
        let rules = rules.into_iter().flatten().chain([&self.settings["match"]]);
        rules
            .flat_map(|rule| [rule, &rule["unless"]])
            .flat_map(|conditions| items(&conditions["headers"]))
            .any(|header| header["name"] == name)
    }

    pub(super) fn at(self, position: usize) -> Self {
        Self { position, ..self }
    }

    /// This filter if it is valid. Otherwise `origin` is reported, and requests are denied.
    pub(super) fn checked(self, origin: Field<'_>) -> Self {
        let Err(mut error) = check_field("filters", &json!([self.to_json(None)])) else {
            return self;
        };
        // The error could quote a credential.
        if matches!(self.kind, "basic_auth" | "api_key") {
            error = format!("compare its entries with the reference of `{}`", self.kind);
        }
        let why = format!("all requests are denied, because Skein rejects the filter: {error}");
        origin.differs(Impact::Security, &why);
        Self::denial(self.kind)
    }

    /// An entry of `filters`.
    pub(super) fn to_json(&self, name: Option<&str>) -> Value {
        let mut entry = without_defaults(json!({"name": name}));
        entry[self.kind] = self.settings.clone();
        entry
    }
}
