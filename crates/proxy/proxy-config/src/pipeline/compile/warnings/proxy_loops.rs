//! Finds routes and listeners whose upstream is the listener that their traffic came from.
//!
//! The nodes' other addresses and the results of DNS are unknown here. The proxy ends such loops.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use proxy_syntax::Diagnostic;

use crate::kind::listener::{ListenerProtocol, ListenerSpec};
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::split::Traffic;
use crate::kind::virtual_host::route::RouteSpec;
use crate::kind::virtual_host::service_hosts::is_service_host;
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
use crate::policy::grant::socket_addresses;

/// A warning for each route that sends requests unchanged to a listener of its own virtual host.
pub(super) fn of_routes(set: &ConfigSet, hosts: &[&Resource]) -> Vec<Diagnostic> {
    let listeners = LazyCell::new(|| Listeners::new(set));
    let (mut reached, mut warnings) = (HashMap::new(), Vec::new());
    for &host in hosts {
        let Spec::VirtualHost(spec) = &host.spec else {
            continue;
        };
        if spec.headers.request.is_some() || (is_service_host(host) && set.has_services()) {
            continue;
        }
        for (index, route) in spec.routes.iter().enumerate() {
            let Some(to) = route.to.as_ref().filter(|_| !may_match_differently(route)) else {
                continue;
            };
            let targets = to.references(host.namespace(), "to", Traffic::Http, None);
            let found = targets.into_iter().find_map(|reference| {
                let all = (reached.entry(reference.target))
                    .or_insert_with_key(|target| listeners.reached_by(target, false));
                all.iter().copied().find(|it| set.may_serve(it, host))
            });
            let path = format!("routes[{index}].to");
            warnings.extend(found.map(|listener| warning(host, &path, listener)));
        }
    }
    warnings
}

/// A warning for each target of a TCP, TLS passthrough or UDP listener that leads back to it.
pub(super) fn of_listeners(set: &ConfigSet) -> Vec<Diagnostic> {
    let (listeners, mut warnings) = (Listeners::new(set), Vec::new());
    for listener in listeners.by_port.values().flatten() {
        for (path, target) in listener.targets() {
            let own = listener.resource;
            let reached = listeners.reached_by(&target, listener.is_udp());
            if reached.iter().any(|it| std::ptr::eq(*it, own)) {
                warnings.push(warning(own, &path, own));
            }
        }
    }
    warnings.sort_by(|a, b| a.resource.cmp(&b.resource));
    warnings.dedup();
    warnings
}

fn warning(resource: &Resource, path: &str, listener: &Resource) -> Diagnostic {
    let text = format!(
        "the proxy would forward to itself at {}, in a loop; use another port for the application \
         or for the listener",
        listener.id()
    );
    resource.diagnostic(path, &text)
}

/// Whether another route may match the request that this one forwards.
fn may_match_differently(route: &RouteSpec) -> bool {
    route.rewrite.is_some() || route.headers.request.is_some()
}

#[derive(Clone, Copy)]
struct Listener<'a> {
    resource: &'a Resource,
    spec: &'a ListenerSpec,
}

impl Listener<'_> {
    fn is_udp(&self) -> bool {
        self.spec.protocol == ListenerProtocol::Udp
    }

    /// The clusters that it forwards to, by field. An HTTP listener has none.
    fn targets(&self) -> Vec<(String, ResourceId)> {
        let mut references = self.resource.spec.references(self.resource.namespace());
        references.retain(|it| it.target.kind == Kind::Cluster && !self.spec.is_http());
        Vec::from_iter(references.into_iter().map(|it| (it.path, it.target)))
    }
}

struct Listeners<'a> {
    set: &'a ConfigSet,
    by_port: HashMap<u16, Vec<Listener<'a>>>,
}

impl<'a> Listeners<'a> {
    fn new(set: &'a ConfigSet) -> Self {
        let mut by_port = HashMap::<_, Vec<_>>::new();
        for resource in set.of_kind(Kind::Listener) {
            if let Spec::Listener(spec) = &resource.spec {
                let same_port = by_port.entry(spec.bind.port).or_default();
                same_port.push(Listener { resource, spec });
            }
        }
        Self { set, by_port }
    }

    /// The listeners that traffic to `target` arrives at, also through others that relay it.
    fn reached_by(&self, target: &ResourceId, is_udp: bool) -> Vec<&'a Resource> {
        let (mut open, mut seen) = (vec![target.clone()], BTreeSet::from([target.clone()]));
        let mut reached = Vec::new();
        while let Some(target) = open.pop() {
            for address in self.addresses(&target) {
                let same_port = self.by_port.get(&address.port()).into_iter().flatten();
                for listener in same_port.filter(|it| it.is_udp() == is_udp) {
                    if listener.spec.bind.accepts(address, |_| false) {
                        reached.push(listener.resource);
                        let next = listener.targets().into_iter().map(|(_, target)| target);
                        open.extend(next.filter(|it| seen.insert(it.clone())));
                    }
                }
            }
        }
        reached
    }

    fn addresses(&self, target: &ResourceId) -> Vec<SocketAddr> {
        let cluster = self.set.resolve(target);
        let Some(Spec::Cluster(spec)) = cluster.as_ref().map(|it| &it.spec) else {
            return Vec::new();
        };
        Vec::from_iter((spec.endpoints.iter()).flat_map(|it| socket_addresses(it.address())))
    }
}
