//! The boundary of a namespace: a writer who is limited to it uses nothing outside it without
//! consent. The owner of a Cluster or a Service consents in `edge_namespaces`, and an administrator
//! in `namespaces` of the Defaults.
//!
//! Only admission checks this, because it alone knows the writer. `tests/config/boundary.rs`
//! classifies every field that could name something outside.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use proxy_syntax::Diagnostic;

use super::Validated;
use crate::kind::cluster::ClusterSpec;
use crate::kind::filter::FilterSpec;
use crate::kind::listener::ListenerSpec;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::service::ServiceSpec;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::kind::virtual_host::service_hosts::{domains, is_service_host};
use crate::kind::{Kind, Spec};
use crate::pipeline::upstreams::upstreams;
use crate::policy::grant::{GrantSpec, socket_addresses};
use crate::policy::tls::CertificateSpec;
use crate::value::address::Address;
use crate::value::host::{Authority, Domain};
use crate::value::name::DEFAULT_NAMESPACE;

const USE_SECRET: &str = "only an administrator may use a key from the nodes' files; put the \
    certificate into a Secret with `skein secret create`";

/// Judges resources of one config as those of limited writers.
pub struct Boundary<'a> {
    config: &'a Validated,
    node_ips: BTreeSet<IpAddr>,
}

/// The errors of one resource.
struct Verdict<'a> {
    resource: &'a Resource,
    grant: Option<&'a GrantSpec>,
    errors: Vec<Diagnostic>,
}

impl<'a> Boundary<'a> {
    /// `node_ips` are the addresses that the nodes are known to have.
    pub fn new(config: &'a Validated, node_ips: BTreeSet<IpAddr>) -> Self {
        Self { config, node_ips }
    }

    /// What `resource` uses without consent. It keeps the domains and skipped filters of its
    /// `previous` version, so that what others have added since does not lock it.
    pub fn errors(&self, resource: &Resource, previous: Option<&Resource>) -> Vec<Diagnostic> {
        if &**resource.namespace() == DEFAULT_NAMESPACE {
            return Vec::new();
        }
        let mut verdict = Verdict {
            resource,
            grant: self.grant(resource.namespace()),
            errors: Vec::new(),
        };
        self.check_references(&mut verdict);
        self.check_upstreams(&mut verdict);
        match &resource.spec {
            Spec::VirtualHost(spec) => {
                self.check_domains(previous, &mut verdict);
                self.check_skipped_filters(spec, previous, &mut verdict);
            }
            Spec::Listener(spec) => verdict.check_listener(spec),
            Spec::Cluster(spec) => verdict.check_cluster(spec),
            Spec::Service(spec) => verdict.check_static_instances(spec),
            _ => {}
        }
        verdict.errors
    }

    fn grant(&self, namespace: &str) -> Option<&'a GrantSpec> {
        self.config.linked.defaults.grant(namespace)
    }

    fn check_references(&self, verdict: &mut Verdict<'_>) {
        let namespace = verdict.resource.namespace();
        let references = verdict.resource.spec.references(namespace).into_iter();
        for reference in references.filter(|it| it.target.name.namespace != *namespace) {
            let (id, owner) = (&reference.target, &*reference.target.name.namespace);
            let target = self.config.resources().resource(id);
            let remedy = match id.kind {
                _ if target.is_some_and(|it| it.is_shared_with(namespace)) => continue,
                Kind::Listener if self.grant(owner).is_none() => continue,
                Kind::Plugin | Kind::Segment if owner == DEFAULT_NAMESPACE => continue,
                Kind::Cluster | Kind::Service => {
                    format!("ask its owner to add `{namespace}` to its `edge_namespaces`")
                }
                kind => format!("use a {kind} of this namespace or of `default`"),
            };
            let text = format!("{id} is not shared with the namespace `{namespace}`; {remedy}");
            verdict.reject(&reference.path, &text);
        }
    }

    fn check_upstreams(&self, verdict: &mut Verdict<'_>) {
        let is_node = |it: &&Address| {
            let mut addresses = socket_addresses(it).into_iter();
            addresses.any(|it| self.node_ips.contains(&it.ip()))
        };
        let mut unlisted = None;
        for upstream in upstreams(verdict.resource) {
            let of_node = upstream.address.as_ref().filter(is_node);
            if let Some(address) = upstream.local_address().or(of_node) {
                verdict.check_node_upstream(&upstream.path, address);
            } else if verdict.grant.is_none() {
                unlisted.get_or_insert(upstream.path);
            }
        }
        // The nodes check only the connections of listed namespaces.
        if let Some(path) = unlisted {
            let namespace = verdict.resource.namespace();
            let text = format!(
                "the namespace `{namespace}` may not connect to addresses yet; ask an \
                 administrator to add `{{ name: {namespace} }}` to `namespaces` in the Defaults"
            );
            verdict.reject(&path, &text);
        }
    }

    /// A name that matches no filter needs the grant too, because it would skip one that is added later.
    fn check_skipped_filters(
        &self,
        spec: &VirtualHostSpec,
        previous: Option<&Resource>,
        verdict: &mut Verdict<'_>,
    ) {
        let (host, set) = (verdict.resource, self.config.resources());
        let is_internal = |it: &Resource| set.has_services() && is_service_host(it);
        if is_internal(host) || spec.routes.iter().all(|it| it.skip_filters.is_empty()) {
            return;
        }
        let (mut own, mut foreign) = (skippable(&spec.filters), Vec::new());
        for listener in set.of_kind(Kind::Listener) {
            match &listener.spec {
                Spec::Listener(_) if !set.may_serve(listener, host) => {}
                Spec::Listener(it) if listener.namespace() == host.namespace() => {
                    own.extend(skippable(&it.filters));
                }
                Spec::Listener(it) => foreign.push((listener, skippable(&it.filters))),
                _ => {}
            }
        }
        // A version that these listeners did not serve has not skipped their filters.
        let previous = previous
            .filter(|old| !is_internal(old) && foreign.iter().all(|it| set.may_serve(it.0, old)));
        let old_routes = match previous.map(|it| &it.spec) {
            Some(Spec::VirtualHost(old))
                if old.listeners == spec.listeners
                    && spec.domains.iter().all(|it| old.domains.contains(it)) =>
            {
                &old.routes[..]
            }
            _ => &[],
        };
        for (index, route) in spec.routes.iter().enumerate() {
            for name in &route.skip_filters {
                let mut old = old_routes.iter();
                if (verdict.grant).is_some_and(|it| it.skip_filters.contains(name))
                    || old.any(|it| it.skip_filters.contains(name) && it.matches == route.matches)
                {
                    continue;
                }
                let problem = match foreign.iter().find(|it| it.1.contains(name.as_str())) {
                    Some((listener, _)) => format!("`{name}` skips a filter of {}", listener.id()),
                    None if own.contains(name.as_str()) => continue,
                    None => format!("`{name}` is no filter of this namespace"),
                };
                let path = format!("routes[{index}].skip_filters");
                verdict.require_grant(&path, &problem, "skip_filters");
            }
        }
    }

    /// At least the domains of the edge that overlap `domain`, each with its virtual host.
    fn may_overlap<'d>(
        &self,
        domain: &'d Domain,
    ) -> impl Iterator<Item = (&'a Authority, &'a Arc<Resource>)> + use<'a, 'd> {
        let (set, index) = (self.config.resources(), &self.config.linked.index);
        let name = match domain {
            Domain::Exact(name) => Some(name),
            _ => None,
        };
        let patterns = name.into_iter().flat_map(|it| Domain::matching(it));
        let matching = patterns.flat_map(|it| index.hosts_with(it));
        let matching = matching.filter_map(|(domain, id)| Some((domain, set.resource(id)?)));
        let all = name.is_none().then(|| set.of_kind(Kind::VirtualHost));
        let all = (all.into_iter().flatten())
            .flat_map(|host| domains(host).iter().map(move |it| (it, host)));
        let has_services = set.has_services();
        (matching.chain(all)).filter(move |(_, host)| !(has_services && is_service_host(host)))
    }

    fn check_domains(&self, previous: Option<&Resource>, verdict: &mut Verdict<'_>) {
        let host = verdict.resource;
        if self.config.resources().has_services() && is_service_host(host) {
            return;
        }
        for (index, own) in domains(host).iter().enumerate() {
            if previous.is_some_and(|it| domains(it).contains(own))
                || verdict.grant.is_some_and(|it| it.allows_host(own))
            {
                continue;
            }
            let overlap = self.may_overlap(&own.domain).find(|(domain, other)| {
                // A granted part of its pattern loses nothing to it.
                let is_exception = || {
                    let grant = self.grant(other.namespace());
                    !domain.covers(own)
                        && own.covers(domain)
                        && grant.is_some_and(|it| it.allows_host(domain))
                };
                other.namespace() != host.namespace() && own.overlaps(domain) && !is_exception()
            });
            if let Some((domain, other)) = overlap {
                let problem = format!("`{own}` overlaps `{domain}` of {}", other.id());
                verdict.require_grant(&format!("domains[{index}]"), &problem, "hosts");
            }
        }
    }
}

impl Verdict<'_> {
    fn check_listener(&mut self, spec: &ListenerSpec) {
        let port = spec.bind.port;
        if !self.grant.is_some_and(|it| it.ports.contains(&port)) {
            self.require_grant("bind", &format!("port {port} is not granted"), "ports");
        }
        let Some(tls) = spec.tls.as_ref().map(|it| it.fields()) else {
            return;
        };
        if tls.certificates.iter().any(is_file) {
            self.reject("tls.certificates", USE_SECRET);
        }
        if tls.acme.is_some() {
            let text = "only an administrator may set this, because it names servers, files and \
                        commands of the nodes; use `tls: auto`, which takes `acme` of the Defaults";
            self.reject("tls.acme", text);
        }
    }

    fn check_cluster(&mut self, spec: &ClusterSpec) {
        let namespace = self.resource.namespace();
        if (spec.service.as_ref()).is_some_and(|it| it.resolve(namespace).namespace != *namespace) {
            let text = "these are the endpoints of another namespace; ask its owner to share a \
                        Cluster with `edge_namespaces`";
            self.reject("service", text);
        }
        if (spec.tls.iter().flat_map(|it| &it.certificate)).any(is_file) {
            self.reject("tls.certificate", USE_SECRET);
        }
    }

    /// The node that runs one connects to it, and vouches for what it finds there.
    fn check_static_instances(&mut self, spec: &ServiceSpec) {
        let ports = spec.declared_ports();
        for (index, instance) in spec.instances.iter().enumerate() {
            let instance = instance.compile(&ports);
            let others = instance.ports.into_iter().map(|it| it.1);
            for address in BTreeSet::from_iter(others.chain([instance.address])) {
                self.check_node_upstream(&format!("instances[{index}]"), &address);
            }
        }
    }

    fn check_node_upstream(&mut self, path: &str, address: &Address) {
        if !self.grant.is_some_and(|it| it.allows_upstream(address)) {
            let problem = format!("`{address}` is an upstream on the nodes themselves");
            self.require_grant(path, &problem, "node_upstreams");
        }
    }

    fn require_grant(&mut self, path: &str, problem: &str, field: &str) {
        let namespace = self.resource.namespace();
        let text = format!(
            "{problem}; ask an administrator to add it to `{field}` of `{namespace}` under \
             `namespaces` in the Defaults"
        );
        self.reject(path, &text);
    }

    fn reject(&mut self, path: &str, text: &str) {
        self.errors.push(self.resource.diagnostic(path, text));
    }
}

impl Validated {
    /// A warning for each namespace that loses a grant, as all do when a write omits `namespaces`.
    pub fn revocation_warnings_since(&self, older: &Self) -> Vec<Diagnostic> {
        let warning = |namespace: &str| {
            let [old, new] = [older, self].map(|it| it.linked.defaults.grant(namespace));
            let lost = new?.lost_since(old?);
            let text = format!(
                "the namespace `{namespace}` loses its grants of {}; to keep them, merge your \
                 change into the stored Defaults with `skein apply --merge`, after \
                 `skein config rollback` if it is already applied",
                lost.join(", ")
            );
            let id = ResourceId::defaults().to_string();
            (!lost.is_empty()).then(|| Diagnostic::new(id, "namespaces", &text))
        };
        let namespaces = older.resources().restricted_namespaces();
        namespaces.filter_map(warning).collect()
    }

    /// A warning for each Listener that stops serving other namespaces, because its own is now listed.
    pub fn detachment_warnings_since(&self, older: &Self) -> Vec<Diagnostic> {
        let is_listed =
            |config: &Self, it: &Resource| config.linked.defaults.grant(it.namespace()).is_some();
        let listeners = self.resources().of_kind(Kind::Listener);
        let warning = |listener: &Arc<Resource>| {
            let mut hosts = self.resources().of_kind(Kind::VirtualHost);
            let host = hosts.find(|it| {
                older.resources().may_serve(listener, it)
                    && !is_service_host(it)
                    && !self.resources().may_serve(listener, it)
                    && !self.resources().redirects_to_https(&listener.name())
            })?;
            let text = format!(
                "as a team's Listener, it stops serving the hosts of other namespaces, such as {}; \
                 name it in the `listeners` of those that need it",
                host.id()
            );
            Some(listener.diagnostic("", &text))
        };
        let listed = listeners.filter(|it| is_listed(self, it) && !is_listed(older, it));
        listed.filter_map(warning).collect()
    }
}

/// The names and the types by which a route can skip these filters.
fn skippable(filters: &[FilterSpec]) -> BTreeSet<String> {
    let types = filters.iter().flat_map(FilterSpec::types);
    FilterSpec::names(filters)
        .chain(types.map(str::to_owned))
        .collect()
}

fn is_file(certificate: &CertificateSpec) -> bool {
    matches!(certificate, CertificateSpec::Files(_))
}
