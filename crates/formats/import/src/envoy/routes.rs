//! Converts a route configuration, with the HTTP filters that apply to it, to VirtualHosts.

mod action;
mod domains;
mod forward;
mod host;
mod local_reply;
mod retry;
mod rewrite;
mod route;
mod scope;
mod targets;

use proxy_config::DEFAULT_NAMESPACE;
use serde_json::{Value, json};

use self::host::Host;
use self::scope::{Level, Scope};
use super::context::Context;
use super::filters::{Downstream, HttpFilters, Placement};
use super::header_edits::{Edits, Side};
use super::matchers::spelling::Stripping;
use super::read::Read;
use super::settings::{drop_enabled, is_on};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

/// One HTTP connection manager.
pub(super) struct Site<'a> {
    pub(super) manager: Field<'a>,
    pub(super) route_config: Option<Field<'a>>,
    /// The name of Skein's listener.
    pub(super) listener: String,
    pub(super) port: Option<u64>,
    pub(super) tls: bool,
    /// Whether Skein's listener has `trusted_hops`.
    pub(super) trusts_forwarded_for: bool,
    /// Whether other connection managers have the same listener, which then gets no filters.
    pub(super) shares_listener: bool,
}

/// What a connection manager's routes and filters become.
pub(super) struct Routed<'a> {
    /// The listener's filters.
    pub(super) filters: Vec<Value>,
    /// The VirtualHosts, each with its origin.
    pub(super) hosts: Vec<(Field<'a>, Value)>,
}

pub(super) fn convert<'a>(site: &Site<'a>, cx: &mut Context<'a, '_>) -> Routed<'a> {
    let downstream = Downstream {
        port: site.port,
        tls: site.tls,
        trusts_forwarded_for: site.trusts_forwarded_for,
        stripping: Stripping::read(site.manager, site.port),
    };
    let filters = HttpFilters::read(site.manager, downstream, cx);
    // Without routes, the manager stands in for an empty route configuration.
    let config = site.route_config.unwrap_or(site.manager);
    account_for_config(config);
    forward::account_for_manager(site.manager);
    let mut internal_headers = Edits::default();
    internal_headers.remove_all(Side::Request, &config.list("internal_only_headers"));
    let scope = Scope {
        manager: site.manager,
        config: Level::read(config, &filters),
        filters: &filters,
        internal_headers,
        specific_edits_win: is_on(config, "most_specific_header_mutations_wins"),
    };
    // Accounts for the settings that every host overrides.
    filters.resolve(&[], cx);
    filters.resolve(&[&scope.config.overrides], cx);

    let mut hosts = Vec::new();
    let mut domains = domains::Domains::new(site.manager, config);
    for field in config.list("virtual_hosts") {
        let domains = domains.of(field);
        match domains.is_empty() {
            true => field.same(),
            false => hosts.push(Host::convert(field, domains, &scope, cx)),
        }
    }
    if !hosts.iter().any(Host::is_default) {
        hosts.extend(Host::for_health_checks(&scope, cx));
    }
    protect_internal_headers(config, &mut hosts);
    let chains: Vec<_> = hosts.iter().map(Host::chains).collect();
    let placement = Placement::of(&chains, site.shares_listener, site.manager);
    let hosts = hosts.iter().zip(placement.hosts).map(|(host, filters)| {
        let wanted = host.name.unwrap_or(&site.listener);
        let mut resource = json!({
            "kind": "VirtualHost",
            "name": cx.output.name("VirtualHost", DEFAULT_NAMESPACE, wanted),
            "listeners": [site.listener],
        });
        host.write(filters, &mut resource);
        (host.origin, without_defaults(resource))
    });
    Routed {
        hosts: hosts.collect(),
        filters: placement.listener,
    }
}

fn account_for_config(config: Field<'_>) {
    config.same_all(&[
        "@type",
        "name",
        "metadata",
        "validate_clusters",
        "max_direct_response_body_size_bytes",
        "cluster_specifier_plugins",
    ]);
    let why = "these virtual hosts or routes are computed at run time, and are missing; write them \
               as VirtualHosts";
    drop_enabled(config, &["vhds", "route_specifiers"], Impact::Routing, why);
    let why = "Skein chooses the virtual host by the request's host; match this header in routes";
    drop_enabled(config, &["vhost_header"], Impact::Routing, why);
    let why = "`/admin;x` does not match a route for `/admin`; allow for `;` in the route's match";
    let parameters = ["ignore_path_parameters_in_path_matching"];
    drop_enabled(config, &parameters, Impact::Routing, why);
}

/// Envoy removes internal headers before routing, and Skein afterwards. If a condition reads one,
/// requests that have it are therefore refused.
fn protect_internal_headers(config: Field<'_>, hosts: &mut [Host<'_>]) {
    for field in config.list("internal_only_headers") {
        let name = field.text().unwrap_or_default().to_ascii_lowercase();
        let mut is_read = false;
        for host in &mut *hosts {
            is_read |= host.refuse_header_if_read(&name);
        }
        let (impact, why) = match is_read {
            true => (
                Impact::Security,
                "a condition reads this header, so requests that have it get a 403; match internal \
                 clients by `client_ips` instead",
            ),
            false => (
                Impact::Behavior,
                "the header is removed from all requests, including internal ones; give internal \
                 clients a listener of their own",
            ),
        };
        field.differs(impact, why);
    }
}
