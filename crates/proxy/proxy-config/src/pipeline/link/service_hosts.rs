//! Validates the virtual hosts under `.skein` against the Services and against each other.

use std::collections::BTreeSet;

use proxy_syntax::Diagnostic;

use super::{Linked, Rejection};
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::service::port::PortRef;
use crate::kind::virtual_host::service_hosts::{
    domains, is_service_host, routed_services, service_host_errors, service_of,
};
use crate::kind::{Kind, Spec};
use crate::value::host::Authority;
use crate::value::name::ResourceName;
use crate::value::selector::may_overlap;
use crate::value::service_host::routed_port;

impl Linked {
    /// The virtual hosts that have a domain under `.skein`.
    pub(crate) fn service_hosts(&self) -> impl Iterator<Item = &ResourceId> {
        self.index.service_hosts()
    }

    /// The virtual hosts that route the calls to `service`. A node has at most one for each port.
    pub(crate) fn virtual_hosts_of(
        &self,
        service: &ResourceName,
    ) -> impl Iterator<Item = &ResourceId> + use<'_> {
        self.index.virtual_hosts_of(service)
    }

    /// The rules that `changes` violate. The first Services of a mesh are rejected if a virtual
    /// host that was valid without them is not valid any more.
    pub(super) fn validate_service_hosts(
        &self,
        had_services: bool,
        changes: &BTreeSet<ResourceId>,
    ) -> Vec<Rejection> {
        let mut rejections = Vec::new();
        if !self.applied.has_services() {
            return rejections;
        }
        let services = changes.iter().filter(|id| id.kind == Kind::Service);
        let of_services = services.flat_map(|id| self.virtual_hosts_of(&id.name));
        let hosts: BTreeSet<&ResourceId> = match had_services {
            true => changes.iter().chain(of_services).collect(),
            false => self.service_hosts().collect(),
        };
        let hosts = hosts.into_iter().filter_map(|id| self.applied.resource(id));
        for host in hosts.filter(|host| is_service_host(host)) {
            let id = host.id();
            let mut errors = service_host_errors(host);
            errors.extend(self.alias_conflicts(host, changes));
            errors.extend(self.unknown_ports(host));
            for diagnostic in errors {
                let culprits = changes.iter().filter(|change| match changes.contains(&id) {
                    true => **change == id,
                    false => {
                        change.kind == Kind::Service
                            && (!had_services || routed_services(host).contains(&change.name))
                    }
                });
                rejections.extend(culprits.map(|culprit| Rejection {
                    culprit: culprit.clone(),
                    diagnostic: diagnostic.clone(),
                }));
            }
        }
        rejections
    }

    /// Only a named port has routes of its own.
    fn unknown_ports(&self, host: &Resource) -> Vec<Diagnostic> {
        let error = |(index, authority): (usize, &Authority)| {
            let (number, name) = (authority.port?, service_of(authority)?);
            let id = ResourceId {
                kind: Kind::Service,
                name,
            };
            if let Some(Spec::Service(spec)) = self.applied.resource(&id).map(|it| &it.spec)
                && spec
                    .ports
                    .iter()
                    .filter_map(|it| it.named())
                    .any(|it| it.port == number)
            {
                return None;
            }
            let text = format!("{id} has no named port {number}; name it, or remove the port");
            Some(host.diagnostic(&format!("domains[{index}]"), &text))
        };
        domains(host).iter().enumerate().filter_map(error).collect()
    }

    /// Finds another virtual host that names the same Service by its other host name. The same name
    /// is a conflict of claims.
    fn alias_conflicts(&self, host: &Resource, changes: &BTreeSet<ResourceId>) -> Vec<Diagnostic> {
        let (id, mut errors) = (host.id(), Vec::new());
        // The one that changed is at fault, or else the later one by name.
        let rank = |id: &ResourceId| (changes.contains(id), id.clone());
        for (index, authority) in domains(host).iter().enumerate() {
            let Some(service) = service_of(authority) else {
                continue;
            };
            let others = self.virtual_hosts_of(&service);
            let earlier = others.filter(|other| rank(other) < rank(&id));
            for other in earlier.filter_map(|other| self.applied.resource(other)) {
                if may_overlap(host.nodes(), other.nodes())
                    && routed_port(domains(other)) == authority.port
                    && !domains(other).contains(authority)
                {
                    let text = format!(
                        "{} already routes the calls to Service/{service}; merge the two, or give \
                         them different nodes",
                        other.id()
                    );
                    errors.push(host.diagnostic(&format!("domains[{index}]"), &text));
                }
            }
        }
        errors
    }

    /// A warning for each domain of `ids` under `.skein` that routes no service call.
    pub(super) fn service_host_warnings(&self, ids: &BTreeSet<ResourceId>) -> Vec<Diagnostic> {
        let mut warnings = Vec::new();
        let hosts = ids.iter().filter(|id| id.kind == Kind::VirtualHost);
        for host in hosts.filter_map(|id| self.applied.resource(id)) {
            for (index, authority) in domains(host).iter().enumerate() {
                if let Some(text) =
                    service_of(authority).and_then(|it| self.unroutable(it, authority.port))
                {
                    warnings.push(host.diagnostic(&format!("domains[{index}]"), &text));
                }
            }
        }
        warnings
    }

    fn unroutable(&self, name: ResourceName, port: Option<u16>) -> Option<String> {
        let port = port.map(PortRef::Number);
        let kind = Kind::Service;
        let id = ResourceId { kind, name };
        match self.applied.resource(&id).map(|service| &service.spec) {
            Some(Spec::Service(spec)) => spec.find_port(port.as_ref())?.is_tcp().then(|| {
                format!("{id} has `protocol: tcp`, so no route applies to it; remove this domain")
            }),
            _ if self.applied.has_services() => Some(format!(
                "there is no {id}, so this domain gets no traffic; add the Service, or use a \
                 domain outside `.skein`"
            )),
            _ => Some(format!(
                "hosts under `.skein` leave the listeners once the mesh has a Service; add {id}, \
                 or use another domain"
            )),
        }
    }
}
