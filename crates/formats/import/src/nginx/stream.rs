//! `stream` blocks: TCP, UDP, and TLS that is routed by its server name.

use serde_json::{Value, json};

use super::access;
use super::context::Context;
use super::listen::{Socket, sockets};
use super::syntax::{Directive, SCRIPT, Scope};
use super::upstream::Upstream;
use crate::finding::Impact::Routing;

pub(super) fn convert<'a>(stream: &'a Directive, cx: &mut Context<'a>) {
    for socket in sockets(stream, cx) {
        match listener(&socket, cx) {
            Ok(listener) => cx.add(socket.default, listener),
            Err(error) => cx.report(
                socket.default,
                Routing,
                &format!("{error}; nothing listens here"),
            ),
        }
    }
}

fn listener<'a>(socket: &Socket<'a>, cx: &mut Context<'a>) -> Result<Value, String> {
    let scope = socket.scope(socket.default);
    let is_plain = !scope.is_closed()
        && socket.servers.len() == 1
        && scope.get(SCRIPT).is_none()
        && scope.get("listen").is_some();
    let pass = scope
        .get("proxy_pass")
        .filter(|_| is_plain)
        .ok_or("only a single server with `listen` and `proxy_pass` is converted")?;
    let map = scope
        .all("map")
        .into_iter()
        .find(|it| it.args == ["$ssl_preread_server_name", pass.arg(0)] && !it.is_closed);
    let protocol = match map {
        Some(_) => "tls_passthrough",
        None if socket.has("udp") => "udp",
        None => "tcp",
    };
    let mut listener = socket.listener(protocol, cx);
    if socket.is_tls
        && scope.unless_off("ssl_verify_client").is_some()
        && listener["tls"]["client_certificate"].is_null()
    {
        return Err("client certificates can only be verified by a CA".to_owned());
    }
    let mut routes = Vec::new();
    for entry in map
        .map_or(&[][..], Directive::children)
        .iter()
        .filter(|it| !it.arg(0).is_empty())
    {
        let to = cluster(pass, entry.arg(0), &scope, cx)?;
        match (&*entry.name, entry.name.strip_prefix('.')) {
            ("default", _) => listener["to"] = json!(to),
            (name, Some(bare)) => routes
                .push(json!({"match": {"server_names": [bare, format!("*{name}")]}, "to": to})),
            (name, None) => routes.push(json!({"match": {"server_names": [name]}, "to": to})),
        }
    }
    match map {
        Some(_) => listener["routes"] = json!(routes),
        None => listener["to"] = json!(cluster(pass, pass.arg(0), &scope, cx)?),
    }
    listener["idle_timeout"] = json!(scope.duration("proxy_timeout").as_deref().unwrap_or("10m"));
    listener["filters"] = json!(access::filter(&scope)?.map(|it| [it]));
    for limit in scope.all("limit_conn") {
        let is_by_client = |it: &&Directive| {
            it.arg(0).ends_with("remote_addr")
                && it.arg(1).starts_with(&format!("zone={}:", limit.arg(0)))
        };
        let max = limit
            .arg(1)
            .parse::<u32>()
            .ok()
            .filter(|_| scope.all("limit_conn_zone").iter().any(is_by_client));
        listener["connections_per_client"] =
            json!({"max": max.ok_or("connections can be limited only by the client's address")?});
    }
    Ok(listener)
}

fn cluster<'a>(
    pass: &'a Directive,
    target: &str,
    scope: &Scope<'a>,
    cx: &mut Context<'a>,
) -> Result<String, String> {
    let upstream = Upstream {
        pass,
        authority: target.to_owned(),
        is_tls: scope.is_on("proxy_ssl"),
    };
    let hash = upstream.block(scope).and_then(|it| it.get("hash"));
    if let Some(hash) = hash.filter(|it| !it.arg(0).ends_with("remote_addr")) {
        cx.report(
            hash,
            Routing,
            "connections are hashed by the client's address",
        );
    }
    upstream.cluster(scope, cx)
}
