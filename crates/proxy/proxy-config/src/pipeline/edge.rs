//! Which nodes forward traffic from their listeners to a Service, and so call as `edge`.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::NodeName;

use crate::kind::resource::Resource;
use crate::kind::virtual_host::attaches;
use crate::kind::virtual_host::service_hosts::is_service_host;
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
use crate::value::name::ResourceName;

impl ConfigSet {
    /// Whether a listener of the node with this name and these labels routes to a Service. The cost
    /// is proportional to the number of routes.
    pub fn is_edge_node(&self, node: &NodeName, labels: &BTreeMap<String, String>) -> bool {
        let is_selected = |resource: &&Arc<Resource>| {
            let nodes = resource.nodes();
            nodes.is_none_or(|nodes| nodes.matches(node, labels))
        };
        let listeners = || self.of_kind(Kind::Listener).filter(is_selected);
        let http = listeners().filter(|it| matches!(&it.spec, Spec::Listener(it) if it.is_http()));
        let http: Vec<_> = http.map(|listener| listener.name()).collect();
        let hosts = self.of_kind(Kind::VirtualHost).filter(is_selected);
        let mut all = listeners().chain(hosts);
        all.any(|resource| is_served(resource, &http) && has_edge_route(resource))
    }
}

/// Whether a listener or virtual host sends traffic from outside the mesh to a Service.
pub(super) fn has_edge_route(resource: &Resource) -> bool {
    let references = resource.spec.references(resource.namespace());
    !is_service_host(resource) && references.iter().any(|it| it.target.kind == Kind::Service)
}

/// Whether a listener or virtual host gets traffic on a node that has these HTTP listeners.
pub(super) fn is_served(resource: &Resource, http_listeners: &[ResourceName]) -> bool {
    resource.kind() == Kind::Listener || http_listeners.iter().any(|it| attaches(resource, it))
}
