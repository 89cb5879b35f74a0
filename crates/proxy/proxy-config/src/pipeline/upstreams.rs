//! The addresses that a resource makes the nodes connect to.

use crate::kind::Spec;
use crate::kind::cluster::ClusterSpec;
use crate::kind::filter::FilterSpec;
use crate::kind::resource::Resource;
use crate::policy::grant::{is_machine_local, socket_addresses};
use crate::value::address::Address;
use crate::value::cluster_ref::implicit_endpoint;
use crate::value::dns_name::DnsName;
use crate::value::url::HttpUrl;

/// A field that names an upstream.
pub(crate) struct Upstream {
    pub(crate) path: String,
    /// `None` if only a look-up can tell.
    pub(crate) address: Option<Address>,
}

impl Upstream {
    /// Its address, if that is on whichever node connects to it.
    pub(crate) fn local_address(&self) -> Option<&Address> {
        let is_local = |it: &Address| {
            let mut ips = socket_addresses(it).into_iter();
            it.socket().is_some() || ips.any(|it| is_machine_local(it.ip()))
        };
        self.address.as_ref().filter(|it| is_local(it))
    }
}

/// Those of its Clusters, addresses in `to`, and filters. Static instances are not among them.
pub(crate) fn upstreams(resource: &Resource) -> Vec<Upstream> {
    let mut all = Vec::new();
    match &resource.spec {
        Spec::Cluster(spec) => add_cluster(spec, &mut all),
        Spec::Listener(spec) => add_filters(&spec.filters, "filters", &mut all),
        Spec::VirtualHost(spec) => {
            add_filters(&spec.filters, "filters", &mut all);
            let routes = spec.routes.iter().enumerate();
            for (index, route) in routes.filter(|(_, it)| !it.filters.is_empty()) {
                add_filters(
                    &route.filters,
                    &format!("routes[{index}].filters"),
                    &mut all,
                );
            }
        }
        _ => return all,
    }
    for reference in resource.spec.references(resource.namespace()) {
        if let address @ Some(_) = implicit_endpoint(&reference.target.name.name) {
            let path = reference.path;
            all.push(Upstream { path, address });
        }
    }
    all
}

fn add_cluster(spec: &ClusterSpec, all: &mut Vec<Upstream>) {
    let mut add = |path: &str, address| {
        let path = path.to_owned();
        all.push(Upstream { path, address });
    };
    let probe_port = spec.probe.as_ref().and_then(|it| it.port);
    for (index, endpoint) in spec.endpoints.iter().enumerate() {
        let address = endpoint.address();
        add(&format!("endpoints[{index}]"), Some(address.clone()));
        if let Some(port) = probe_port {
            add("probe.port", with_port(address, port));
        }
    }
    if spec.service.is_some() {
        add("service", None);
    }
}

fn with_port(address: &Address, port: u16) -> Option<Address> {
    match address {
        Address::Ip(it) => Some(Address::Ip((it.ip(), port).into())),
        Address::Name(DnsName::Host { name, .. }) => {
            let name = name.clone();
            Some(Address::Name(DnsName::Host { name, port }))
        }
        Address::Name(DnsName::Service(_)) | Address::Unix(_) => None,
    }
}

fn add_filters(filters: &[FilterSpec], path: &str, all: &mut Vec<Upstream>) {
    for (index, filter) in filters.iter().enumerate() {
        let mut add = |field: &str, url: &HttpUrl| {
            let (uri, default_port) = (url.uri(), if url.is_https() { 443 } else { 80 });
            let (host, port) = (uri.host().unwrap_or_default(), uri.port_u16());
            all.push(Upstream {
                path: format!("{path}[{index}].{field}"),
                address: format!("{host}:{}", port.unwrap_or(default_port))
                    .parse()
                    .ok(),
            });
        };
        if let Some(url) = filter.ext_authz.as_ref().and_then(|it| it.url.as_ref()) {
            add("ext_authz.url", url);
        }
        for url in filter.oidc.iter().flat_map(|it| it.provider_urls()) {
            add("oidc", url);
        }
        let Some(jwt) = &filter.jwt else { continue };
        let own = jwt.jwks.iter().map(|it| (it, jwt.issuer.as_deref()));
        let others = jwt.providers.iter().map(|it| (&it.jwks, Some(&*it.issuer)));
        for url in own
            .chain(others)
            .filter_map(|(it, issuer)| it.remote_url(issuer))
        {
            add("jwt", &url);
        }
    }
}
