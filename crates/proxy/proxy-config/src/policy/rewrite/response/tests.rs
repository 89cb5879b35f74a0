//! Tests of each header's rewrite.

use proptest::prelude::*;

use super::*;

const ORIGINS: Origins<'_> = Origins {
    client_scheme: "https",
    client_host: "www.shop.test:8443",
    is_upstream_tls: false,
    upstream_hosts: &["app.internal", "10.0.0.1:9003"],
};

/// For an upstream whose `prefix` is published as `/site`.
fn rewrite(prefix: &str) -> ResponseRewrite {
    let json = r#"{ "hosts": ["localhost:3000"], "paths": { "/auth/": "/" } }"#;
    let spec: ResponseRewriteSpec = serde_json::from_str(json).unwrap();
    spec.compile(Some((prefix, "/site")))
}

#[test]
fn urls_of_the_upstream_get_the_clients_origin_and_prefix() {
    for (url, expected) in [
        ("http://app.internal:9003/dir/", "ORIGIN/site/dir/"),
        ("HTTP://App.Internal:80/a?b=/c#d", "ORIGIN/site/a?b=/c#d"),
        ("https://app.internal", "ORIGIN/site/"),
        ("//10.0.0.1:9003?a", "ORIGIN/site/?a"),
        ("http://localhost:3000/auth/in", "ORIGIN/in"),
        ("/", "/site/"),
        ("/authors", "/site/authors"),
        ("/auth?next=//a", "/?next=//a"),
        ("/auth//other.test", "/other.test"),
    ] {
        let expected = expected.replace("ORIGIN", "https://www.shop.test:8443");
        assert_eq!(rewrite("/").url(url, &ORIGINS), Some(expected), "{url}");
    }
}

#[test]
fn listed_urls_replace_the_automatic_rewrite() {
    let json = r#"{ "urls": { "http://": "https://", "http://app/": "/site/" } }"#;
    let spec: ResponseRewriteSpec = serde_json::from_str(json).unwrap();
    let rewrite = spec.compile(Some(("/", "/site")));
    for (url, expected) in [
        ("http://app/a", Some("https://www.shop.test:8443/site/a")),
        ("http://other/a", Some("https://other/a")),
        ("/a", None),
    ] {
        assert_eq!(rewrite.url(url, &ORIGINS).as_deref(), expected);
    }
    let cookie = "a=b; Path=/; Domain=app.internal";
    assert_eq!(rewrite.cookie(cookie, &ORIGINS).unwrap(), cookie);
}

#[test]
fn other_urls_are_kept() {
    for url in [
        "https://id.test/?next=http://app.internal/",
        "http://app.internal:9004/",
        "http://app.internal.other.test/",
        "http://app.internal@other.test/",
        "ftp://app.internal/",
        "next?to=//app.internal/",
        "../up",
        "",
    ] {
        assert_eq!(rewrite("/").url(url, &ORIGINS), None, "{url}");
    }
}

#[test]
fn a_redirect_to_https_does_not_loop() {
    for (is_upstream_tls, expected) in [
        (false, "https://www.shop.test/site/a"),
        (true, "http://www.shop.test:8443/site/a"),
    ] {
        let origins = Origins {
            client_scheme: "http",
            is_upstream_tls,
            ..ORIGINS
        };
        assert_eq!(
            rewrite("/")
                .url("https://app.internal/a", &origins)
                .unwrap(),
            expected
        );
    }
}

#[test]
fn refresh_keeps_its_form() {
    for (value, expected) in [
        ("5; url=/a?b=c", Some("5; url=/site/a?b=c")),
        ("0.5,URL = '/auth'", Some("0.5,URL = '/'")),
        ("0; /a?url=b", Some("0; /site/a?url=b")),
        ("0; ../a", None),
        ("5", None),
    ] {
        assert_eq!(rewrite("/").refresh(value, &ORIGINS).as_deref(), expected);
    }
}

#[test]
fn cookies_get_the_clients_scope() {
    for (prefix, cookie, expected) in [
        ("/", "a=1; Path=/; HttpOnly", "a=1; Path=/site; HttpOnly"),
        ("/", "path=/;path=/b/", "path=/;path=/site/b/"),
        ("/", "a=1; Path=", "a=1; Path="),
        ("/", "__Host-a=1; Path=/", "__Host-a=1; Path=/"),
        ("/app/v1", "a=1; Path=/app", "a=1; Path=/site"),
        ("/app", "a=1; Path=/", "a=1; Path=/"),
        ("/app", "a=1; Path=/apps", "a=1; Path=/apps"),
        ("/", "a=1; Domain=.Internal; Secure", "a=1; Secure"),
        ("/", "a=1; Domain=shop.test", "a=1; Domain=shop.test"),
        ("/", "a=1; Domain=other.test", "a=1; Domain=other.test"),
        ("/", "a=\u{ff}; Path=/\u{a0}", "a=\u{ff}; Path=/site/\u{a0}"),
    ] {
        let twice = |text| {
            HeaderList::from_iter([text; 2].map(|it| (SET_COOKIE, from_latin1(it).unwrap())))
        };
        let mut headers = twice(cookie);
        rewrite(prefix).apply(&mut headers, &ORIGINS);
        assert_eq!(headers, twice(expected));
    }
}

proptest! {
    #[test]
    fn no_value_is_rewritten_to_another_site(value in r"(/a|http://a|0;url=|a;path=)?[/\\\ta:1@?;'é]{0,6}") {
        fuzz(value.as_bytes());
    }
}
