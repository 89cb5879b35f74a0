//! Rewrites by regular expression, template and header.

use proxy_config::parse_documents;
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{BASE, compiled, set, texts, with};

fn host(routes: &str) -> String {
    format!("{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{routes}]}}")
}

#[test]
fn validates_rewrites() {
    let template = "match: {path_template: '/u/{id}/{*rest}'}, to: a";
    for (route, part) in [
        (
            "to: a, rewrite: {path: /a, path_regex: {pattern: a, substitution: b}}".to_owned(),
            "rewrite: `path` and `path_regex` are mutually exclusive; set only one",
        ),
        (
            "to: a, rewrite: {path: /a, path_prefix: /b, path_template: /c}".to_owned(),
            "rewrite: `path` and `path_prefix` and `path_template` are mutually exclusive; set \
             only one",
        ),
        (
            "to: a, rewrite: {path_regex: {pattern: '(', substitution: b}}".to_owned(),
            "rewrite.path_regex.pattern: \"(\" is not a regular expression: unclosed group",
        ),
        (
            "to: a, rewrite: {path_regex: {pattern: a, substitution: '\\1'}}".to_owned(),
            "rewrite.path_regex.substitution: the expression has no group 1; it has 0",
        ),
        (
            "to: a, rewrite: {path_regex: {pattern: a}}".to_owned(),
            "rewrite.path_regex: `substitution` is missing",
        ),
        (
            "to: a, rewrite: {path_template: '/{id}'}".to_owned(),
            "rewrite.path_template: the route matches no template",
        ),
        (
            format!("{template}, rewrite: {{path_template: '/{{idd}}'}}"),
            "rewrite.path_template: the route's template has no `idd`; did you mean `id`?",
        ),
        (
            format!("{template}, rewrite: {{path_template: '/../{{id}}'}}"),
            "rewrite.path_template: \"/../{id}\" is not a valid rewrite template: a `..` segment \
             leads above the root",
        ),
        (
            format!("{template}, rewrite: {{path_template: '/100%/{{id}}'}}"),
            "rewrite.path_template: \"/100%/{id}\" is not a valid rewrite template: it has a `%`",
        ),
        (
            "to: a, rewrite: {host: a, host_from_header: b}".to_owned(),
            "rewrite: `host` and `host_from_header` are mutually exclusive; set only one",
        ),
        (
            "redirect: {path_regex: {pattern: a, substitution: '\\2'}}".to_owned(),
            "redirect.path_regex.substitution: the expression has no group 2",
        ),
    ] {
        let errors = texts(&parse_documents("in", &host(&format!("{{{route}}}"))).unwrap_err());
        let is_reported = |error: &String| error.contains(&format!("routes[0].{part}"));
        assert!(
            errors.iter().any(is_reported),
            "{errors:#?}\nshould have {part}"
        );
    }
}

#[test]
fn explains_the_rewritten_request() {
    let routes = r"
      {match: {path_prefix: /s}, to: a, rewrite: {path_regex: {pattern: '^/s/([^/]+)(.*)$', substitution: '\2/i/\1'}}},
      {match: {path_template: '/u/{id}/{*rest}'}, to: a, rewrite: {path_template: '/{rest}/of/{id}', host_from_header: x-host}},
      {match: {path_prefix: /bad}, to: a, rewrite: {path_regex: {pattern: '^/bad', substitution: bad}}},
      {match: {path_prefix: /old}, redirect: {path_regex: {pattern: '/old/(.*)', substitution: '/new/\1'}}},
      {match: {headers: [{name: x-forwarded-proto, exact: http}]}, to: a, rewrite: {host_from_header: x-host}, headers: {request: {set: {x-host: b}}}}";
    let config = compiled(&with(&set(BASE), &host(routes))).config;
    for (path, outcome) in [
        (
            "/s/x/y?q",
            "routes[0] matches: forward to a, as /y/i/x for host shop.test",
        ),
        (
            "/u/7/a/b",
            "routes[1] matches: forward to a, as /a/b/of/7 for host in.test:81",
        ),
        (
            "/bad/x",
            "routes[2] matches: respond 500: the rewritten path is invalid",
        ),
        (
            "/old/x?q",
            "routes[3] matches: redirect 301 to http://shop.test/new/x?q",
        ),
        (
            "/",
            "routes[4] matches: forward to a, as / for host x-host after header mutations",
        ),
    ] {
        let mut request = ExplainRequest::get(&format!("http://shop.test{path}")).unwrap();
        request.headers = vec![("X-Host".into(), "in.test:81".into())];
        let health = |_: &_, _: &_| EndpointHealth::default();
        assert_eq!(explain(&config, &request, &health).outcome, outcome);
    }
}

#[test]
fn only_a_read_of_a_stripped_prefix_is_redirected_to_its_directory() {
    let routes = "
      {match: {path_prefix: /wiki}, to: a, rewrite: {path_prefix: /, response: {}}},
      {match: {path_prefix: /docs/}, to: a, rewrite: {path_prefix: /en/, response: {}}},
      {match: {path_prefix: /plain}, to: a, rewrite: {path_prefix: /}},
      {match: {path_prefix: /v1}, to: a, rewrite: {path_prefix: /v2, response: {}}},
      {match: {path_prefix: /listed}, to: a, rewrite: {path_prefix: /, response: {urls: {}}}},
      {match: {path: /exact}, to: a, rewrite: {path_prefix: /, response: {}}},
      {match: {path: /loop/}, redirect: {path: /loop}},
      {match: {path_prefix: /loop}, to: a, rewrite: {path_prefix: /, response: {}}},
      {to: a, rewrite: {path_prefix: /app/, response: {}}}";
    let config = compiled(&with(&set(BASE), &host(routes))).config;
    let upgrade = [("connection", "upgrade"), ("upgrade", "websocket")];
    for (method, path, headers, location) in [
        ("GET", "/wiki", &[][..], Some("/wiki/")),
        ("HEAD", "/wiki?a=1", &[], Some("/wiki/?a=1")),
        ("GET", "/docs", &[], Some("/docs/")),
        ("POST", "/wiki", &[], None),
        ("GET", "/wiki", &upgrade, None),
        ("GET", "/wiki/", &[], None),
        ("GET", "/wiki/a", &[], None),
        ("GET", "/plain", &[], None),
        ("GET", "/v1", &[], None),
        ("GET", "/listed", &[], None),
        ("GET", "/exact", &[], None),
        ("GET", "/loop", &[], None),
        ("GET", "/", &[], None),
    ] {
        let mut request = ExplainRequest::get(&format!("http://shop.test{path}")).unwrap();
        request.method = method.into();
        request.headers = Vec::from_iter(
            headers
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into())),
        );
        let explained = explain(&config, &request, &|_, _| EndpointHealth::default());
        let found = explained
            .outcome
            .split_once("redirect 301 to ")
            .map(|(_, url)| url);
        assert_eq!(found, location, "{method} {path}: {}", explained.outcome);
        assert_eq!(
            explained.chosen.unwrap().targets.is_empty(),
            location.is_some()
        );
    }
}

#[test]
fn an_expectation_of_a_stripped_prefix_may_name_its_cluster_or_its_redirect() {
    for (expected, holds) in [("to: a", true), ("status: 301", true), ("to: b", false)] {
        let host = format!(
            "{{kind: VirtualHost, name: shop, domains: [shop.test], expect: [{{get: /wiki, {expected}}}],
              routes: [{{match: {{path_prefix: /wiki}}, to: a, rewrite: {{path_prefix: /, response: {{}}}}}}]}}"
        );
        let result = proxy_config::validate_config(&with(&set(BASE), &host));
        assert_eq!(result.is_ok(), holds, "{expected}");
    }
}
