//! Named ports: their instances, routes and rules, and which namespaces may route to them.

use proxy_config::authorization::{Call, CallRequest};
use proxy_config::compiled::{Caller, InstanceDetails};
use proxy_config::{Registration, parse_documents, parse_value, validate_config};

use super::{API, documents, errors, next, routed_by};
use crate::{BASE, compiled, with};

const PORTS: &str = "{kind: Service, name: api, ports: [80, 8080,
  {name: admin, port: 9000, target: 9001}, {name: raw, port: 7000, protocol: tcp}]}";

fn host(name: &str, domain: &str, to: &str) -> String {
    format!("{{kind: VirtualHost, name: {name}, domains: ['{domain}'], routes: [{{to: {to}}}]}}")
}

fn policy(rules: &str) -> String {
    format!("{{kind: Authorization, name: api, service: api, {rules}}}")
}

#[test]
fn a_port_leads_only_to_what_an_instance_offers() {
    let config = compiled(&documents(&[PORTS])).config;
    let api = config.services.by_host("api.skein").unwrap();
    for (offers, expected) in [
        ("8000", [Some(0), None, None]),
        ("8000,9000", [Some(0), None, None]),
        ("8000,7000,9001", [Some(0), Some(2), Some(1)]),
        ("8000,9001,admin=1", [Some(0), Some(2), None]),
        ("admin=7000", [None, Some(0), None]),
    ] {
        let value = serde_json::json!({
            "address": "127.0.0.1:8000",
            "labels": { "skein/ports": offers },
            "instance": { "node": "Web.1", "via": "127.0.0.1:7948" },
        });
        let parse = |text: String| Registration::parse(&"i".into(), text.as_bytes()).unwrap();
        let registration = parse(value.to_string());
        assert_eq!(parse(registration.to_value()), registration);
        let found: std::sync::Arc<[_]> = [registration.endpoint].into();
        let instance = found[0].instance.as_ref().unwrap();
        assert!(found[0].labels.is_empty() && instance.name() == "web-1");
        for (port, expected) in api.all_ports.iter().zip(expected) {
            assert_eq!(
                port.selector.select(&instance.offers()),
                expected,
                "{offers}"
            );
            let cluster = port.outbound.with_discovered(|_| Some(&found));
            assert_eq!(cluster.endpoints.is_empty(), expected.is_none(), "{offers}");
        }
    }
    for (label, value) in [("skein/ports", "a=b"), ("skein/name", "a.b")] {
        let mut labels = [(label.to_owned(), value.to_owned())].into();
        assert_eq!(InstanceDetails::take_labels(&mut labels), None);
    }
}

#[test]
fn each_port_has_its_own_routes_which_leave_with_it() {
    let all = documents(&[PORTS, &host("main", "api.skein", "{service: api}")]);
    let first = compiled(&all);
    assert_eq!(routed_by(&first.config, "api.skein:8080").unwrap(), "main");
    assert_eq!(
        routed_by(&first.config, "api.skein:9000").unwrap(),
        "service:api:admin"
    );

    let second = next(
        &with(
            &all,
            &host("admin", "api.default.skein:9000", "{service: api}"),
        ),
        &first,
    );
    let routes = second
        .config
        .services
        .router()
        .virtual_host("api.skein:9000")
        .unwrap();
    assert_eq!(routes.name().to_string(), "admin");
    let split = routes.route_at(0).unwrap().action.split().unwrap();
    assert_eq!(split.to_string(), "service:api:admin");

    let third = next(&with(&all, API), &second).config;
    assert_eq!(routed_by(&third, "api.skein:9000").unwrap(), "main");
    assert_eq!((third.clusters.len(), third.virtual_hosts.len()), (2, 1));
}

#[test]
fn a_port_that_is_in_use_cannot_be_removed() {
    for user in [
        host("h", "api.skein:9000", "a"),
        host("h", "x.test", "{service: api, port: admin}"),
        policy("deny: [{ports: [admin]}]"),
    ] {
        let all = documents(&[BASE, PORTS, &user]);
        let removed = validate_config(&all).unwrap().next(&with(&all, API));
        assert!(removed.is_err(), "{user}");
    }
}

#[test]
fn mistakes_are_rejected() {
    let service = |fields: &str| format!("{{kind: Service, name: b, {fields}}}");
    let route = |to| host("h", "x.test", to);
    for (document, expected) in [
        (service("ports: [http]"), "a whole number"),
        (service("ports: [{name: 1a, port: 1}]"), "not a port name"),
        (service("ports: [1, {name: a, port: 1}]"), "ports[1]"),
        (
            service("ports: [{name: a, port: 1}, {name: a, port: 2}]"),
            "ports[1].name",
        ),
        (service("probe_port: admin"), "no such port"),
        (service("probe: {tcp: false, http: /}"), "exactly one type"),
        (
            service("instances: [{address: 'unix:/a', ports: {a: 1}}]"),
            "no port of the Service",
        ),
        (route("{service: api, port: 9001}"), "has no port `9001`"),
        (route("{service: api, port: raw}"), "takes no HTTP requests"),
        (route("[{cluster: a, port: 1}]"), "only a Service has ports"),
    ] {
        let found = errors(&[BASE, PORTS, &document]);
        assert!(found.contains(expected), "{document}: {found}");
    }
}

#[test]
fn rules_name_ports_and_http_conditions_fail_closed_on_tcp() {
    for (rules, expected) in [
        ("allow: [{ports: [admin]}]", [false, true, false]),
        ("allow: [{ports: [8080, 7000]}]", [true, false, true]),
        ("allow: [{methods: [GET]}]", [true, true, false]),
        (
            "allow: [{from: ['*']}], deny: [{path: /x}]",
            [true, true, false],
        ),
        (
            "allow: [{from: ['*']}], deny: [{path: /, ports: [80]}]",
            [false, true, true],
        ),
    ] {
        let config = compiled(&documents(&[PORTS, &policy(rules)])).config;
        let api = config.services.by_host("api.skein").unwrap();
        let allowed = [80, 9000, 7000].map(|number| {
            let call = Call {
                caller: &Caller::Edge,
                service: &api.name,
                port: api.port(number).unwrap().as_called(),
                caller_address: [127, 0, 0, 1].into(),
                local_address: [127, 0, 0, 1].into(),
                request: (number != 7000).then_some(CallRequest {
                    method: "GET",
                    path: "/",
                }),
            };
            config.policy.decide(&call).is_allowed
        });
        assert_eq!(allowed, expected, "{rules}");
    }
}

#[test]
fn an_edge_route_from_another_namespace_needs_consent() {
    let route = host("h, namespace: other", "x.test", "{service: default/api}");
    let rule = policy("allow: [{from: [edge]}]");
    let listing = |list: &str| format!("{{kind: Service, name: api, edge_namespaces: [{list}]}}");
    let cases: [(&[&str], &str, _); 5] = [
        (&[API], &route, true),
        (&[API, &rule], &route, false),
        (&[API, &route], &rule, false),
        (&[&listing("other"), &rule], &route, true),
        (&[API, &route], &listing(""), false),
    ];
    for (existing, change, expected) in cases {
        let before = validate_config(&documents(existing)).unwrap();
        let after = before.next(&with(before.resources(), change)).unwrap();
        let errors = after.foreign_edge_routes_since(&before);
        assert_eq!(errors.is_empty(), expected, "{change}");
    }
}

#[test]
fn the_stored_form_reads_back() {
    let example = include_str!("../../../../../../config-examples/ports.yaml");
    let by_number = host("h", "x.test", "{service: api, port: 80}");
    for resource in parse_documents("in", &format!("{example}---\n{by_number}")).unwrap() {
        let stored = resource.canonical_json();
        assert_eq!(parse_value(&resource.key(), &stored).unwrap(), resource);
    }
}
