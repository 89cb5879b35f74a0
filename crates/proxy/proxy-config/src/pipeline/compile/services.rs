//! Updates the Services of one node's config, with their clusters and routes.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{CompiledConfig, Projection};
use crate::kind::Kind;
use crate::kind::resource::ResourceId;
use crate::kind::service::ServiceSpec;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::kind::virtual_host::service_hosts::routed_services;
use crate::pipeline::edge::{has_edge_route, is_served};
use crate::pipeline::services::default_host;
use crate::value::name::ResourceName;
use crate::value::service_host::routed_port;

impl Projection<'_> {
    /// Runs after [`Self::listeners`].
    pub(super) fn services(&self, config: &mut CompiledConfig) {
        if config.services.is_empty() && !self.linked.applied.has_services() {
            return;
        }
        let changed = self.touched(Kind::Service).map(|id| id.name.clone());
        let mut changed: BTreeSet<ResourceName> = changed.collect();
        for id in self.touched(Kind::VirtualHost) {
            let versions = [self.before, self.linked].map(|state| state.applied.resource(id));
            for version in versions.into_iter().flatten() {
                changed.extend(routed_services(version));
            }
        }
        for name in &changed {
            self.service(name, config);
        }
        self.edge_routes(config);
    }

    fn service(&self, name: &ResourceName, config: &mut CompiledConfig) {
        for port in config
            .services
            .remove(name)
            .iter()
            .flat_map(|it| &it.all_ports)
        {
            config.clusters.remove(&port.outbound.name);
            config.clusters.remove(&port.local.name);
            config.virtual_hosts.remove(&port.outbound.name);
        }
        let Some(service) = self.output::<ServiceSpec>(name) else {
            return;
        };
        let own = |number| {
            let ids = self.linked.virtual_hosts_of(name);
            let mut hosts = ids.filter_map(|id| self.output::<VirtualHostSpec>(&id.name));
            hosts.find(|host| routed_port(host.domains()) == number)
        };
        let mut routes = Vec::new();
        for port in &service.all_ports {
            for cluster in [&port.outbound, &port.local] {
                config
                    .clusters
                    .insert(cluster.name.clone(), cluster.clone());
            }
            let is_default = routes.is_empty();
            let host = own(port.named_number()).or_else(|| own(None).filter(|_| is_default));
            routes.push(host.unwrap_or_else(|| {
                let host = Arc::new(default_host(&service, port));
                config
                    .virtual_hosts
                    .insert(host.name().clone(), host.clone());
                host
            }));
        }
        config.services.insert(&service, &routes);
    }

    fn edge_routes(&self, config: &mut CompiledConfig) {
        let routes = &mut config.services.edge_routes;
        let hosts = self.touched(Kind::VirtualHost);
        for id in self.touched(Kind::Listener).chain(hosts) {
            match self.selected(self.linked, id) {
                Some(resource) if has_edge_route(resource) => routes.insert(id.clone()),
                _ => routes.remove(id),
            };
        }
        let listeners = config.listeners.values();
        let http = listeners.filter(|listener| listener.router().is_some());
        let http: Vec<_> = http.map(|listener| listener.name.clone()).collect();
        let is_active = |id: &ResourceId| {
            let resource = self.linked.applied.resource(id);
            resource.is_some_and(|resource| is_served(resource, &http))
        };
        config.services.is_edge = config.services.edge_routes.iter().any(is_active);
    }
}
