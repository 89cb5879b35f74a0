//! Which configs and changes cause warnings, and which must not.

use base64::prelude::{BASE64_STANDARD, Engine};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::matching::RequestView;
use crate::matching::headers::TextHeaders;
use crate::pipeline::parse::parse_documents;

const PLAIN: &str = "{kind: Listener, name: plain, bind: ':8080', protocol: http}";
const TLS: &str = "{kind: Listener, name: tls, bind: ':8443', protocol: http, tls: internal}";
const OK: &str = "respond: {status: 200}";

/// A Secret whose "certificate" is just its names, which is all that [`dns_names`] needs.
pub(super) fn secret(name: &str, names: &str) -> String {
    format!(
        "{{kind: Secret, name: {name}, private_key: 'sealed:0123456789abcdef:AAAA', \
         certificate_chain: \"-----BEGIN CERTIFICATE-----\\n{}\\n-----END CERTIFICATE-----\"}}",
        BASE64_STANDARD.encode(names)
    )
}

pub(super) fn dns_names(chain: &str) -> Vec<String> {
    let names = String::from_utf8(pem::parse(chain).unwrap().into_contents()).unwrap();
    names.split(' ').map(str::to_owned).collect()
}

fn listener(port: u16, tls: &str) -> String {
    format!("{{kind: Listener, name: l{port}, bind: ':{port}', protocol: http, tls: {{{tls}}}}}")
}

fn host(name: &str, fields: &str, routes: &str) -> String {
    format!("{{kind: VirtualHost, name: {name}, {fields}, routes: [{routes}]}}")
}

fn site(domains: &str) -> String {
    host("v", &format!("domains: [{domains}]"), &format!("{{{OK}}}"))
}

fn applied(base: &Validated, documents: &[&str]) -> (Validated, BTreeSet<ResourceId>) {
    let resources = parse_documents("in", &documents.join("\n---\n")).unwrap();
    let (mut set, ids) = (
        base.resources().clone(),
        resources.iter().map(Resource::id).collect(),
    );
    resources.into_iter().for_each(|it| set.insert(it));
    (base.next(&set).unwrap(), ids)
}

/// The warnings of a change, in a mesh with the node `n1` in zone `a`.
fn of_change(stored: &[&str], change: &[&str]) -> Vec<Diagnostic> {
    let (before, _) = applied(&Validated::default(), stored);
    let (after, touched) = applied(&before, change);
    let nodes = [KnownNode {
        name: "n1".parse().unwrap(),
        labels: [("zone".to_owned(), "a".to_owned())].into(),
    }];
    let environment = Environment {
        nodes: Some(&nodes),
        dns_names: Some(dns_names),
    };
    after.warnings_since(&before, &touched, environment)
}

/// The same as `NAME FIELD, ...`.
fn fields(stored: &[&str], change: &[&str]) -> String {
    let field = |it: &Diagnostic| format!("{} {}", it.resource.split_once('/').unwrap().1, it.path);
    Vec::from_iter(of_change(stored, change).iter().map(field)).join(", ")
}

fn matching(conditions: &[&str]) -> String {
    let routes = conditions
        .iter()
        .map(|it| format!("{{match: {{{it}}}, {OK}}}"));
    host("v", "domains: [a.test]", &Vec::from_iter(routes).join(", "))
}

#[test]
fn options_without_effect_are_reported() {
    for (settings, expected) in [
        ("limits: {requests: 5}", "c limits.requests"),
        ("limits: {requests: 5, connections: 5}", ""),
        ("limits: {requests: 5}, http: h2", ""),
    ] {
        let cluster = format!("{{kind: Cluster, name: c, endpoints: ['10.0.0.1:1'], {settings}}}");
        assert_eq!(fields(&[], &[&cluster]), expected, "{settings}");
    }
    let cluster = "{kind: Cluster, name: c, endpoints: ['10.0.0.1:1']}";
    for (retry, expected) in [
        ("times: 0, when: [reset]", "v routes[0].retry.times"),
        ("times: 0, non_idempotent: true", "v routes[0].retry.times"),
        ("times: 0, per_try_timeout: 1s", ""),
        ("when: [reset]", ""),
    ] {
        let route = format!("{{to: c, retry: {{{retry}}}}}");
        let host = host("v", "domains: [a.test]", &route);
        assert_eq!(fields(&[cluster], &[&host]), expected, "{retry}");
    }
}

#[test]
fn a_shadowed_route_is_reported_once() {
    for pair in [
        ["", "path_prefix: /api"],
        ["path_prefix: /", "path_prefix: /api"],
        ["path_prefix: /", "methods: [POST]"],
        ["path_prefix: /", "path_regex: '.*[.]php'"],
        ["path_regex: '^/api/.*$'", "path_prefix: /api/v2"],
        [
            "path_template: '/u/{id}/{tab}'",
            "path_template: '/u/{id}/orders'",
        ],
    ] {
        assert_eq!(fields(&[], &[&matching(&pair)]), "v routes[1]", "{pair:?}");
        assert_eq!(fields(&[], &[&matching(&[pair[1], pair[0]])]), "");
    }
}

#[test]
fn a_path_that_looks_like_a_pattern_is_reported() {
    for condition in [
        "path_prefix: /x/*",
        "path: /*.png",
        "path: '/users/:id'",
        "path_template: '/{a}/**'",
        "path_regex: /x/*",
    ] {
        let field = condition.split_once(':').unwrap().0;
        let found = fields(&[], &[&matching(&[condition])]);
        assert_eq!(found, format!("v routes[0].match.{field}"));
    }
    let literal = matching(&["path: '/v1/books:list'", "path_regex: /x/.*"]);
    assert_eq!(fields(&[], &[&literal]), "");
    let rule = "domains: [a], filters: [{authorize: {deny: [{path_prefix: /admin/*}]}}]";
    let found = fields(&[], &[&host("v", rule, &format!("{{{OK}}}"))]);
    assert_eq!(found, "v filters[0].authorize.deny[0].path_prefix");
}

#[test]
fn a_redirect_that_matches_its_own_target_is_a_loop() {
    for route in [
        "{redirect: {host: a.test}}",
        "{redirect: {host: www.a.test}}",
        "{redirect: {path: /login}}",
        "{redirect: {strip_query: true}}",
        "{match: {path_prefix: /docs}, redirect: {path_prefix: /docs/v2}}",
        "{match: {path_regex: '.*[.]html'}, redirect: {path: /index.html}}",
        "{match: {query: [{name: a, exact: b}]}, redirect: {path: /x}}",
        "{match: {headers: [{name: a, exact: b}]}, redirect: {path: /x}}",
        "{match: {methods: [POST]}, redirect: {path: /x, code: 307}}",
    ] {
        let host = host("v", "domains: [a.test, www.a.test]", route);
        assert_eq!(
            fields(&[PLAIN], &[&host]),
            "v routes[0].redirect",
            "{route}"
        );
    }
}

#[test]
fn a_redirect_that_ends_or_may_leave_the_mesh_is_no_loop() {
    for routes in [
        "{redirect: {host: elsewhere.test}}",
        "{redirect: {scheme: https}}",
        "{redirect: {port: 9999}}",
        "{match: {path: /login}, respond: {status: 200}}, {redirect: {path: /login}}",
        "{match: {path_prefix: /docs/v2}, redirect: {path_prefix: /docs}}",
        "{match: {query: [{name: a, present: true}]}, redirect: {strip_query: true}}",
        "{match: {methods: [POST]}, redirect: {path: /x, code: 303}}",
        "{match: {headers: [{name: host, exact: b.test}]}, redirect: {host: a.test}}",
        "{match: {headers: [{name: cookie, present: true, invert: true}]}, redirect: {path: /}, \
         headers: {response: {set: {set-cookie: a=b}}}}",
    ] {
        let host = host("v", "domains: [a.test, '*']", routes);
        assert_eq!(fields(&[PLAIN], &[&host]), "", "{routes}");
    }
}

#[test]
fn a_loop_through_two_hosts_is_reported_to_the_change_that_closes_it() {
    let a = host("a", "domains: [a.test]", "{redirect: {host: b.test}}");
    let b = host("b", "domains: [b.test]", "{redirect: {host: a.test}}");
    let both = "a routes[0].redirect, b routes[0].redirect";
    assert_eq!(fields(&[PLAIN, &a], &[&b]), both);
    let message = &of_change(&[PLAIN, &a], &[&b])[0].message;
    let urls = "http://a.test/ -> http://b.test/ -> http://a.test/";
    assert!(message.contains(urls), "{message}");
    assert_eq!(fields(&[PLAIN, &a, &b], &[PLAIN, &site("c.test")]), "");
}

#[test]
fn an_https_redirect_loops_once_the_tls_listener_serves_it() {
    let route = "{redirect: {scheme: https}}";
    let everywhere = host("v", "domains: [a.test]", route);
    assert_eq!(
        fields(&[PLAIN, &everywhere], &[TLS]),
        "v routes[0].redirect"
    );
    let advice = of_change(&[PLAIN, TLS], &[&everywhere])[0].to_string();
    assert!(advice.contains("`redirect_to_https`") && advice.contains("`port`"));
    let plain_only = host("v", "domains: [a.test], listeners: [plain]", route);
    assert_eq!(fields(&[PLAIN, TLS], &[&plain_only]), "");
    let route = "{match: {headers: [{name: x-forwarded-proto, exact: http}]}, \
                 redirect: {scheme: https, port: 443}}";
    let by_scheme = host("v", "domains: [a.test]", route);
    assert_eq!(fields(&[PLAIN, TLS], &[&by_scheme]), "");
}

#[test]
fn a_teams_upstream_with_the_name_of_a_node_needs_a_grant() {
    const DEFAULTS: &str =
        "{kind: Defaults, namespaces: [{name: shop, node_upstreams: ['10.0.0.1:4000']}]}";
    for (namespace, to, expected) in [
        ("shop", "n1:3000", "shop/v routes[0].to"),
        ("shop", "n1:4000", ""),
        ("shop", "db:3000", ""),
        ("unlisted", "n1:3000", ""),
    ] {
        let settings = format!("namespace: {namespace}, domains: [a.test]");
        let site = host("v", &settings, &format!("{{to: '{to}'}}"));
        let found = fields(&[PLAIN, DEFAULTS], &[&site]);
        assert_eq!(found, expected, "{to} in {namespace}");
    }
}

#[test]
fn a_selector_must_match_a_node() {
    let cluster = |nodes| format!("{{kind: Cluster, name: c, service: c, nodes: {nodes}}}");
    for nodes in ["[n2]", "[n1, n2]", "{zone: b}", "{zone: a, tier: x}"] {
        assert_eq!(fields(&[], &[&cluster(nodes)]), "c nodes");
        assert_eq!(fields(&[&cluster(nodes)], &[PLAIN]), "");
    }
    for nodes in ["[n1]", "{zone: a}"] {
        assert_eq!(fields(&[], &[&cluster(nodes)]), "");
    }
    let policy = "{kind: RolloutPolicy, stages: [{nodes: [n2]}]}";
    assert_eq!(fields(&[], &[policy]), "default stages[0].nodes");
}

#[test]
fn a_domain_needs_a_certificate_that_covers_it() {
    let secret = secret("s", "a.test *.b.test");
    let found = |tls, domains| fields(&[&secret, &listener(443, tls)], &[&site(domains)]);
    let covered = "A.test, 'a.test:8443', x.b.test, '*.b.test', '*', 10.0.0.1";
    assert_eq!(found("certificates: [s]", covered), "");
    let with_file = "certificates: [s, {certificate_chain: /c, private_key: /k}]";
    for domain in ["b.test", "x.y.b.test", "'*.a.test'"] {
        assert_eq!(found("certificates: [s]", domain), "v domains[0]");
        assert_eq!(found("certificates: [s], issuer: internal", domain), "");
        assert_eq!(found(with_file, domain), "");
    }
}

#[test]
fn replacing_a_secret_reports_the_served_names_that_it_loses() {
    let (old, new) = (secret("s", "a.test"), secret("s", "other.test"));
    let tls = listener(443, "certificates: [s]");
    let found = |domains| fields(&[&old, &tls, &site(domains)], &[&new]);
    assert_eq!(found("a.test"), "v domains[0]");
    assert_eq!(found("'*'"), "l443 tls.certificates");
    assert_eq!(found("other.test"), "");
    // The virtual host is meant for the listener that has its certificate.
    let stored = [&*old, &tls, TLS, &site("a.test, b.test")];
    assert_eq!(fields(&[], &stored), "");
    assert_eq!(fields(&stored, &[&new]), "l443 tls.certificates");
}

fn condition() -> impl Strategy<Value = String> {
    let path = prop_oneof![
        "(path|path_prefix): (/|(/(a|b|ab)){1,2}/?), ",
        r"path_regex: '\^?(/(a|b|ab|a\|/b|a\?)){0,2}/?\.[*+]b?\$?', ",
        r"path_template: '(/a|/\{x\})?/\{y\}(/|/b|/\{z\}|/\{\*z\})?', ",
        "",
    ];
    (path, r"(methods: \[GET\])?").prop_map(|(path, rest)| path + &rest)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_router_never_chooses_a_route_that_is_reported_as_shadowed(
        conditions in prop::collection::vec(condition(), 2..8),
        requests in prop::collection::vec(("GET|PUT", "/|(/(a|b|ab)){1,4}/?"), 40),
    ) {
        let text = matching(&Vec::from_iter(conditions.iter().map(String::as_str)));
        let (config, ids) = applied(&Validated::default(), &[&text]);
        let name = &ids.first().unwrap().name;
        let host = config.linked.outputs.get::<VirtualHostSpec>(name).unwrap();
        let (warnings, headers) = (config.warnings(), &TextHeaders::default());
        for (method, path) in &requests {
            let request = RequestView { host: "a.test", path, query: "", method, headers, client: None };
            if let Some(route) = host.route(&request) {
                let field = format!("routes[{}]", route.index);
                prop_assert!(warnings.iter().all(|it| it.path != field), "{method} {path}");
            }
        }
    }
}

#[test]
fn a_login_needs_routes_for_its_callback_and_logout() {
    let secret = format!("{{kind: Secret, name: s, values: {{k: k{:032}}}}}", 0);
    for (paths, count) in [
        ("", 2),
        ("callback_path: /a/in", 1),
        ("callback_path: /a/in, logout_path: /a/out", 0),
    ] {
        let routes = format!(
            "{{match: {{path_prefix: /a}}, {OK}, filters: [oidc: {{issuer: 'https://id.test', \
             client_id: c, cookie_secret: {{secret: s, key: k}}, {paths}}}]}}, {{{OK}}}"
        );
        let warnings = of_change(&[PLAIN, &secret], &[&host("v", "domains: [a]", &routes)]);
        assert_eq!(warnings.len(), count, "{warnings:?}");
    }
}

#[test]
fn a_route_to_a_listener_of_its_own_host_is_reported() {
    let relay = "{kind: Listener, name: relay, bind: ':9000', protocol: tcp, to: '127.0.0.1:8080'}";
    let own = "{kind: Listener, name: own, bind: '10.0.0.1:81', protocol: http}";
    let ipv4 = "{kind: Listener, name: ipv4, bind: '0.0.0.0:82', protocol: http}";
    let cluster = "{kind: Cluster, name: c, endpoints: ['10.0.0.2:1', '127.0.0.2:8080']}";
    let stored = [PLAIN, relay, own, ipv4, cluster];
    for (route, is_loop) in [
        ("to: 'localhost:8080'", true),
        ("to: '[::1]:8080'", true),
        ("to: '10.0.0.1:81'", true),
        ("to: c", true),
        ("to: 'localhost:9000'", true),
        ("to: 'localhost:3000'", false),
        ("to: '10.0.0.2:8080'", false),
        ("to: 'localhost:81'", false),
        ("to: '[::1]:82'", false),
        ("to: 'localhost:8080', rewrite: {host: b.test}", false),
    ] {
        let host = host("v", "domains: [a.test]", &format!("{{{route}}}"));
        let expected = if is_loop { "v routes[0].to" } else { "" };
        assert_eq!(fields(&stored, &[&host]), expected, "{route}");
    }
    let route = "{to: 'localhost:8080'}";
    let chain = host("v", "domains: [a.test], listeners: [own]", route);
    assert_eq!(fields(&stored, &[&chain]), "");
    let earlier = host("v", "domains: [a.test]", route);
    assert_eq!(fields(&[own, &earlier], &[PLAIN]), "v routes[0].to");
}

#[test]
fn listeners_that_relay_in_a_loop_are_reported() {
    let relay = |protocol: &str, port: u16, to: u16| {
        format!(
            "{{kind: Listener, name: l{port}, bind: ':{port}', protocol: {protocol}, \
             to: 'localhost:{to}'}}"
        )
    };
    assert_eq!(fields(&[], &[&relay("tcp", 1, 1)]), "l1 to");
    assert_eq!(fields(&[], &[&relay("udp", 1, 1)]), "l1 to");
    let first = relay("tcp", 1, 2);
    assert_eq!(fields(&[&first], &[&relay("tcp", 2, 1)]), "l1 to, l2 to");
    assert_eq!(fields(&[&first], &[&relay("tcp", 2, 3)]), "");
    assert_eq!(fields(&[&first], &[&relay("udp", 2, 1)]), "");
}

#[test]
fn an_edge_route_that_bypasses_a_services_split_is_reported() {
    const SERVICES: &str = "{kind: Service, name: web, ports: [80, {name: admin, port: 81}]}
---
{kind: Service, name: next}";
    const WHOLE: &str = "{to: {service: web}}";
    const STABLE: &str = "{to: {service: web}, subset: {v: a}}";
    const SPLIT: &str =
        "{to: [{service: web, subset: {v: a}, weight: 9}, {service: web, subset: {v: b}}]}";
    const TESTERS: &str = "{match: {path: /t}, to: {service: web}, subset: {v: b}}";
    for (published, port, called, warns) in [
        (WHOLE, "", SPLIT, true),
        (WHOLE, "", &*format!("{TESTERS}, {STABLE}"), true),
        (WHOLE, "", "{to: {service: next}}", true),
        ("{to: {service: web, port: admin}}", ":81", SPLIT, true),
        (WHOLE, ":81", SPLIT, false),
        ("{to: {service: web, port: admin}}", "", SPLIT, false),
        (SPLIT, "", SPLIT, false),
        (STABLE, "", SPLIT, false),
        ("{to: {service: next}}", "", SPLIT, false),
        (WHOLE, "", "{to: {service: web}, retry: {times: 0}}", false),
        (
            WHOLE,
            "",
            "{to: [{service: web}, {service: next, weight: 0}]}",
            false,
        ),
        (WHOLE, "", &format!("{TESTERS}, {WHOLE}"), false),
    ] {
        let edge = host("shop", "domains: [a.test]", published);
        let calls = host("calls", &format!("domains: ['web.skein{port}']"), called);
        let expected = if warns { "shop routes[0].to" } else { "" };
        for (stored, change) in [(&edge, &calls), (&calls, &edge)] {
            let found = fields(&[PLAIN, SERVICES, stored], &[change]);
            assert_eq!(found, expected, "{published} beside {called}");
        }
        assert_eq!(fields(&[PLAIN, SERVICES, &edge, &calls], &[&calls]), "");
    }
}

#[test]
fn a_route_without_a_subset_beside_a_split_into_subsets_is_reported() {
    const SERVICES: &str = "{kind: Service, name: web, ports: [80, {name: admin, port: 81}]}
---
{kind: Service, name: next}";
    const WHOLE: &str = "to: {service: web}";
    const STABLE: &str = "to: {service: web}, subset: {v: a}";
    const SPLIT: &str =
        "to: [{service: web, subset: {v: a}}, {service: web, subset: {v: b}, weight: 0}]";
    for (api, rest, warns) in [
        (WHOLE, SPLIT, true),
        (STABLE, SPLIT, false),
        (SPLIT, SPLIT, false),
        ("to: {service: next}", SPLIT, false),
        ("to: {service: web, port: admin}", SPLIT, false),
        (WHOLE, STABLE, false),
    ] {
        let expected = if warns { "api routes[0].to" } else { "" };
        let routes = format!("{{match: {{path: /api}}, {api}}}, {{{rest}}}");
        let both = host("api", "domains: [a.test]", &routes);
        assert_eq!(fields(&[PLAIN, SERVICES], &[&both]), expected, "{routes}");

        let api = host("api", "domains: [a.test]", &format!("{{{api}}}"));
        let shop = host("shop", "domains: [b.test]", &format!("{{{rest}}}"));
        let found = fields(&[PLAIN, SERVICES, &api], &[&shop]);
        assert_eq!(found, expected, "{routes}");
        assert_eq!(fields(&[PLAIN, SERVICES, &api, &shop], &[&shop]), "");
    }
}
