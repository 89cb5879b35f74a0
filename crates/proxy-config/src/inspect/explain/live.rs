//! What an explanation is told of the proxy while it runs.
//!
//! Owns the questions. Never knows who answers them.

use std::sync::Arc;

use super::{EndpointHealth, HashedEndpoint};
use crate::compiled::{Cluster, Endpoint, HashPolicy, Labels};

/// What of an http request can be hashed, and what of that its route wants.
#[derive(Debug, Clone, Copy)]
pub struct HashInput<'a> {
    /// The route's `hash`.
    pub policies: &'a [HashPolicy],
    /// Whether the config changes a header that they look at.
    pub hashes_mutated_header: bool,
    /// The `Host` header.
    pub host: &'a str,
    /// The other headers.
    pub headers: &'a [(String, String)],
    /// The query, without its question mark.
    pub query: &'a str,
    /// How many proxies before the listener are believed.
    pub trusted_hops: u32,
}

/// What is known beside the config.
pub trait LiveState {
    /// What is known of an endpoint.
    fn health(&self, cluster: &Cluster, endpoint: &Endpoint) -> EndpointHealth;

    /// A cluster of the config with the endpoints that were found since.
    fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster>;

    /// Where further endpoints are looked for, each with what is known of that.
    fn discovery_targets(&self, cluster: &Cluster) -> Vec<String> {
        let lookups = cluster.lookups.iter();
        lookups.map(|lookup| lookup.origin.to_string()).collect()
    }

    /// Whether so few of its endpoints, or of this subset's, are healthy that all are used.
    fn is_in_panic_mode(&self, _cluster: &Cluster, _subset: Option<&Labels>) -> bool {
        false
    }

    /// Whether the endpoint gets none of this subset's traffic because no probe has passed yet.
    fn is_held(&self, _cluster: &Cluster, _subset: Option<&Labels>, _endpoint: &Endpoint) -> bool {
        false
    }

    /// Where the hash of a request leads in a cluster that hashes; without one: of a connection.
    fn hashed_endpoint(
        &self,
        _cluster: &Cluster,
        _subset: Option<&Labels>,
        _request: Option<&HashInput<'_>>,
    ) -> Option<HashedEndpoint> {
        None
    }

    /// What was found for it and is not used, each with the reason.
    fn unused(&self, cluster: &Cluster) -> Vec<String>;
}

/// Nothing is known but health.
pub(crate) struct HealthOnly<'a>(pub(crate) &'a dyn Fn(&Cluster, &Endpoint) -> EndpointHealth);

impl LiveState for HealthOnly<'_> {
    fn health(&self, cluster: &Cluster, endpoint: &Endpoint) -> EndpointHealth {
        self.0(cluster, endpoint)
    }

    fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
        cluster.clone()
    }

    fn unused(&self, _: &Cluster) -> Vec<String> {
        Vec::new()
    }
}
