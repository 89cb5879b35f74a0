//! TCP, TLS passthrough and UDP listeners.

use std::collections::BTreeSet;
use std::time::Duration;

use proxy_config::compiled::{
    Defaults, Listener, Split, TcpListener, TlsPassthrough, TlsRoute, UdpListener,
};
use proxy_config::filter::FilterKind;
use proxy_config::{Domain, Kind};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::json::{duration, extension, merged};
use crate::{access_log, filter, route};

/// What the filter chains of a listener share.
struct Proxy {
    /// The filters before the proxy.
    guards: Vec<Value>,
    /// The fields of the `TcpProxy`, other than its target.
    fields: Value,
}

impl Proxy {
    fn new(
        listener: &Listener,
        idle_timeout: Option<Duration>,
        defaults: &Defaults,
        cx: &mut Context<'_>,
    ) -> Result<Self, Refusal> {
        let stat_prefix = listener.name.to_string();
        let mut guards = Vec::new();
        for config in listener.filters().iter() {
            let FilterKind::Authorize(rules) = &config.kind else {
                return Err(Refusal::new(
                    "filters",
                    "only `authorize` applies to connections",
                ));
            };
            let fields = merged(json!({"stat_prefix": stat_prefix}), filter::rbac(rules)?);
            let kind = "filters.network.rbac.v3.RBAC";
            guards.push(extension("envoy.filters.network.rbac", kind, fields));
        }
        let fields = json!({
            "stat_prefix": stat_prefix,
            "idle_timeout": duration(idle_timeout.unwrap_or_default()),
            "access_log": access_log::translate(listener, &defaults.access_logs, cx),
        });
        Ok(Self { guards, fields })
    }

    fn filters(&self, to: &Split) -> Result<Value, Refusal> {
        let fields = merged(self.fields.clone(), route::targets(to, |_| Ok(None))?);
        let proxy = extension(
            "envoy.filters.network.tcp_proxy",
            "filters.network.tcp_proxy.v3.TcpProxy",
            merged(fields, json!({"hash_policy": source_hash(to, json!({}))})),
        );
        Ok(self.guards.iter().cloned().chain([proxy]).collect())
    }
}

fn source_hash(to: &Split, value: Value) -> Option<Value> {
    let is_hashing = to.targets.iter().any(|it| it.cluster.balance.is_hashing());
    is_hashing.then(|| json!([{"source_ip": value}]))
}

pub(super) fn chain(
    listener: &Listener,
    settings: &TcpListener,
    defaults: &Defaults,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let TcpListener {
        to,
        filters: _,
        idle_timeout,
    } = settings;
    let proxy = Proxy::new(listener, *idle_timeout, defaults, cx)?;
    Ok(json!({"filters": proxy.filters(to)?}))
}

/// Envoy does not try a less specific name if the ALPN fails to match, so each name also gets the
/// chains of the routes that Skein would try next.
pub(super) fn passthrough(
    listener: &Listener,
    settings: &TlsPassthrough,
    defaults: &Defaults,
    cx: &mut Context<'_>,
) -> Result<Vec<Value>, Refusal> {
    let TlsPassthrough {
        routes,
        to,
        filters: _,
        idle_timeout,
    } = settings;
    let proxy = Proxy::new(listener, *idle_timeout, defaults, cx)?;
    let at = Place::new(Kind::Listener, &listener.name);
    // A chain without filters closes its connections.
    let mut chain = |matches: Value, to: &Split| {
        let effect = "Envoy closes the connections that would go there";
        let filters = proxy.filters(to);
        let filters = filters.inspect_err(|refusal| cx.report(at.refusal(refusal, effect)));
        json!({"filter_chain_match": matches, "filters": filters.ok()})
    };
    let (mut chains, mut names_seen) = (Vec::new(), BTreeSet::new());
    let names = routes.routes().iter().flat_map(|it| &it.server_names);
    for name in names.chain([&Domain::Any]) {
        if !names_seen.insert(name.to_string()) {
            continue;
        }
        let matches = match name {
            Domain::Any => json!({"transport_protocol": "tls"}),
            _ => json!({"server_names": [name.to_string()]}),
        };
        let (mut protocols_seen, mut otherwise) = (BTreeSet::new(), to.as_ref());
        for route in candidates(routes.routes(), name) {
            if route.alpn.is_empty() {
                otherwise = Some(&route.to);
                break;
            }
            let protocols = route.alpn.iter().filter(|it| protocols_seen.insert(*it));
            let protocols: Vec<_> = protocols.collect();
            if !protocols.is_empty() {
                let alpn = json!({"application_protocols": protocols});
                chains.push(chain(merged(matches.clone(), alpn), &route.to));
            }
        }
        chains.extend(otherwise.map(|to| chain(matches, to)));
    }
    chains.extend(to.as_ref().map(|to| chain(Value::Null, to)));
    Ok(chains)
}

/// The routes that Skein tries for the server names that match `name` best, in order.
fn candidates<'a>(routes: &'a [TlsRoute], name: &Domain) -> Vec<&'a TlsRoute> {
    let text = name.to_string();
    let specificity = |own: &Domain| match own {
        Domain::Exact(_) => (own == name).then_some(usize::MAX),
        Domain::Suffix(suffix) => text.ends_with(&**suffix).then_some(suffix.len()),
        Domain::Prefix(_) | Domain::Any => None,
    };
    let rank = |route: &TlsRoute| match route.server_names.is_empty() {
        true => Some(0),
        false => route.server_names.iter().filter_map(specificity).max(),
    };
    let mut found: Vec<_> = routes.iter().filter(|it| rank(it).is_some()).collect();
    found.sort_by_key(|route| std::cmp::Reverse(rank(route)));
    found
}

/// The fields of a UDP `Listener`, other than its name and address.
pub(super) fn udp(listener: &Listener, settings: &UdpListener) -> Result<Value, Refusal> {
    let UdpListener {
        to,
        filters,
        idle_timeout,
    } = settings;
    if !filters.is_empty() {
        return Err(Refusal::new("filters", "Envoy has no RBAC filter for UDP"));
    }
    let target = route::targets(to, |_| Ok(None))?;
    if target["cluster"].is_null() || !target["metadata_match"].is_null() {
        let reason = "Envoy's UDP proxy supports neither weights nor subsets";
        return Err(Refusal::new("to", reason));
    }
    let route = json!({"cluster": target["cluster"]});
    let action = extension("route", "filters.udp.udp_proxy.v3.Route", route);
    let fields = json!({
        "stat_prefix": listener.name.to_string(),
        // Envoy cannot disable this timeout.
        "idle_timeout": duration(idle_timeout.unwrap_or(Duration::MAX)),
        "hash_policies": source_hash(to, json!(true)),
        "matcher": {"on_no_match": {"action": action}},
    });
    let kind = "filters.udp.udp_proxy.v3.UdpProxyConfig";
    Ok(
        json!({"listener_filters": [extension("envoy.filters.udp_listener.udp_proxy", kind, fields)]}),
    )
}
