//! Tests of the validation, linking and defaults of `ext_authz`.

use super::HeaderPatterns;
use crate::pipeline::compile::validate_config;
use crate::pipeline::parse::parse_documents;

/// The errors of a config with these settings, one per line.
fn errors(settings: &str) -> String {
    let yaml = format!(
        "{{ kind: Listener, name: web, bind: ':8080', protocol: http, \
            filters: [{{ ext_authz: {{ {settings} }} }}] }}\n---\n\
         {{ kind: Cluster, name: old, endpoints: ['127.0.0.1:1'] }}\n---\n\
         {{ kind: Cluster, name: new, endpoints: ['127.0.0.1:1'], http: h2 }}"
    );
    let resources = parse_documents("test", &yaml);
    let result = resources.and_then(|all| validate_config(&all.into_iter().collect()).map(drop));
    let errors = result.err().unwrap_or_default();
    let lines: Vec<_> = errors.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

#[test]
fn accepts_a_cluster_or_a_url_with_either_protocol() {
    for settings in [
        "cluster: old",
        "cluster: old, path_prefix: '/auth?rd='",
        "cluster: old, protocol: forward_auth, path: '/auth?group=a', sign_in: { url: /start }",
        "url: 'http://a/b?c', protocol: forward_auth, sign_in: { url: 'https://a/?b=c' }",
        "to: new, failure_mode_allow: true",
        "cluster: new, protocol: grpc, body: {}",
        "url: 'http://127.0.0.1:1/check', request_headers: ['*']",
        "url: 'http://127.0.0.1:1', protocol: grpc",
    ] {
        assert_eq!(errors(settings), "", "{settings}");
    }
}

#[test]
fn rejects_settings_that_cannot_work() {
    for (settings, expected) in [
        ("", "set either `cluster` or `url`"),
        (
            "cluster: old, url: 'http://a'",
            "set either `cluster` or `url`",
        ),
        ("cluster: gone", "gone"),
        ("to: old, protocol: forward_auth", "needs the path"),
        ("to: old, path: /a", "set `protocol: forward_auth`"),
        ("to: old, path_prefix: '/a?b c='", "percent-encode"),
        (
            "url: 'http://a', protocol: forward_auth, body: {}",
            "without a body",
        ),
        ("to: old, sign_in: { url: '//a/b' }", "not an HTTP URL"),
        (
            "to: old, sign_in: { url: '/a?rd=$uri' }",
            "adds the parameter",
        ),
        (
            "to: old, sign_in: { url: /a, return_parameter: 'a&b' }",
            "not a parameter name",
        ),
        ("cluster: old, protocol: grpc", "set `http: h2`"),
        ("url: 'http://a/?b'", "has a query"),
        ("url: 'http://a/b', protocol: grpc", "has a path"),
        ("url: 'http://a', path_prefix: /b", "write it there"),
        (
            "to: new, protocol: grpc, path_prefix: /b",
            "only the HTTP protocol",
        ),
        (
            "to: old, context_extensions: { a: b }",
            "only the gRPC protocol",
        ),
        (
            "to: old, body: { pack_as_bytes: true }",
            "only the gRPC protocol",
        ),
        ("to: old, body: { max_size: 17MiB }", "out of range"),
        ("to: old, timeout: 0s", "duration is zero"),
        ("to: old, status_on_error: 100", "invalid response status"),
        ("to: old, upstream_headers: ['*']", "every header"),
        (
            "to: old, upstream_headers: [content-length]",
            "the proxy sets",
        ),
        ("to: old, service_headers: { te: a }", "the proxy sets"),
        ("to: old, request_headers: ['*-id']", "can only end a name"),
        ("to: old, request_headers: [a, A]", "given twice"),
    ] {
        let errors = errors(settings);
        assert!(errors.contains(expected), "{settings}: {errors}");
    }
}

#[test]
fn patterns_match_names_prefixes_and_lookalikes() {
    let patterns = HeaderPatterns::new(&[], &["x-user", "x-auth-*"]);
    for (name, matches, is_lookalike) in [
        ("x-user", true, true),
        ("x-auth-role", true, true),
        ("x_user", false, true),
        ("x.user", false, true),
        ("x_auth_role", false, true),
        ("x-users", false, false),
        ("x-use", false, false),
        ("x-auth", false, false),
    ] {
        let actual = (patterns.matches(name), patterns.matches_lookalike(name));
        assert_eq!(actual, (matches, is_lookalike), "{name}");
    }
    assert!(HeaderPatterns::all().matches("host") && !HeaderPatterns::all().names("host"));
}
