//! The `http` block: a listener for each socket, and a virtual host for each server on it.

use std::collections::{HashMap, HashSet};

use proxy_config::Authority;
use serde_json::{Value, json};

use super::condition::{Paths, Region};
use super::context::Context;
use super::listen::{Socket, sockets};
use super::request::{Request, Site};
use super::route::Route;
use super::search::Search;
use super::syntax::Directive;
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::value::{unique, without_defaults};

/// The most combinations of locations and conditions in one server, besides one for each value of
/// a `map`.
const RUNS_MAX: usize = 5000;
/// So many conditions on one route show early that there will be more combinations.
const CONDITIONS_MAX: usize = 24;

pub(super) fn convert<'a>(http: &'a Directive, cx: &mut Context<'a>) -> Result<(), String> {
    let (mut hosts, mut positions) = (Vec::new(), HashMap::new());
    let mut limited = HashSet::new();
    for socket in sockets(http, cx) {
        if socket.rejects_all_handshakes() {
            cx.report(
                socket.default,
                Behavior,
                "every handshake on this port is rejected, so nothing listens on it",
            );
            continue;
        }
        let listener = listener(&socket, cx);
        let mut taken = HashSet::new();
        for &server in &socket.servers {
            let domains = domains(server, &socket, &mut taken, cx);
            if domains.is_empty() {
                continue;
            }
            let routes = routes(
                &Site {
                    socket: &socket,
                    listener: &listener,
                    server,
                    domains: &domains,
                },
                cx,
            )?;
            report_aliases(server, &routes, cx);
            let is_limited = routes
                .iter()
                .flat_map(filters)
                .any(|it| it["rate_limit"].is_object() && it["rate_limit"]["dry_run"] != true);
            let mut host = host(&domains, routes);
            std::mem::take(&mut cx.grading).finish(&mut host, &mut cx.findings);
            let position = *positions.entry(host.to_string()).or_insert(hosts.len());
            if position == hosts.len() {
                if is_limited && !limited.insert(&server.at) {
                    cx.report(server, Security, "the ports of this server need different routes, so each counts its limits separately");
                }
                hosts.push((server, host, Vec::new()));
            }
            hosts[position].2.push((server, listener["name"].clone()));
        }
        cx.add(socket.default, listener);
    }
    for (server, mut host, uses) in hosts {
        let wanted = host["domains"][0]
            .as_str()
            .filter(|it| *it != "*")
            .unwrap_or("default");
        let name = cx.output.name("VirtualHost", "default", wanted);
        host["name"] = json!(name);
        host["listeners"] = uses.iter().map(|(_, listener)| listener.clone()).collect();
        cx.hosts
            .extend(uses.iter().map(|(block, _)| (*block, name.clone())));
        cx.add(server, host);
    }
    for (location, _) in std::mem::take(&mut cx.internal)
        .into_values()
        .filter(|it| !it.1)
    {
        cx.report(
            location,
            Routing,
            "only X-Accel-Redirect leads to this internal location, and Skein does not follow it",
        );
    }
    Ok(())
}

fn filters(route: &Value) -> &[Value] {
    route["filters"].as_array().map_or(&[], Vec::as_slice)
}

/// The proxy refuses a file if an earlier route protects another of its paths.
fn report_aliases(server: &Directive, routes: &[Value], cx: &mut Context<'_>) {
    let is_guard = |it: &Value| it["compress"].is_null() && it["rate_limit"].is_null();
    let protects = |route: &Value| {
        route["respond"]["status"].as_u64() >= Some(400) || filters(route).iter().any(is_guard)
    };
    let mut later = routes.iter().skip_while(|it| !protects(it)).skip(1);
    if later.any(|it| it["files"].is_object()) {
        cx.report(
            server,
            Behavior,
            "a file gets a 403 if another of its paths is protected, as /a/ is for /a/index.html",
        );
    }
}

fn listener<'a>(socket: &Socket<'a>, cx: &mut Context<'a>) -> Value {
    let (mut listener, scope) = (socket.listener("http", cx), socket.scope(socket.default));
    let is_quic = (socket.has("quic") || socket.has("http3")) && scope.text("http3") != Some("off");
    listener["http3"] = json!(is_quic.then_some(true));
    listener["idle_timeout"] = json!(scope.duration("keepalive_timeout").filter(|it| it != "0s"));
    listener["head_timeout"] = json!(scope.duration("client_header_timeout"));
    listener["lenient_urls"] = json!(true);
    // nginx passes on what a client claims, unless the config replaces it.
    listener["untrusted_forwarded_headers"] = json!("keep");
    listener
}

/// The first server with a name gets it. Expressions are tried in the default server's host.
fn domains(
    server: &Directive,
    socket: &Socket<'_>,
    taken: &mut HashSet<String>,
    cx: &mut Context<'_>,
) -> Vec<String> {
    let mut domains = Vec::new();
    for directive in server.all("server_name") {
        if !std::ptr::eq(server, socket.default)
            && directive.args.iter().any(|it| it.starts_with('~'))
        {
            cx.report(directive, Behavior, "an expression is served by the default server's host, so both servers refuse the same unusual requests");
        }
        for name in directive
            .args
            .iter()
            .filter(|it| !matches!(it.as_str(), "" | "_") && !it.starts_with('~'))
        {
            let name = name.to_ascii_lowercase();
            let names = match name.strip_prefix('.') {
                Some(bare) => vec![bare.to_owned(), format!("*{name}")],
                None => vec![name],
            };
            // nginx ignores all of `.name` if either half is taken.
            if names.iter().any(|it| taken.contains(it)) {
                continue;
            }
            for name in names {
                if name == "*"
                    || name.parse::<Authority>().is_err()
                    || (name.contains(':') && !name.ends_with(']'))
                {
                    let impact = if name.starts_with('$') {
                        Routing
                    } else {
                        Behavior
                    };
                    cx.report(
                        directive,
                        impact,
                        &format!("{name} is not a host name, and is left out"),
                    );
                } else if taken.insert(name.clone()) {
                    domains.push(name);
                }
            }
        }
    }
    domains.extend(std::ptr::eq(server, socket.default).then(|| "*".to_owned()));
    domains
}

/// The result of one run of the search.
struct Run {
    region: Region,
    route: Value,
    /// What can replace the expression in the route's `rewrite` or `redirect`.
    path_prefix: Option<String>,
}

fn routes<'a>(site: &Site<'_, 'a>, cx: &mut Context<'a>) -> Result<Vec<Value>, String> {
    let (mut search, mut routes) = (Search::new(), Vec::<Run>::new());
    let mut runs = 0;
    while runs < RUNS_MAX + cx.table_values {
        runs += 1;
        let Route { fields, path, .. } = Request::run(site, &mut search, cx);
        let route = without_defaults(fields);
        cx.spend(1000 + 4 * route.to_string().len())?;
        if search.region.others.len() > CONDITIONS_MAX {
            break;
        }
        // A test that made no difference needs no route.
        while routes
            .pop_if(|last| last.route == route && search.region.covers(&last.region))
            .is_some()
        {}
        routes.push(Run {
            region: search.region.clone(),
            route,
            path_prefix: path.to_path_prefix(search.region.paths.start()),
        });
        if !search.advance() {
            return Ok(with_matches(routes));
        }
    }
    Err(format!(
        "the server at {} has more than {RUNS_MAX} combinations of locations and conditions",
        site.server.at
    ))
}

fn with_matches(runs: Vec<Run>) -> Vec<Value> {
    let (mut all, mut taken) = (Vec::new(), HashSet::new());
    for mut run in runs {
        let conditions = run
            .region
            .to_match(|path| taken.contains(&json!({"path": path})));
        if let (Paths::Prefix(_), Some(prefix)) = (&run.region.paths, &run.path_prefix)
            && conditions.get("path_regex").is_none()
        {
            for field in ["rewrite", "redirect"] {
                if let Some(change) = run.route.get_mut(field) {
                    change["path_prefix"] = json!(prefix);
                    change["path_regex"] = Value::Null;
                }
            }
        }
        if taken.insert(conditions.clone())
            && let Value::Object(mut fields) = run.route
        {
            fields.shift_insert(0, "match".to_owned(), conditions);
            all.push(without_defaults(fields.into()));
        }
    }
    all
}

/// Takes the host's filters out of the routes. Routes with the same limit must share its counters.
fn shared_filters(routes: &mut [Value]) -> Vec<Value> {
    let own = |route: &Value| filters(route).to_vec();
    let mut shared = unique(
        routes
            .iter()
            .flat_map(own)
            .filter(|it| it.get("rate_limit").is_some()),
    );
    let uses = |filter: &Value| {
        routes
            .iter()
            .filter(|it| {
                it["filters"]
                    .as_array()
                    .is_some_and(|it| it.contains(filter))
            })
            .count()
    };
    shared.retain(|it| uses(it) > 1);
    shared.extend(
        routes
            .iter()
            .take(1)
            .flat_map(own)
            .filter(|it| it.get("compress").is_some() && uses(it) == routes.len()),
    );
    for route in routes {
        let filters = own(route);
        route["skip_filters"] = shared
            .iter()
            .filter(|it| !filters.contains(it))
            .map(|it| it["name"].clone())
            .collect();
        route["filters"] = filters
            .into_iter()
            .filter(|it| !shared.contains(it))
            .collect();
    }
    shared
}

/// Moves what the routes share to the host.
fn host(domains: &[String], mut routes: Vec<Value>) -> Value {
    let shared = shared_filters(&mut routes);
    let mut lift = |pointer: &str| {
        let first = routes.first()?.pointer(pointer)?.clone();
        routes
            .iter()
            .all(|it| it.pointer(pointer) == Some(&first))
            .then_some(())?;
        routes
            .iter_mut()
            .filter_map(|it| it.pointer_mut(pointer))
            .for_each(|it| *it = Value::Null);
        Some(first)
    };
    let (response, pages) = (lift("/headers/response"), lift("/error_pages"));
    let buffers = unique(
        routes
            .iter()
            .filter(|it| it["to"].is_string())
            .map(|it| it["buffering"].clone()),
    );
    let buffering = buffers.first().filter(|_| buffers.len() == 1);
    for route in &mut routes {
        if buffering.is_some() {
            route["buffering"] = Value::Null;
        }
        route["headers"] = without_defaults(route["headers"].take());
        *route = without_defaults(route.take());
        // Without the field, Skein allows every upgrade.
        if route["to"].is_string() && route["upgrades"].is_null() {
            route["upgrades"] = json!([]);
        }
    }
    json!({
        "kind": "VirtualHost", "name": null, "listeners": null, "domains": domains,
        "escaped_slashes": "keep", "buffering": buffering,
        "filters": (!shared.is_empty()).then_some(shared),
        "headers": response.map(|it| json!({"response": it})),
        "error_pages": pages, "routes": routes,
    })
}
