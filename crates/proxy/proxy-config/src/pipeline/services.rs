//! The Services of a compiled config, and the router of service calls.
//!
//! Comparing two revisions costs time proportional to their difference, not to their size.

mod routes;

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use crate::kind::cluster::instance::ServiceProtocol;
use crate::kind::listener::Listener;
use crate::kind::resource::ResourceId;
use crate::kind::service::Service;
use crate::kind::virtual_host::router::{Router, VirtualHost};
use crate::value::host::normalize_host;
use crate::value::name::ResourceName;
use crate::value::service_host::hosts_of;
pub(crate) use routes::default_host;

/// All Services of the mesh. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Services {
    by_name: OrdMap<ResourceName, ByIdentity>,
    by_host: OrdMap<String, Arc<Service>>,
    router: Arc<Router>,
    /// This node's listeners and edge virtual hosts that have a Service as a target.
    pub(super) edge_routes: OrdSet<ResourceId>,
    pub(super) is_edge: bool,
}

/// One Service before and after a change. If both exist, they are different `Arc`s.
#[derive(Debug, Clone, Copy)]
pub struct ServiceChange<'a> {
    /// `None` if the Service was added.
    pub before: Option<&'a Arc<Service>>,
    /// `None` if the Service was removed.
    pub after: Option<&'a Arc<Service>>,
}

impl Services {
    /// Looks up a Service by name.
    pub fn get(&self, name: &ResourceName) -> Option<&Arc<Service>> {
        self.by_name.get(name).map(|service| &service.0)
    }

    /// The Service that `host` names, in any case and with any port.
    pub fn by_host(&self, host: &str) -> Option<&Arc<Service>> {
        self.by_host.get::<str>(&normalize_host(host).ok()?)
    }

    /// All Services, ordered by name.
    pub fn values(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.by_name.values().map(|service| &service.0)
    }

    /// The number of Services.
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Whether there are no Services.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Routes calls to HTTP services: by the Service's VirtualHost, or else by its default route.
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// Whether a listener of this node routes to a Service, and so needs the `edge` identity.
    pub fn is_edge(&self) -> bool {
        self.is_edge
    }

    /// The settings of the service port, which are the same in every config. Its one route matches
    /// every request and has no target, because the connection's SNI selects the instance.
    pub fn inbound_listener() -> Arc<Listener> {
        routes::INBOUND_LISTENER.clone()
    }

    /// The Services that differ from `older`.
    pub fn changed_since<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = ServiceChange<'a>> + 'a {
        older.by_name.diff(&self.by_name).map(|item| {
            let (before, after) = match item {
                DiffItem::Add(_, after) => (None, Some(&after.0)),
                DiffItem::Remove(_, before) => (Some(&before.0), None),
                DiffItem::Update { old, new } => (Some(&old.1.0), Some(&new.1.0)),
            };
            ServiceChange { before, after }
        })
    }

    /// Adds a Service. `routes` has the virtual host of each of its ports, which TCP ones ignore.
    pub(super) fn insert(&mut self, service: &Arc<Service>, routes: &[Arc<VirtualHost>]) {
        let router = Arc::make_mut(&mut self.router);
        for host in hosts_of(&service.name) {
            for (index, (port, routes)) in service.all_ports.iter().zip(routes).enumerate() {
                let routes = (port.protocol != ServiceProtocol::Tcp).then_some(routes);
                router.set_exact(&host, port.named_number().filter(|_| index > 0), routes);
            }
            self.by_host.insert(host, service.clone());
        }
        let name = service.name.clone();
        self.by_name.insert(name, ByIdentity(service.clone()));
    }

    pub(super) fn remove(&mut self, name: &ResourceName) -> Option<Arc<Service>> {
        let removed = self.by_name.remove(name)?;
        for host in hosts_of(name) {
            let others = removed.0.all_ports[1..].iter().map(|it| it.named_number());
            for port in others.chain([None]) {
                Arc::make_mut(&mut self.router).set_exact(&host, port, None);
            }
            self.by_host.remove(&host);
        }
        Some(removed.0)
    }
}

/// A Service that is compared by identity, so that a recompiled one always counts as changed.
#[derive(Debug, Clone)]
struct ByIdentity(Arc<Service>);

impl PartialEq for ByIdentity {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
