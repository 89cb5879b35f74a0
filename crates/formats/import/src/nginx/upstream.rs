//! Clusters, from `upstream` blocks and from the addresses in `proxy_pass`.

use std::time::Duration;

use proxy_config::Address;
use serde_json::{Value, json};

use super::context::Context;
use super::syntax::{Directive, Scope, parse_time};
use crate::finding::Impact::{Behavior, Routing};
use crate::value::{duration, unique, without_defaults};

/// nginx has no limit for an upstream, whereas Skein's default is 1,024.
const CONNECTIONS: u32 = 65_536;

/// The target of a `proxy_pass` or `grpc_pass`.
pub(super) struct Upstream<'a> {
    pub(super) pass: &'a Directive,
    /// The name of an `upstream` block, or an address.
    pub(super) authority: String,
    pub(super) is_tls: bool,
}

impl<'a> Upstream<'a> {
    pub(super) fn is_grpc(&self) -> bool {
        self.pass.name == "grpc_pass"
    }

    /// The name of a directive of the same module.
    pub(super) fn setting(&self, suffix: &str) -> String {
        self.pass.name.replace("pass", suffix)
    }

    pub(super) fn block(&self, scope: &Scope<'a>) -> Option<&'a Directive> {
        scope
            .all("upstream")
            .into_iter()
            .find(|it| it.arg(0).eq_ignore_ascii_case(&self.authority))
    }

    /// `$proxy_host`.
    pub(super) fn host(&self) -> &str {
        match &*self.authority {
            socket if socket.starts_with("unix:") => "localhost",
            host => host.trim_end_matches(if self.is_tls { ":443" } else { ":80" }),
        }
    }

    /// Adds the cluster unless there is an equal one, and returns its name.
    pub(super) fn cluster(
        &self,
        scope: &Scope<'a>,
        cx: &mut Context<'a>,
    ) -> Result<String, String> {
        let block = self.block(scope);
        let settings = json!({
            "http": self.is_grpc().then_some("h2"),
            "tls": self.is_tls.then(|| self.tls(scope, cx)).transpose()?,
            "proxy_protocol": scope.is_on("proxy_protocol").then_some("v1"),
            "connect_timeout": scope.duration(&self.setting("connect_timeout")),
            "limits": {"connections": CONNECTIONS, "requests": self.is_grpc().then_some(CONNECTIONS)},
        });
        let key = format!("{} {:?} {settings}", self.authority, block.map(|it| &it.at));
        if let Some(name) = cx.cluster_names.get(&key) {
            return Ok(name.clone());
        }
        let given = cx
            .options
            .cluster_endpoints
            .iter()
            .filter(|it| it.0 == self.authority);
        let given = Vec::from_iter(given.map(|it| it.1.clone()));
        let mut members = match block {
            Some(block) => members(block, cx)?,
            None => {
                json!({"endpoints": [address(&self.authority, if self.is_tls { 443 } else { 80 })?]})
            }
        };
        if !given.is_empty() {
            members["endpoints"] = json!(given);
        } else if block.is_none()
            && !self.authority.contains(['.', ':'])
            && self.authority != "localhost"
        {
            cx.report(
                self.pass,
                Behavior,
                &format!(
                    "no `upstream` is named {}, so it is taken as a DNS name",
                    self.authority
                ),
            );
        }
        let name = cx.output.name("Cluster", "default", &self.authority);
        let parts = [json!({"kind": "Cluster", "name": name}), members, settings];
        let fields = parts
            .iter()
            .filter_map(Value::as_object)
            .flat_map(Clone::clone);
        cx.clusters
            .push((block.unwrap_or(self.pass), Value::Object(fields.collect())));
        cx.cluster_names.insert(key, name.clone());
        Ok(name)
    }

    fn tls(&self, scope: &Scope<'a>, cx: &mut Context<'a>) -> Result<Value, String> {
        let file = |name| {
            scope
                .text(&self.setting(name))
                .map(|it| cx.loader.absolute(it))
        };
        let verifies = scope.is_on(&self.setting("ssl_verify"));
        let name = scope
            .text(&self.setting("ssl_name"))
            .filter(|it| *it != "$proxy_host");
        let name = name.or_else(|| self.block(scope).filter(|_| verifies).map(|it| it.arg(0)));
        let is_automatic = matches!(name, Some("$host" | "$http_host"));
        if !is_automatic && name.is_some_and(|it| it.contains('$')) {
            return Err("the upstream's TLS name has a variable".to_owned());
        }
        let tls = json!({
            "trusted_ca": file("ssl_trusted_certificate"),
            "sni": name.filter(|_| !is_automatic),
            "auto_sni": is_automatic,
            "certificate": file("ssl_certificate").map(|chain| json!({"certificate_chain": chain, "private_key": file("ssl_certificate_key")})),
        });
        if !verifies {
            let server = self.block(scope).and_then(|it| it.get("server"));
            let host = server
                .map_or(&*self.authority, |it| it.arg(0))
                .split(':')
                .next()
                .unwrap_or_default();
            let is_public = host.rsplit_once('.').is_some_and(|(_, top)| {
                top.starts_with(char::is_alphabetic)
                    && !["local", "internal", "lan", "svc"].contains(&top)
            });
            cx.report(self.pass, if is_public { Behavior } else { Routing },
                "Skein always verifies the upstream's certificate; for a private one, set `tls.trusted_ca` or `tls.pinned_sha256` in the Cluster");
        }
        Ok(without_defaults(tls))
    }
}

fn address(text: &str, default_port: u16) -> Result<String, String> {
    let text = match text.contains(':') && !text.ends_with(']') {
        true => text.to_owned(),
        false => format!("{text}:{default_port}"),
    };
    // Linux connects to the loopback address in its place.
    let text = text
        .strip_prefix("0.0.0.0:")
        .map(|port| format!("127.0.0.1:{port}"))
        .unwrap_or(text);
    text.parse::<Address>().map_err(|it| it.to_string())?;
    Ok(text)
}

fn members(block: &Directive, cx: &mut Context<'_>) -> Result<Value, String> {
    let servers = Vec::from_iter(block.all("server").filter(|it| !it.has("down")));
    cx.spend(servers.len().pow(2))?;
    let Some(first) = servers.first().filter(|_| !block.is_closed) else {
        return Err(format!(
            "the upstream {} has no usable server",
            block.arg(0)
        ));
    };
    let mut endpoints = Vec::new();
    for server in &servers {
        let known = ["weight", "backup", "max_fails", "fail_timeout", "resolve"];
        for name in server
            .args
            .iter()
            .skip(1)
            .filter_map(|it| it.split('=').next())
            .filter(|it| !known.contains(it))
        {
            let impact = if matches!(name, "max_conns" | "slow_start") {
                Behavior
            } else {
                Routing
            };
            cx.report(server, impact, &format!("`{name}` is not converted"));
        }
        if ejection(server) != ejection(first) {
            cx.report(
                server,
                Behavior,
                "`max_fails` and `fail_timeout` of the first server apply to all",
            );
        }
        let address = address(server.arg(0), 80)?;
        endpoints.push(
            match (number(server, "weight"), server.has("backup").then_some(1)) {
                (None, None) => json!(address),
                (weight, priority) => {
                    json!({"address": address, "weight": weight, "priority": priority})
                }
            },
        );
    }
    let policies = [
        ("least_conn", "least_request"),
        ("ip_hash", "ip_hash"),
        ("hash", "maglev"),
        ("random", "random"),
    ];
    let balance = policies
        .iter()
        .find(|it| block.get(it.0).is_some())
        .map_or("round_robin", |it| it.1);
    let mut cluster = json!({"endpoints": unique(endpoints), "balance": balance});
    if let (failures @ 1.., Some(time)) = ejection(first)
        && servers.len() > 1
        && !time.is_zero()
    {
        cluster["outlier"] = json!({
            "consecutive_5xx": 0, "success_rate": false, "split_external_local_origin_errors": true,
            "consecutive_local_origin_failure": failures, "max_ejection_percent": 100,
            "base_ejection_time": duration(time), "max_ejection_time": duration(time),
        });
        cluster["panic_threshold"] = json!(1);
    }
    if servers.iter().any(|it| it.has("backup")) {
        cluster["overprovisioning_factor"] = json!(1000);
    }
    Ok(cluster)
}

fn number(server: &Directive, name: &str) -> Option<u32> {
    server.parameter(name)?.parse().ok()
}

/// `max_fails` and `fail_timeout`.
fn ejection(server: &Directive) -> (u32, Option<Duration>) {
    let time = server.parameter("fail_timeout").unwrap_or("10s");
    (number(server, "max_fails").unwrap_or(1), parse_time(time))
}
