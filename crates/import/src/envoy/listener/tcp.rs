//! TCP listeners: plain, behind TLS, or selected by the ClientHello.

use proxy_config::DEFAULT_NAMESPACE;
use serde_json::{Value, json};

use super::chain::{Action, Chain};
use super::merge::Merged;
use super::tcp_proxy::TcpProxy;
use crate::envoy::context::Context;
use crate::envoy::read::{Lost, compact, extend};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};

fn proxy_of<'c>(action: &'c Action<'_>) -> Option<&'c TcpProxy> {
    match action {
        Action::Tcp(proxy) => Some(proxy),
        Action::Http(_) | Action::Refuse => None,
    }
}

/// The fields of a Listener whose primary chain is a TCP proxy.
pub(super) fn convert<'a>(merged: &Merged<'a>, cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    let primary = proxy_of(&merged.primary().action).ok_or(Lost)?;
    let chains: Vec<_> = merged
        .chains
        .iter()
        .filter(|it| !merged.denies_by_source(it))
        .collect();
    let mut body = if !merged.is_plain_tcp() {
        // A name whose chain is refused would reach the target of the chain without names.
        let serves_any_name = merged
            .served()
            .any(|it| it.conditions.server_names.is_empty());
        if serves_any_name
            && chains
                .iter()
                .any(|it| !it.is_served() && !it.conditions.server_names.is_empty())
        {
            return Err(Lost);
        }
        json!({ "protocol": "tcp", "tls": merged.tls(), "to": primary.to })
    } else if chains.iter().any(|chain| reads_client_hello(chain)) {
        passthrough(&chains, cx)
    } else {
        json!({ "protocol": "tcp", "to": default_target(&chains).ok_or(Lost)? })
    };
    merged.report_other_settings(|action| json!(proxy_of(action).map(|it| &it.idle_timeout)));
    extend(
        &mut body,
        json!({ "idle_timeout": primary.idle_timeout, "filters": merged.filters() }),
    );
    Ok(body)
}

fn reads_client_hello(chain: &Chain<'_>) -> bool {
    !chain.conditions.server_names.is_empty() || !chain.conditions.alpn.is_empty()
}

fn passthrough<'a>(chains: &[&Chain<'a>], cx: &mut Context<'a, '_>) -> Value {
    let mut routed: Vec<_> = chains
        .iter()
        .filter(|chain| reads_client_hello(chain))
        .collect();
    // For the same name the first route wins, and Envoy prefers the chain with more conditions.
    routed.sort_by_key(|chain| chain.conditions.alpn.is_empty());
    if let Some(chain) = routed.first().filter(|it| !it.conditions.alpn.is_empty()) {
        let consequence = "the order of the routes decides among a client's protocols, and a \
                           client with none of them gets a less specific route instead of being closed";
        chain.field.differs(Behavior, consequence);
    }
    let mut refused = None;
    let mut routes = Vec::new();
    for chain in routed {
        let to = match proxy_of(&chain.action) {
            Some(proxy) => proxy.to.clone(),
            None => json!(refused.get_or_insert_with(|| add_empty_cluster(chain.field, cx))),
        };
        let conditions = &chain.conditions;
        let conditions =
            compact(json!({ "server_names": conditions.server_names, "alpn": conditions.alpn }));
        routes.push(json!({ "match": conditions, "to": to }));
    }
    json!({ "protocol": "tls_passthrough", "routes": routes, "to": default_target(chains) })
}

/// The target of connections that no name or protocol selects. Skein has one, with or without TLS.
fn default_target<'c>(chains: &[&'c Chain<'_>]) -> Option<&'c Value> {
    let find = |is_tls| {
        chains
            .iter()
            .find(|it| !reads_client_hello(it) && it.conditions.is_tls == is_tls)
    };
    let (secure, plain) = (
        find(Some(true)).or_else(|| find(None)),
        find(Some(false)).or_else(|| find(None)),
    );
    let target = |chain: &&'c Chain<'_>| proxy_of(&chain.action).map(|proxy| &proxy.to);
    match (secure, plain) {
        (None, None) => None,
        (Some(secure), Some(plain)) if target(secure) == target(plain) => target(secure),
        (Some(secure), None) => {
            secure
                .field
                .differs(Behavior, "clients without TLS are forwarded too");
            target(secure)
        }
        (_, Some(plain)) => {
            let consequence = "clients without TLS cannot be told from those with an unknown \
                               server name, so both are refused; give them a port each";
            plain.field.differs(Routing, consequence);
            None
        }
    }
}

/// Adds a cluster without endpoints, for connections that must not reach another route.
fn add_empty_cluster(origin: Field<'_>, cx: &mut Context<'_, '_>) -> String {
    let name = cx.output.name("Cluster", DEFAULT_NAMESPACE, "not-imported");
    cx.output.add(
        origin,
        json!({ "kind": "Cluster", "name": name, "service": name }),
    );
    name
}
