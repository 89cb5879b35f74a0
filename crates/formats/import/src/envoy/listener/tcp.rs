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
    let [secure, plain] = [true, false].map(|is_tls| fallback(&chains, is_tls).and_then(target));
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
    } else if chains.iter().any(|chain| reads_client_hello(chain)) || secure != plain {
        passthrough(&chains, cx)?
    } else {
        json!({ "protocol": "tcp", "to": plain.ok_or(Lost)? })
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

fn passthrough<'a>(chains: &[&Chain<'a>], cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    let mut routed: Vec<_> = chains
        .iter()
        .filter(|chain| reads_client_hello(chain))
        .collect();
    // For the same name the first route wins, and Envoy prefers the chain with more conditions.
    routed.sort_by_key(|chain| chain.conditions.alpn.is_empty());
    if let Some(chain) = routed.first().filter(|it| !it.conditions.alpn.is_empty()) {
        let consequence = "the order of the routes decides among a client's protocols, and a \
                           client with none of them may get a less specific route";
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
    if let Some(plain) = fallback(chains, false).filter(|chain| chain.is_served()) {
        let consequence = "a tls_passthrough listener rejects clients without TLS, which this \
                           chain serves; give any such clients a `tcp` listener on another port";
        plain.field.differs(Routing, consequence);
    }
    let to = fallback(chains, true).and_then(target);
    if routes.is_empty() && to.is_none() {
        return Err(Lost);
    }
    Ok(json!({ "protocol": "tls_passthrough", "routes": routes, "to": to }))
}

/// The chain for connections, with or without TLS, that no name or protocol selects.
fn fallback<'c, 'a>(chains: &[&'c Chain<'a>], is_tls: bool) -> Option<&'c Chain<'a>> {
    let find = |condition| {
        let mut chains = chains.iter().copied();
        chains.find(|it| !reads_client_hello(it) && it.conditions.is_tls == condition)
    };
    find(Some(is_tls)).or_else(|| find(None))
}

fn target<'c>(chain: &'c Chain<'_>) -> Option<&'c Value> {
    proxy_of(&chain.action).map(|proxy| &proxy.to)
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
