//! What the user chooses about a conversion.

/// The product whose config is converted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Product {
    /// Envoy's bootstrap files and xDS resources.
    Envoy,
    /// Istio's Kubernetes resources.
    Istio,
    /// The Kubernetes Gateway API.
    GatewayApi,
}

/// What the input files do not say.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Pairs of a cluster's name in the input and one of its endpoints, as `HOST:PORT`.
    pub cluster_endpoints: Vec<(String, String)>,
    /// The namespace of the Kubernetes objects that have none.
    pub namespace: Option<String>,
}
