//! The URLs of redirects: the remedy for a target that is written as one, and those that `expect` names.

use proxy_config::{parse_documents, validate_config};

/// The errors of a virtual host with this route.
fn errors(route: &str) -> Vec<String> {
    let yaml = format!("kind: VirtualHost\nname: a\ndomains: [a.test]\nroutes:\n- {route}\n");
    let errors = parse_documents("in.yaml", &yaml).err().unwrap_or_default();
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn a_redirect_to_a_url_is_given_its_fields() {
    let plans = r#"{ scheme: https, host: "shop.test", path: "/plans" }"#;
    for (target, fields) in [
        ("https://shop.test/plans", plans),
        ("{ url: 'https://shop.test/plans' }", plans),
        ("{ path: 'https://shop.test/plans' }", plans),
        (
            "{ host: 'http://[::1]:81' }",
            r#"{ scheme: http, host: "[::1]:81" }"#,
        ),
        ("{ location: /plans }", r#"{ path: "/plans" }"#),
        (
            "true",
            "{ scheme: https, host: shop.example.com, path: /plans }",
        ),
    ] {
        let found = errors(&format!("redirect: {target}"));
        assert!(
            matches!(&found[..], [only] if only.contains(fields)),
            "{found:?}"
        );
        assert_eq!(errors(&format!("redirect: {fields}")), [""; 0]);
    }
}

#[test]
fn a_redirect_to_a_query_is_pointed_to_a_direct_response() {
    let response = "respond: { status: 301, headers: { location: URL } }";
    for target in [
        "https://shop.test/a?b=c",
        "'/a#b'",
        "{ host: shop.test, path: '/a?b=c' }",
    ] {
        let found = errors(&format!("redirect: {target}"));
        assert!(
            matches!(&found[..], [only] if only.contains(response)),
            "{found:?}"
        );
    }
    assert_eq!(
        errors(&response.replace("URL", "'https://shop.test/a?b=c'")),
        [""; 0]
    );
}

#[test]
fn an_expectation_names_the_scheme_of_its_request() {
    let errors = |fields: &str| {
        let host = format!(
            "{{kind: VirtualHost, name: a, domains: [a.test], routes: [redirect: {{path: /new}}], \
             expect: [{{get: /old, {fields}}}]}}"
        );
        let errors = validate_config(&crate::set(&host)).err();
        crate::texts(&errors.unwrap_or_default()).join("\n")
    };
    assert_eq!(errors("redirect: 'http://a.test/new'"), "");
    assert_eq!(errors("scheme: https, redirect: 'https://a.test/new'"), "");
    // A route that fails to send plain requests to HTTPS must not pass.
    let found = errors("redirect: 'https://a.test/new'");
    assert!(found.contains("add `scheme: https`"), "{found}");
    for wrong in [
        "redirect: 'https://a.test/other'",
        "scheme: http, redirect: 'https://a.test/new'",
        "scheme: https, redirect: 'http://a.test/new'",
    ] {
        let found = errors(wrong);
        assert!(found.contains("fix the routes or the"), "{found}");
    }
}
