//! Virtual hosts under `.skein`, which route service calls instead of attaching to listeners.
//!
//! Version 0.1 gave that domain no meaning, so all of this applies only to a mesh with a Service.

use std::collections::BTreeSet;

use proxy_syntax::Diagnostic;

use crate::kind::dependency::Dependency;
use crate::kind::resource::Resource;
use crate::kind::{Kind, Spec};
use crate::value::host::{Authority, Domain};
use crate::value::name::ResourceName;
use crate::value::service_host::{is_service_pattern, service_of_host};

/// Whether `resource` is a virtual host with a domain under `.skein`.
pub fn is_service_host(resource: &Resource) -> bool {
    let mut domains = domains(resource).iter();
    domains.any(|authority| is_service_pattern(&authority.domain))
}

/// The Services that the domains of a virtual host name, whether or not they exist.
pub fn routed_services(resource: &Resource) -> BTreeSet<ResourceName> {
    domains(resource).iter().filter_map(service_of).collect()
}

/// The Service that one entry of `domains` names.
pub fn service_of(authority: &Authority) -> Option<ResourceName> {
    match &authority.domain {
        Domain::Exact(host) => service_of_host(host),
        Domain::Suffix(_) | Domain::Prefix(_) | Domain::Any => None,
    }
}

/// The domains of a virtual host; none for any other resource.
pub fn domains(resource: &Resource) -> &[Authority] {
    match &resource.spec {
        Spec::VirtualHost(spec) => &spec.domains,
        _ => &[],
    }
}

/// Why this virtual host cannot route service calls.
pub(crate) fn service_host_errors(resource: &Resource) -> Vec<Diagnostic> {
    let mut errors = Vec::new();
    if matches!(&resource.spec, Spec::VirtualHost(spec) if spec.listeners.is_some()) {
        let text = "hosts under `.skein` route service calls and attach to no listener; remove \
                    this field";
        errors.push(resource.diagnostic("listeners", text));
    }
    for (index, authority) in domains(resource).iter().enumerate() {
        if let Some(text) = check_domain(resource, authority) {
            errors.push(resource.diagnostic(&format!("domains[{index}]"), &text));
        }
    }
    for service in targets(resource, Kind::Service) {
        if service.target.name.namespace != *resource.namespace() {
            let text = format!(
                "{} is in another namespace, and would get these calls with their callers' \
                 identities; let the callers use its own host",
                service.target
            );
            errors.push(resource.diagnostic(&service.path, &text));
        }
    }
    errors
}

/// A warning for each route or mirror of a service host that leads to a Cluster. No service port
/// receives those calls, so nothing authorizes them.
pub fn unauthorized_routes(resource: &Resource) -> Vec<Diagnostic> {
    if !is_service_host(resource) {
        return Vec::new();
    }
    let warning = |cluster: &Dependency<'_>| {
        let text = format!(
            "no Authorization or Segment applies to the service calls that go to {}; to protect \
             them, list its endpoints as static instances of a Service",
            cluster.target
        );
        resource.diagnostic(&cluster.path, &text)
    };
    let clusters = targets(resource, Kind::Cluster);
    clusters.iter().map(warning).collect()
}

/// The resources of one kind that a virtual host routes or mirrors to.
fn targets(resource: &Resource, kind: Kind) -> Vec<Dependency<'_>> {
    let mut references = resource.spec.references(resource.namespace());
    references.retain(|it| it.target.kind == kind && !it.path.contains("filters"));
    references
}

fn check_domain(resource: &Resource, authority: &Authority) -> Option<String> {
    if !is_service_pattern(&authority.domain) {
        return Some(format!(
            "`{authority}` cannot share a VirtualHost with hosts under `.skein`, which route \
             service calls; move it to a VirtualHost of its own"
        ));
    }
    let Some(service) = service_of(authority) else {
        return Some(format!(
            "`{authority}` is not the host of one Service; write NAME.skein or \
             NAME.NAMESPACE.skein"
        ));
    };
    if authority.port != domains(resource)[0].port {
        return Some("a VirtualHost routes the calls to one port; write one for each".to_owned());
    }
    (service.namespace != *resource.namespace()).then(|| {
        format!(
            "`{authority}` is a Service in the namespace `{}`; move this VirtualHost there, or \
             write `{}.{}.skein`",
            service.namespace,
            service.name,
            resource.namespace()
        )
    })
}
