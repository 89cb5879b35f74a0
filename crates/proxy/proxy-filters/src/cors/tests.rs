//! Tests of the policy's decisions. `proxy-server` tests the filter with real requests.

use http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, VARY};
use http_head::Token;

use super::*;
use crate::testing::{TestRequest, compile_filter, resolve, worker_without_clusters};

const APP: &str = "https://app.test";

fn filter(settings: &str) -> Rc<dyn Filter> {
    let config = compile_filter(&format!("cors: {{ {settings} }}"), "");
    let factory = crate::start(&config, &NodeContext::default());
    factory
        .unwrap()
        .unwrap()
        .for_worker(&worker_without_clusters())
}

async fn preflight(filter: &dyn Filter, method: &str, more: &[(&str, &str)]) -> Box<Reply> {
    let headers = [("origin", APP), ("access-control-request-method", method)];
    let mut request = TestRequest::new(Method::OPTIONS, "/", &[&headers, more].concat());
    resolve(filter.on_request(&mut request)).await.unwrap()
}

/// The response headers for a request with these `Origin` lines.
fn response_headers(filter: &dyn Filter, origins: &[&str]) -> HeaderList {
    let lines: Vec<_> = origins.iter().map(|origin| ("origin", *origin)).collect();
    let request = TestRequest::new(Method::GET, "/", &lines);
    let mut headers = HeaderList::new();
    let mut response = Response {
        status: StatusCode::OK,
        headers: &mut headers,
        endpoint: None,
        has_body: false,
    };
    filter.on_response(&request, &mut response);
    headers
}

#[tokio::test]
async fn a_preflight_is_checked_against_each_list() {
    let filter = filter(&format!(
        "origins: ['{APP}'], methods: [put], headers: [X-A, X-B]"
    ));
    let asking = |names| [("access-control-request-headers", names)];
    let allowed = preflight(&*filter, "PUT", &asking("x-b, X-A")).await;
    assert_eq!(allowed.status, 200);
    assert_eq!(&allowed.headers[ACCESS_CONTROL_ALLOW_METHODS], "PUT");
    assert_eq!(&allowed.headers[ACCESS_CONTROL_ALLOW_HEADERS], "x-b, X-A");
    for (method, more, rule) in [
        ("DELETE", asking("x-a"), "method not allowed"),
        ("PUT", asking("x-a,x-c"), "header not allowed"),
        ("PUT", [("origin", APP)], "origin not allowed"),
        (
            "PUT",
            [(REQUEST_PRIVATE_NETWORK, "true")],
            "private network not allowed",
        ),
    ] {
        let denied = preflight(&*filter, method, &more).await;
        assert_eq!((denied.status.as_u16(), &*denied.rule), (403, rule));
        assert!(!denied.headers.contains_key(Token::AccessControlAllowOrigin));
    }
}

#[tokio::test]
async fn a_preflight_with_credentials_gets_no_wildcard() {
    let filter = filter(&format!(
        "origins: ['{APP}'], methods: ['*'], headers: ['*'], credentials: true, \
         private_network: true, max_age: 2h"
    ));
    let more = [
        ("access-control-request-headers", "authorization"),
        (REQUEST_PRIVATE_NETWORK, "true"),
    ];
    let headers = preflight(&*filter, "PURGE", &more).await.headers;
    assert_eq!(&headers[ACCESS_CONTROL_ALLOW_ORIGIN], APP);
    assert_eq!(&headers[ACCESS_CONTROL_ALLOW_METHODS], "PURGE");
    assert_eq!(&headers[ACCESS_CONTROL_ALLOW_HEADERS], "authorization");
    assert_eq!(&headers[ACCESS_CONTROL_ALLOW_CREDENTIALS], "true");
    assert_eq!(&headers[ALLOW_PRIVATE_NETWORK], "true");
    assert_eq!(&headers[ACCESS_CONTROL_MAX_AGE], "7200");
}

#[test]
fn only_an_allowed_origin_is_returned() {
    let local = "origin_regex: ['http://localhost:[0-9]+']";
    for (settings, origins, expected) in [
        ("origins: ['HTTPS://App.test:443/']", &[APP][..], Some(APP)),
        ("origins: ['https://*.test']", &[APP], Some(APP)),
        ("origins: ['https://*.test']", &[APP, APP], None),
        ("origins: ['*']", &[APP], Some("*")),
        ("origins: ['*']", &[], None),
        ("origins: ['*']", &["null"], None),
        ("origins: ['null']", &["null"], Some("null")),
        ("origin_regex: ['.*']", &["null"], None),
        (
            local,
            &["http://localhost:3000"],
            Some("http://localhost:3000"),
        ),
        (local, &["http://localhost:3000.other.test"], None),
    ] {
        let headers = response_headers(&*filter(settings), origins);
        let allowed = headers.get(Token::AccessControlAllowOrigin);
        assert_eq!(
            allowed.map(|it| it.to_str().unwrap()),
            expected,
            "{settings}"
        );
        assert_eq!(&headers[VARY], "Origin");
    }
}
