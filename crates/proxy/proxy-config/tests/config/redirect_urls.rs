//! The remedy for a redirect whose target is written as a URL is valid config.

use proxy_config::parse_documents;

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
