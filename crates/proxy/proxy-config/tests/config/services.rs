//! Services: their clusters, routes, targets and registrations.

mod ports;

use std::collections::BTreeMap;
use std::sync::Arc;

use model::ConfigRevision;
use proptest::prelude::*;
use proxy_config::compiled::{CompiledConfig, Instance, Labels, ServiceProtocol, UnixUser};
use proxy_config::{
    Change, Compiled, ConfigSet, Kind, Registration, Registry, Selection, SelectorTerms,
    check_registration, compile, parse_documents, registration_key, validate_config,
};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};
use proxy_inspect::graph::graph;

use crate::{BASE, compiled, named, node, routed, set, texts, with, without};

const API: &str = "{kind: Service, name: api}";
const DB: &str = "{kind: Service, name: db, protocol: tcp, ports: [5432]}";
const CANARY: &str = "{kind: VirtualHost, name: canary, domains: [api.skein], routes: [{to: [
  {service: api, subset: {version: v1}, weight: 9}, {service: api, subset: {version: v2}}]}]}";

fn documents(all: &[&str]) -> ConfigSet {
    set(&all.join("\n---\n"))
}

/// The errors of parsing, or else of linking, on one line each.
fn errors(all: &[&str]) -> String {
    let resources = parse_documents("in.yaml", &all.join("\n---\n"));
    let linked = resources.and_then(|all| validate_config(&all.into_iter().collect()));
    texts(&linked.err().unwrap_or_default()).join("\n")
}

fn next(set: &ConfigSet, previous: &Compiled) -> Compiled {
    compile(set, &node("n1", &[]), Some(previous), ConfigRevision(2))
}

/// The virtual host that routes service calls for `host`.
fn routed_by(config: &CompiledConfig, host: &str) -> Option<String> {
    let found = config.services.router().virtual_host(host)?;
    Some(found.name().to_string())
}

#[test]
fn a_service_needs_no_field_and_every_node_can_call_it() {
    let config = compiled(&documents(&[
        API,
        DB,
        "{kind: Service, namespace: shop, name: cart, protocol: grpc, nodes: [n2], user: 1000}",
    ]))
    .config;
    let api = config.services.by_host("API.skein.:8080").unwrap();
    assert_eq!(
        (api.protocol, &*api.ports),
        (ServiceProtocol::Http, &[80][..])
    );
    assert!(api.outbound.prefer_zone && api.local.service.is_none());
    assert_eq!(&*api.outbound.key, "default/service:api");
    assert_eq!(config.clusters.len(), 6);

    let cart = config.services.by_host("cart.shop.skein").unwrap();
    assert_eq!(cart.protocol, ServiceProtocol::Http2);
    assert_eq!(cart.user, Some(UnixUser::Id(1000)));
    let allows = |name: &str| cart.allows_node(&name.parse().unwrap(), &BTreeMap::new());
    assert!(allows("n2") && !allows("n1"));

    for host in ["api.skein", "api.default.skein:81"] {
        assert_eq!(routed_by(&config, host).unwrap(), "service:api");
    }
    for host in ["cart.skein", "db.skein", "x.api.skein", "example.com"] {
        assert_eq!(routed_by(&config, host), None, "{host}");
    }
    let default = config.services.router().virtual_host("api.skein").unwrap();
    let route = default.route_at(0).unwrap();
    assert!(route.limits.timeout.is_none() && route.retry.times > 0);
    assert!(route.upgrades.protocol("websocket").is_some() && !route.upgrades.connect());
}

#[test]
fn static_instances_are_on_their_node_or_on_all_that_may_run_the_service() {
    let config = compiled(&set(
        "{kind: Service, name: api, nodes: {tier: app}, instances: [
        {address: 'unix:/run/api.sock'}, {address: '127.0.0.1:8000', node: n2}]}",
    ))
    .config;
    let api = config.services.get(&named("api")).unwrap();
    let count = |name, labels: &[&str]| {
        let node = node(name, labels);
        api.static_instances_on(&node.node, &node.labels).count()
    };
    assert_eq!(count("n1", &["tier=app"]), 1);
    assert_eq!(count("n2", &["tier=app"]), 2);
    assert_eq!(count("n2", &[]), 0);
}

#[test]
fn invalid_services_are_rejected_with_a_remedy() {
    for (fields, expected) in [
        ("name: Api", "name: a Service's name is part of a host name"),
        ("name: a.b", "name: a Service's name"),
        ("name: 3d", "starting with a letter"),
        (
            "name: edge",
            "`edge` is the identity of calls from listeners",
        ),
        (
            "name: a, namespace: x_y",
            "namespace: a Service's namespace",
        ),
        (
            "name: a, protocol: tcp",
            "ports: a tcp Service has no default port",
        ),
        ("name: a, ports: [0]", "ports[0]: out of range"),
        ("name: a, ports: [1, 1]", "ports[1]: `1` is given twice"),
        ("name: a, user: 'a b'", "is not a Unix user"),
        ("name: a, user: 4294967295", "is not a Unix user"),
        ("name: a, upgrades: [connect]", "CONNECT would bypass"),
        (
            "name: a, panic_threshold: 101",
            "panic_threshold: out of range",
        ),
        ("name: a, probe: {}", "exactly one type"),
        (
            "name: a, instances: [{address: 'db.test:1'}]",
            "cannot be a DNS name",
        ),
        (
            "name: a, nodes: [n1], instances: [{address: '127.0.0.1:1', node: n2}]",
            "`n2` may not run this Service",
        ),
        (
            "name: a, instances: [{address: '127.0.0.1:1'}, {address: '127.0.0.1:1', node: n2}]",
            "instances[1]: `127.0.0.1:1` is given twice",
        ),
    ] {
        let found = errors(&[&format!("{{kind: Service, {fields}}}")]);
        assert!(found.contains(expected), "{fields}: {found}");
    }
}

#[test]
fn a_service_in_a_map_takes_a_subset_and_is_stored_as_0_6_reads_it() {
    let stored = |to: &str| {
        let host = format!("{{kind: VirtualHost, name: h, domains: [h.test], routes: [to: {to}]}}");
        let host = parse_documents("in.yaml", &host).unwrap().remove(0);
        let (key, json) = (host.key(), host.canonical_json());
        assert_eq!(proxy_config::parse_value(&key, &json).unwrap(), host);
        let newer = proxy_config::newer_than("0.6".parse().unwrap(), &key, &json);
        assert!(newer.is_empty(), "{newer:?}");
        String::from_utf8(json).unwrap()
    };
    for target in [
        "{service: api, subset: {version: 2}}",
        "{subset: {version: v2}, port: 80, service: api}",
    ] {
        assert_eq!(stored(target), stored(&format!("[{target}]")));
    }
    assert!(stored("{subset: 3, a: 1}").contains(r#"{"a":1,"subset":3}"#));
}

#[test]
fn a_target_names_a_service_of_the_right_protocol() {
    let route = |fields| {
        format!("{{kind: VirtualHost, name: h, domains: [h.test], routes: [{{{fields}}}]}}")
    };
    let listener = |fields| format!("{{kind: Listener, name: l, bind: ':1', {fields}}}");
    for (document, expected) in [
        (route("to: {service: api}, mirror: [{service: api}]"), ""),
        (route("to: {service: api}, subset: {version: v2}"), ""),
        (listener("protocol: tcp, to: {service: db}"), ""),
        (
            route("to: api"),
            "there is no Cluster `api`; write `{ service: api }`",
        ),
        (
            route("to: {service: apo}"),
            "there is no Service `apo`; did you mean `api`?",
        ),
        (route("to: {service: db}"), "takes no HTTP requests"),
        (route("to: {service: api, a: 1}"), "stands alone in a map"),
        (route("to: {a: 1, subset: {v: x}}"), "write a list"),
        (route("to: {service: api, subset: v2}"), "{ version: v2 }"),
        (
            route("to: [{service: api, cluster: a}]"),
            "exactly one of `cluster` and `service`",
        ),
        (
            route("to: a, mirror: [{percent: 1}]"),
            "a mirror needs exactly one target",
        ),
        (
            route("to: {service: api}, subset: {a: x, b: y}"),
            "has no subset key [a, b]",
        ),
        (
            listener("protocol: tcp, to: {service: api}"),
            "takes only HTTP requests",
        ),
        (
            listener("protocol: udp, to: {service: db}"),
            "cannot take UDP",
        ),
    ] {
        let found = errors(&[BASE, API, DB, &document]);
        let is_expected = found.contains(expected) && found.is_empty() == expected.is_empty();
        assert!(is_expected, "{document}: {found}");
    }
}

#[test]
fn a_route_under_skein_keeps_the_upgrades_of_its_service_and_has_no_timeout() {
    let hosts = [
        "{kind: VirtualHost, name: calls, domains: [api.skein], routes: [
          {match: {path_prefix: /own}, to: {service: api}, timeout: 2s, upgrades: [chat]},
          {to: {service: api}}]}",
        "{kind: VirtualHost, name: site, domains: [example.com], routes: [{to: {service: api}}]}",
    ];
    // The timeout in seconds, and whether WebSocket and `chat` are allowed.
    let settings = |compiled: &Compiled, host: &str, index: usize| {
        let mut hosts = compiled.config.virtual_hosts.values();
        let host = hosts.find(|it| *it.name().name == *host).unwrap();
        let route = host.route_at(index).unwrap();
        let allows = |name| route.upgrades.protocol(name).is_some();
        let timeout = route.limits.timeout.map(|it| it.as_secs());
        (timeout, allows("websocket"), allows("chat"))
    };
    let first = compiled(&documents(&[API, hosts[0], hosts[1]]));
    assert_eq!(settings(&first, "calls", 0), (Some(2), false, true));
    assert_eq!(settings(&first, "calls", 1), (None, true, false));
    assert_eq!(settings(&first, "site", 0), (Some(300), true, true));

    let changed = "{kind: Service, name: api, upgrades: [chat]}";
    let second = next(&documents(&[changed, hosts[0], hosts[1]]), &first);
    assert_eq!(settings(&second, "calls", 1), (None, false, true));
}

#[test]
fn a_cluster_named_service_keeps_its_weight() {
    let names_service = |to: &str| {
        let text = format!("{{kind: Listener, name: l, bind: ':1', protocol: tcp, to: {to}}}");
        let listener = &parse_documents("in.yaml", &text).unwrap()[0];
        let stored = listener.canonical_json();
        let read = proxy_config::parse_value(&listener.key(), &stored).unwrap();
        assert_eq!(read, *listener);
        let references = read.spec.references(read.namespace());
        references
            .iter()
            .any(|reference| reference.target.kind == Kind::Service)
    };
    assert!(!names_service("{service: 3, other: 1}") && !names_service("{service: 3}"));
    assert!(names_service("{service: db}") && names_service("[{service: db}, {cluster: a}]"));
}

#[test]
fn hosts_under_skein_leave_the_listeners_while_there_is_a_service() {
    let host = "{kind: VirtualHost, name: own, domains: [api.skein], routes: [{to: a}]}";
    let plain = documents(&[BASE, host]);
    let warnings = texts(&validate_config(&plain).unwrap().warnings());
    assert!(
        warnings[0].contains("once the mesh has a Service"),
        "{warnings:?}"
    );
    let before = compiled(&plain);
    assert_eq!(routed(&before, "api.skein", "/").unwrap(), "a");

    let meshed = with(&plain, API);
    let warnings = texts(&validate_config(&meshed).unwrap().warnings());
    assert!(
        matches!(&warnings[..], [only] if only.contains("no Authorization or Segment applies")),
        "{warnings:?}"
    );
    let during = next(&meshed, &before);
    assert_eq!(routed(&during, "api.skein", "/"), None);
    assert_eq!(
        routed_by(&during.config, "api.default.skein").unwrap(),
        "own"
    );

    let after = next(&without(&meshed, Kind::Service, "api"), &during);
    assert_eq!(routed(&after, "api.skein", "/").unwrap(), "a");
    assert_eq!(after.config.clusters.len(), 2);
}

#[test]
fn a_virtual_host_routes_only_the_services_of_its_own_namespace() {
    let host = |fields| {
        format!("{{kind: VirtualHost, name: h, {fields}, routes: [{{respond: {{status: 200}}}}]}}")
    };
    for (fields, expected) in [
        ("domains: ['*.skein']", "is not the host of one Service"),
        (
            "domains: [api.skein, a.test]",
            "move it to a VirtualHost of its own",
        ),
        ("domains: ['api.skein:80']", "remove the port"),
        (
            "domains: [api.skein], listeners: [web]",
            "attach to no listener",
        ),
        (
            "domains: [api.skein], namespace: other",
            "in the namespace `default`",
        ),
    ] {
        let found = errors(&[BASE, API, &host(fields)]);
        assert!(found.contains(expected), "{fields}: {found}");
        // Version 0.1 accepts it, so it is the first Service that is rejected.
        let old = documents(&[BASE, &host(fields)]);
        let after = next(&with(&old, API), &compiled(&old));
        assert!(after.config.services.is_empty() && !after.rejected.is_empty());
        assert!(after.config.virtual_hosts.len() == 2, "{fields}");
    }
    let found = errors(&[API, CANARY, &host("domains: [api.default.skein]")]);
    assert!(
        found.contains("VirtualHost/canary already routes"),
        "{found}"
    );
}

#[test]
fn only_a_node_whose_listener_routes_to_a_service_is_an_edge() {
    let all = documents(&[
        API,
        CANARY,
        "{kind: Listener, name: web, bind: ':80', protocol: http, nodes: [n2]}",
    ]);
    let edge = "{kind: VirtualHost, name: h, domains: ['*'], routes: [{to: {service: api}}]}";
    let is_edge = |set: &ConfigSet, name| {
        let node = node(name, &[]);
        let config = compile(set, &node, None, ConfigRevision(1)).config;
        assert_eq!(
            config.services.is_edge(),
            set.is_edge_node(&node.node, &node.labels)
        );
        config.services.is_edge()
    };
    assert!(!is_edge(&all, "n2"));
    assert!(is_edge(&with(&all, edge), "n2") && !is_edge(&with(&all, edge), "n1"));
}

fn instance(node: &str, version: &str) -> Registration {
    let instance = Instance {
        id: format!("{node}-1").into(),
        node: node.parse().unwrap(),
        via: "10.0.0.1:7948".parse().unwrap(),
        address: "unix:/run/api.sock".parse().unwrap(),
        details: Default::default(),
    };
    Registration::of_instance(instance, 1, None, Labels::new([("version", version)]))
}

#[test]
fn a_service_uses_only_instances_and_a_cluster_only_the_other_registrations() {
    let mut registry = Registry::default();
    for (id, value) in [
        ("n1-1", instance("n1", "v1").to_value()),
        ("n2-1", instance("n2", "v2").to_value()),
        ("plain", "10.0.0.9:80".to_owned()),
    ] {
        let key = registration_key(&named("api"), id);
        registry.apply(Change {
            key: key.as_bytes(),
            value: Some(value.as_bytes()),
            mod_revision: 1,
        });
    }
    let endpoints = registry.endpoints(&named("api"));
    assert_eq!(endpoints[0], instance("n1", "v1").endpoint);
    let config = compiled(&documents(&[API, "{kind: Cluster, name: c, service: api}"])).config;
    let resolve = |name| config.clusters[&named(name)].with_discovered(|_| Some(&endpoints));
    let instances = Arc::from(&endpoints[..2]);
    for (name, is_shared) in [("c", false), ("service:api", true)] {
        let cluster = config.clusters[&named(name)].with_discovered(|_| Some(&instances));
        assert_eq!(Arc::ptr_eq(&cluster.endpoints, &instances), is_shared);
    }
    let labels = |name| Vec::from_iter(resolve(name).endpoints.iter().map(|it| it.label()));
    assert_eq!(
        labels("service:api"),
        ["n1/unix:/run/api.sock", "n2/unix:/run/api.sock"]
    );
    assert_eq!(labels("c"), ["10.0.0.9:80"]);
    let outbound = resolve("service:api");
    assert_eq!(
        *outbound.subsets.as_ref().unwrap().keys[0],
        [Arc::from("version")]
    );

    let unused = |name| registry.unused_by(&resolve(name), &named("api"));
    assert!(unused("service:api")[0].contains("api/plain: 10.0.0.9:80 is not an instance"));
    assert_eq!(unused("c").len(), 2);

    let value = instance("n1", "v1").to_value();
    let error = check_registration(b"/skein/endpoints/default/api/a.b", value.as_bytes());
    assert!(error.unwrap().to_string().contains("part of a host name"));
}

#[test]
fn explain_and_graph_follow_a_call() {
    let config = compiled(&documents(&[BASE, API, DB, CANARY])).config;
    for (url, expected) in [
        ("http://api.skein/x", "service api (http, port 80)"),
        ("http://api.skein/x", "virtual host canary"),
        (
            "http://api.skein/x",
            "mutual TLS to the instances of Service/api",
        ),
        ("https://api.skein/", "try http://api.skein"),
        (
            "http://none.skein/",
            "404: no Service has the host none.skein",
        ),
        ("tcp://db.skein:5432", "the connection goes to service:db"),
        ("tcp://db.skein:1", "try tcp://db.skein:5432"),
    ] {
        let request = ExplainRequest::get(url).unwrap();
        let text = explain(&config, &request, &|_, _| EndpointHealth::default()).to_string();
        assert!(text.contains(expected), "{url}: {text}");
    }
    let text = graph(&config).to_text();
    assert!(text.contains("\nvirtual host canary api.skein\n"), "{text}");
    assert!(
        text.contains("cluster service:db") && !text.contains("local:"),
        "{text}"
    );
}

/// What a node does with calls and with edge requests.
fn behavior(compiled: &Compiled) -> String {
    let config = &compiled.config;
    let hosts = ["api.skein", "api.default.skein", "web.skein", "h.test"];
    let routes = hosts.map(|host| (routed_by(config, host), routed(compiled, host, "/")));
    let clusters = Vec::from_iter(config.clusters.values().map(|cluster| &cluster.key));
    format!("{routes:?} {clusters:?} {}", config.services.is_edge())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn incremental_compiling_and_an_agents_selection_match_a_full_compile(
        toggles in prop::collection::vec(0..7_usize, 1..16),
    ) {
        let parts = parse_documents("in.yaml", &[
            API,
            CANARY,
            "{kind: Service, name: web, nodes: [n2]}",
            "{kind: Listener, name: l, bind: ':80', protocol: http}",
            "{kind: VirtualHost, name: w, domains: [web.skein], routes: [{to: a}]}",
            "{kind: VirtualHost, name: x, domains: [api.default.skein], nodes: [n2], routes: [{to: a}]}",
            "{kind: VirtualHost, name: h, domains: [h.test], routes: [{to: {service: web}}]}",
        ].join("\n---\n")).unwrap();
        let mut current = set("{kind: Cluster, name: a, endpoints: [10.0.0.1:80]}");
        let mut running = compiled(&current);
        let mut selection = Selection::new(SelectorTerms::default().class_of(&node("n1", &[])));
        for part in toggles.into_iter().map(|index| &parts[index]) {
            let mut changed = current.clone();
            if !changed.remove(&part.id()) {
                changed.insert(part.clone());
            }
            let attempt = next(&changed, &running);
            prop_assert_eq!(attempt.rejected.is_empty(), validate_config(&changed).is_ok());
            if !attempt.rejected.is_empty() {
                continue;
            }
            (current, running) = (changed, attempt);
            selection.advance(&current);
            prop_assert_eq!(behavior(&running), behavior(&compiled(&current)));
            prop_assert_eq!(behavior(&running), behavior(&compiled(selection.resources())));
            let has_web = running.config.services.get(&named("web")).is_some();
            prop_assert_eq!(selection.uses_service(&named("web")), has_web);
        }
    }
}
