//! The listeners of one node, and the virtual hosts in their routers.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CompiledConfig, Projection};
use crate::kind::Kind;
use crate::kind::listener::ListenerSpec;
use crate::kind::resource::ResourceId;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::kind::virtual_host::router::{Router, VirtualHost};
use crate::kind::virtual_host::service_hosts::is_service_host;
use crate::pipeline::link::Linked;
use crate::value::name::ResourceName;

impl<'a> Projection<'a> {
    pub(super) fn listeners(&self, config: &mut CompiledConfig) {
        // The listeners to rebuild, each with its router if it has one already.
        let mut stale: BTreeMap<ResourceName, Option<Arc<Router>>> = BTreeMap::new();
        for (name, listener) in &config.listeners {
            if let Some(router) = listener
                .router()
                .and_then(|router| self.updated_router(name, router))
            {
                stale.insert(name.clone(), Some(router));
            }
        }
        for id in self.touched(Kind::Listener) {
            let router = config
                .listeners
                .get(&id.name)
                .and_then(|listener| listener.router());
            stale
                .entry(id.name.clone())
                .or_insert_with(|| router.cloned());
        }
        for (name, router) in stale {
            let Some(template) = self.output::<ListenerSpec>(&name) else {
                config.listeners.remove(&name);
                continue;
            };
            let router = || router.unwrap_or_else(|| self.new_router(&name));
            let listener = template.for_node(self.target, router);
            config.listeners.insert(name, Arc::new(listener));
        }
    }

    /// The virtual host `id`, if it attaches to `listener` on this node.
    fn attached(
        &self,
        state: &'a Linked,
        id: &ResourceId,
        listener: &ResourceName,
    ) -> Option<Arc<VirtualHost>> {
        self.selected(state, id)
            .filter(|resource| state.applied.attaches(resource, listener))
            .filter(|resource| !(is_service_host(resource) && state.applied.has_services()))?;
        state.outputs.get::<VirtualHostSpec>(&id.name)
    }

    fn new_router(&self, listener: &ResourceName) -> Arc<Router> {
        let hosts = self
            .linked
            .outputs
            .by_id
            .keys()
            .filter(|id| id.kind == Kind::VirtualHost);
        Arc::new(Router::new(
            hosts.filter_map(|id| self.attached(self.linked, id, listener)),
        ))
    }

    /// `router` with its changed virtual hosts replaced; `None` if none changed.
    fn updated_router(&self, listener: &ResourceName, router: &Router) -> Option<Arc<Router>> {
        let is_of_team = |state: &Linked| state.defaults.grant(&listener.namespace).is_some();
        let redirects = |state: &Linked| state.applied.redirects_to_https(listener);
        if is_of_team(self.before) != is_of_team(self.linked)
            || redirects(self.before) != redirects(self.linked)
        {
            return Some(self.new_router(listener));
        }
        let attached_in = |state| -> Vec<_> {
            let hosts = self.touched(Kind::VirtualHost);
            hosts
                .filter_map(|id| self.attached(state, id, listener))
                .collect()
        };
        let (removed, added) = (attached_in(self.before), attached_in(self.linked));
        if removed.is_empty() && added.is_empty() {
            return None;
        }
        let mut router = router.clone();
        // Remove first, because a domain may move between virtual hosts.
        removed.iter().for_each(|host| router.remove(host));
        added.iter().for_each(|host| router.insert(host));
        Some(Arc::new(router))
    }
}
