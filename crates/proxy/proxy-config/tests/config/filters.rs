//! Lists of filters: validation, `explain`, `graph`, and what changes between revisions.

use proxy_config::filter::FilterKind;
use proxy_config::{ConfigSet, compile, parse_documents, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};
use proxy_inspect::graph::graph;

use crate::{compiled, node, texts};

const GATEWAY: &str = "
{ kind: Listener, name: web, bind: ':80', protocol: http, filters: [{ compress: {} }] }
---
kind: VirtualHost
name: api
domains: ['*']
filters:
  - { name: office, authorize: { allow: [{ client_ips: [10.0.0.0/8] }] } }
  - ext_authz: { cluster: auth }
routes:
  - { match: { path: /health }, skip_filters: [office], filters: [{ cors: { origins: ['*'] } }], to: api }
  - to: api
---
{ kind: Cluster, name: api, endpoints: ['10.0.0.1:80'] }
---
{ kind: Cluster, name: auth, endpoints: ['10.0.0.2:80'] }
";

fn set_of(yaml: &str) -> ConfigSet {
    parse_documents("test", yaml).unwrap().into_iter().collect()
}

fn errors_of(yaml: &str) -> String {
    texts(&parse_documents("test", yaml).unwrap_err()).join("\n")
}

#[test]
fn mistakes_in_a_list_are_reported_with_their_position() {
    for (filters, expected) in [
        ("{ name: a }", "filters[0]: the filter has no type"),
        ("{ compress: null }", "filters[0]"),
        ("{ compres: {} }", "did you mean `compress`?"),
        (
            "{ compress: {}, cors: { origins: ['*'] } }",
            "an entry has one filter",
        ),
        (
            "{ name: a, compress: {} }, { name: a, compress: {} }",
            "filters[1]: `a` is given twice",
        ),
        (
            "{ name: jwt, compress: {} }",
            "`jwt` is another type of filter",
        ),
        (
            "{ authorize: { allow: [{ name: office }] } }",
            "the rule has only a name",
        ),
        (
            "{ jwt: { audiences: [], jwks: { url: 'http://127.0.0.1/' } } }",
            "the list is empty",
        ),
        (
            "{ authorize: { deny: [{ claims: { a: b } }] } }, { jwt: { jwks: { url: 'http://127.0.0.1/' } } }",
            "move the filter after `jwt`",
        ),
        ("{ authorize: {} }", "there are no rules"),
        (
            "{ authorize: { allow: [{ client_ips: [] }] } }",
            "client_ips: the condition is empty",
        ),
        (
            "{ authorize: { allow: [{ client_ips: null }] } }",
            "found nothing",
        ),
        ("{ authorize: { allow: [null] } }", "allow[0]"),
        (
            "{ authorize: { deny: [{ unless: {} }] } }",
            "the exception covers every request",
        ),
        (
            "{ authorize: { deny: [{ claims: { a: { b: c } } }] } }",
            "invalid claim condition",
        ),
    ] {
        let yaml = format!(
            "{{ kind: Listener, name: a, bind: ':80', protocol: http, filters: [{filters}] }}"
        );
        let errors = errors_of(&yaml);
        assert!(errors.contains(expected), "{filters}: {errors}");
    }
}

#[test]
fn a_tcp_listener_accepts_only_rules_on_the_address() {
    for (filter, expected) in [
        ("compress: {}", "only `authorize` applies"),
        (
            "authorize: { deny: [{ path: /a }] }",
            "use only `client_ips`",
        ),
        (
            "authorize: { deny: [{ unless: { identities: ['*'] } }] }",
            "use only `client_ips`",
        ),
    ] {
        let yaml = format!(
            "{{ kind: Listener, name: a, bind: ':80', protocol: tcp, to: a, filters: [{{ {filter} }}] }}"
        );
        let errors = errors_of(&yaml);
        assert!(errors.contains(expected), "{filter}: {errors}");
    }
}

#[test]
fn a_likely_typo_in_skip_filters_is_a_warning() {
    let warnings = |yaml: &str| texts(&validate_config(&set_of(yaml)).unwrap().warnings());
    assert_eq!(warnings(GATEWAY), [""; 0]);
    let found = warnings(&GATEWAY.replace("[office]", "[ofice]"));
    assert!(found[0].contains("did you mean `office`?"), "{found:?}");
}

#[test]
fn explain_lists_the_filters_in_order() {
    let config = compiled(&set_of(GATEWAY)).config;
    let request = ExplainRequest::get("/health").unwrap();
    let text = explain(&config, &request, &|_, _| EndpointHealth::default()).to_string();
    let filters: Vec<_> = text
        .lines()
        .filter(|it| it.starts_with("filter "))
        .collect();
    let expected = [
        "filter compress (listener): ",
        "filter office (authorize, virtual host): skipped by this route",
        "filter ext_authz (virtual host): ",
        "filter cors (route): ",
    ];
    assert_eq!(filters.len(), expected.len(), "{text}");
    for (line, start) in filters.iter().zip(expected) {
        assert!(line.starts_with(start), "{text}");
    }
}

#[test]
fn the_graph_shows_filters_and_the_clusters_that_they_call() {
    let text = graph(&compiled(&set_of(GATEWAY)).config).to_text();
    for expected in [
        ":80 [filters: compress]",
        "[filters: office (authorize), ext_authz]",
        "cluster auth (called by ext_authz)",
        "path /health [skips: office] [filters: cors]",
    ] {
        assert!(text.contains(expected), "{expected}:\n{text}");
    }
}

#[test]
fn only_the_filters_of_a_changed_resource_are_reported_as_changed() {
    let mut set = set_of(GATEWAY);
    let before = compiled(&set);
    let plain = "{ kind: Listener, name: web, bind: ':80', protocol: http }";
    set.insert(parse_documents("test", plain).unwrap().remove(0));
    let after = compile(
        &set,
        &node("n1", &[]),
        Some(&before),
        model::ConfigRevision(2),
    );
    let changes = after.config.filters.changed_since(&before.config.filters);
    let counts: Vec<_> = changes
        .map(|it| (it.before.len(), it.after.len()))
        .collect();
    assert_eq!(counts, [(1, 0)]);
    assert_eq!(after.config.filters.iter().count(), 3);
}

#[test]
fn max_stale_is_one_hour_by_default() {
    for (field, expected) in [("", 1), (", max_stale: 2h", 2)] {
        let set = crate::set(&format!(
            "{{kind: Secret, name: login, values: {{cookie: {}}}}}\n---\n\
             {{kind: Listener, name: web, bind: ':80', protocol: http, filters: [oidc: {{\
             issuer: 'https://id.test', client_id: a, \
             cookie_secret: {{secret: login, key: cookie}}{field}}}]}}",
            "k".repeat(32)
        ));
        let config = compiled(&set).config;
        let FilterKind::Oidc(oidc) = &config.filters.iter().next().unwrap().kind else {
            panic!("expected oidc");
        };
        assert_eq!(oidc.max_stale.as_secs(), expected * 3600);
    }
}
