//! An HTTP listener and its virtual hosts, from one or several connection managers.

use proxy_config::DEFAULT_NAMESPACE;
use serde_json::{Value, json};

use super::chain::{Action, Chain};
use super::domains::Claims;
use super::manager::Manager;
use super::merge::Merged;
use crate::envoy::context::Context;
use crate::envoy::read::{Read, extend};
use crate::envoy::routes::{self, Site};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};

/// Returns the fields of the Listener `name`, and appends its VirtualHosts to `hosts`.
pub(super) fn convert<'a>(
    merged: &Merged<'a>,
    name: &str,
    port: u64,
    hosts: &mut Vec<(Field<'a>, Value)>,
    cx: &mut Context<'a, '_>,
) -> Value {
    let mut chains: Vec<_> = merged
        .chains
        .iter()
        .filter(|it| !merged.denies_by_source(it))
        .collect();
    let shares_listener = chains.len() > 1;
    let mut claims = Claims::new(chains.iter().flat_map(|it| &it.conditions.server_names));
    let has_fallback = merged.served().any(|chain| {
        chain
            .conditions
            .server_names
            .iter()
            .all(|it| it.starts_with('*'))
    });
    chains.sort_by_key(|chain| !chain.is_served());
    let mut filters = merged.filters();
    for chain in chains {
        let names = &chain.conditions.server_names;
        if let Action::Http(manager) = &chain.action {
            let site = Site {
                manager: manager.field,
                route_config: route_config(manager, cx),
                listener: name.to_owned(),
                tls: chain.tls.is_some(),
                shares_listener,
                port: Some(port),
                trusts_forwarded_for: manager.trusts_forwarded_for(),
            };
            let mut routed = routes::convert(&site, cx);
            if shares_listener {
                claims.narrow(names, &mut routed.hosts);
                report_selection(chain);
            }
            filters.append(&mut routed.filters);
            hosts.append(&mut routed.hosts);
        }
        // The hosts of a less specific chain must not serve this chain's names.
        let rest = claims.claim_rest(names);
        if shares_listener && !rest.is_empty() && (has_fallback || !chain.is_served()) {
            hosts.push((
                chain.field,
                refusing_host(&rest, if chain.is_served() { 404 } else { 503 }, cx),
            ));
        }
    }
    let settings = |action: &Action<'_>| match action {
        Action::Http(manager) => manager.settings(port),
        Action::Tcp(_) | Action::Refuse => Value::Null,
    };
    merged.report_other_settings(settings);
    let mut body = json!({ "protocol": "http", "tls": merged.tls() });
    extend(&mut body, settings(&merged.primary().action));
    extend(&mut body, json!({ "filters": filters }));
    body
}

fn report_selection(chain: &Chain<'_>) {
    if let Some(names) = chain.field.at("filter_chain_match.server_names") {
        names.differs(
            Behavior,
            "the server name selects the certificate, and the Host header the routes",
        );
    }
}

fn refusing_host(domains: &[String], status: u16, cx: &mut Context<'_, '_>) -> Value {
    json!({
        "kind": "VirtualHost",
        "name": cx.output.name("VirtualHost", DEFAULT_NAMESPACE, &domains[0]),
        "listeners": [],
        "domains": domains,
        "routes": [{ "respond": { "status": status } }],
    })
}

/// The manager's routes, inline or from an RDS file.
fn route_config<'a>(manager: &Manager<'a>, cx: &mut Context<'a, '_>) -> Option<Field<'a>> {
    manager.field.drop_all(&[(
        "scoped_routes",
        Routing,
        "not supported, so every request gets a 404",
    )]);
    let Some(rds) = manager.field.get("rds") else {
        return manager.field.get("route_config");
    };
    let name = rds.text_of("route_config_name").unwrap_or_default();
    let found = cx.route_configs.get(name);
    rds.same_all(&["config_source"]);
    if found.is_none() {
        let consequence = format!(
            "the input has no route configuration {name:?}, so every request gets a 404; pass the \
             RDS file that defines it too"
        );
        rds.dropped(Routing, &consequence);
    }
    found
}
