//! Builds small Envoy configs, and reads the result of importing them.

use import::{Conversion, Product};
use proxy_config::parse_documents;
use serde_json::Value;

use crate::support::{converted, findings};

/// A cluster with one endpoint and the fields in `more`, in YAML's flow style like all of these.
pub(crate) fn cluster(name: &str, more: &str) -> String {
    let endpoints = locality(&[endpoint("10.0.0.1", "")], "");
    format!("{{ name: {name}, load_assignment: {{ endpoints: [{endpoints}] }}, {more} }}")
}

pub(crate) fn endpoint(host: &str, more: &str) -> String {
    let address = format!("{{ socket_address: {{ address: '{host}', port_value: 80 }} }}");
    format!("{{ endpoint: {{ address: {address} }}, {more} }}")
}

pub(crate) fn locality(endpoints: &[String], more: &str) -> String {
    format!("{{ lb_endpoints: [{}], {more} }}", endpoints.join(", "))
}

/// An extension whose type ends in `kind`.
pub(crate) fn typed(kind: &str, fields: &str) -> String {
    format!(
        "{{ name: x, typed_config: {{ '@type': type.googleapis.com/envoy.v3.{kind}, {fields} }} }}"
    )
}

/// A connection manager that sends everything to `to`.
pub(crate) fn manager(to: &str, more: &str) -> String {
    let routes = format!("[{{ match: {{ prefix: / }}, route: {{ cluster: {to} }} }}]");
    let config =
        format!("{{ virtual_hosts: [{{ name: {to}, domains: ['*'], routes: {routes} }}] }}");
    typed(
        "HttpConnectionManager",
        &format!("route_config: {config}, {more}"),
    )
}

pub(crate) fn tcp_proxy(to: &str) -> String {
    typed("TcpProxy", &format!("stat_prefix: x, cluster: {to}"))
}

/// The `transport_socket` of a chain, with the certificate `name`.
pub(crate) fn server_tls(name: &str, more: &str) -> String {
    let files = format!(
        "certificate_chain: {{ filename: /{name}.pem }}, private_key: {{ filename: /{name}.key }}"
    );
    let common = format!("common_tls_context: {{ tls_certificates: [{{ {files} }}], {more} }}");
    format!(
        "transport_socket: {}",
        typed("DownstreamTlsContext", &common)
    )
}

pub(crate) fn chain(conditions: &str, filters: &str, more: &str) -> String {
    format!("{{ filter_chain_match: {{ {conditions} }}, filters: [{filters}], {more} }}")
}

/// The listener `edge` on port 443.
pub(crate) fn listener(chains: &[String], more: &str) -> String {
    let address = "{ socket_address: { address: 0.0.0.0, port_value: 443 } }";
    format!(
        "{{ name: edge, address: {address}, filter_chains: [{}], {more} }}",
        chains.join(",\n  ")
    )
}

/// Imports a listener, with the clusters `a`, `b` and `c`.
pub(crate) fn import_listener(listener: &str) -> Imported {
    let clusters = ["a", "b", "c"].map(|name| cluster(name, "")).join(", ");
    import(&format!(
        "static_resources: {{ listeners: [{listener}], clusters: [{clusters}] }}"
    ))
}

pub(crate) fn import_cluster(cluster: &str) -> Imported {
    import(&format!("static_resources: {{ clusters: [{cluster}] }}"))
}

pub(crate) fn import(text: &str) -> Imported {
    Imported(converted(Product::Envoy, text))
}

pub(crate) struct Imported(pub(crate) Conversion);

impl Imported {
    /// The resources of one kind, in their stored form.
    pub(crate) fn all(&self, kind: &str) -> Vec<Value> {
        let resources = parse_documents("output", &self.0.yaml).unwrap();
        let stored = resources
            .iter()
            .map(|it| serde_json::from_slice::<Value>(&it.canonical_json()).unwrap());
        stored.filter(|it| it["kind"] == kind).collect()
    }

    #[track_caller]
    pub(crate) fn only(&self, kind: &str) -> Value {
        let mut all = self.all(kind);
        assert_eq!(all.len(), 1, "{}{:#?}", self.0.yaml, findings(&self.0));
        all.remove(0)
    }

    /// Checks that nothing blocks the import.
    #[track_caller]
    pub(crate) fn complete(self) -> Self {
        let blocks = self.0.findings.iter().any(|it| it.impact.is_blocking());
        assert!(!blocks, "{:#?}", findings(&self.0));
        self
    }

    /// Checks that a line of the report contains `text`.
    #[track_caller]
    pub(crate) fn reports(self, text: &str) -> Self {
        let report = findings(&self.0);
        assert!(report.iter().any(|line| line.contains(text)), "{report:#?}");
        self
    }

    /// Checks that a finding with `text` blocks the import.
    #[track_caller]
    pub(crate) fn blocked_by(self, text: &str) -> Self {
        let mut blocking = self.0.findings.iter().filter(|it| it.impact.is_blocking());
        assert!(
            blocking.any(|it| it.to_string().contains(text)),
            "{:#?}",
            findings(&self.0)
        );
        self
    }
}
