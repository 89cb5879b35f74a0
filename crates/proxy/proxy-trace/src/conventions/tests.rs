//! Tests of the names, attributes and status of spans.

use proxy_config::compiled::ATTRIBUTE_BYTES_MAX;

use super::*;
use crate::batch::{Span, Value};
use crate::fuzz::settings;
use crate::testing::{attempt, exchange, headers};

fn request(exchange: Exchange<'_>) -> RequestSpan<'_> {
    RequestSpan {
        exchange,
        client_address: "127.0.0.2",
        listener: "edge",
        route: None,
        route_path: None,
        request_id: "id",
        flags: &[],
        filter: None,
        bytes_received: 0,
        bytes_sent: 2,
    }
}

/// Calls `check` with the exchange as a server span and as a client span.
fn record<T>(exchange: Exchange<'_>, check: impl Fn(Span<'_>, Span<'_>) -> T) -> T {
    let mut batch = Batch::default();
    request(exchange).record(&settings(), &mut batch);
    attempt(exchange).record(&mut batch);
    let spans: Vec<_> = batch.spans().collect();
    check(spans[0], spans[1])
}

/// The value of an attribute as text; empty if the span lacks it.
fn text(span: Span<'_>, key: &str) -> String {
    match span.attribute(key) {
        Some(Value::Text(text)) => text.into(),
        Some(Value::Number(number)) => number.to_string(),
        Some(Value::Bool(value)) => value.to_string(),
        None => String::new(),
    }
}

#[test]
fn errors_depend_on_the_side_and_the_protocol() {
    let headers = HeaderList::new();
    for (status, grpc_status, failure, expected) in [
        (Some(302), None, None, ["", ""]),
        (Some(404), None, None, ["", "404"]),
        (Some(500), None, None, ["500", "500"]),
        (Some(200), None, Some("UC"), ["UC", "UC"]),
        (None, None, Some("UF"), ["UF", "UF"]),
        (Some(200), Some(0), None, ["", ""]),
        (Some(200), Some(5), None, ["", "NOT_FOUND"]),
        (Some(200), Some(14), None, ["UNAVAILABLE"; 2]),
        (Some(200), Some(99), None, ["UNKNOWN"; 2]),
    ] {
        let exchange = Exchange {
            status,
            grpc_status,
            failure,
            is_grpc: grpc_status.is_some(),
            ..exchange(&headers)
        };
        record(exchange, |server, client| {
            for (span, expected) in [server, client].into_iter().zip(expected) {
                assert_eq!(text(span, "error.type"), expected, "{exchange:?}");
                assert_eq!(span.error.is_some(), !expected.is_empty());
            }
        });
    }
}

#[test]
fn names_come_from_the_route_and_never_from_the_path() {
    let headers = HeaderList::new();
    let template = PathCondition::Template("/users/{id}".parse().unwrap());
    for (method, path, expected) in [
        ("GET", PathCondition::Any, "GET"),
        (
            "GET",
            PathCondition::Prefix("/users/".into()),
            "GET /users/*",
        ),
        ("PUT", template, "PUT /users/{id}"),
        ("PURGE", PathCondition::Exact("/a".into()), "HTTP /a"),
    ] {
        let mut span = request(exchange(&headers));
        (span.exchange.method, span.route_path) = (method, Some(&path));
        let mut batch = Batch::default();
        span.record(&settings(), &mut batch);
        let span = batch.spans().next().unwrap();
        assert_eq!(span.name, expected);
        let route = expected.split_once(' ').unwrap_or_default().1;
        assert_eq!(text(span, "http.route"), route);
        let is_other = text(span, "http.request.method") == "_OTHER"
            && text(span, "http.request.method_original") == method;
        assert_eq!(is_other, method == "PURGE");
    }
}

#[test]
fn only_a_plausible_grpc_method_names_its_span() {
    let headers = HeaderList::new();
    let api = ResourceName {
        namespace: "shop".into(),
        name: "api".into(),
    };
    for (path, cluster, code, expected) in [
        ("/a.B/Get", Some(&api), 0, "a.B/Get"),
        ("/a.B/Get", Some(&api), 12, "grpc"),
        ("/a.B/Get", None, 16, "grpc"),
        ("/a.B/Get/7", Some(&api), 0, "grpc"),
    ] {
        let exchange = Exchange {
            path,
            cluster,
            is_grpc: true,
            grpc_status: Some(code),
            ..exchange(&headers)
        };
        record(exchange, |server, client| {
            assert_eq!([server.name, client.name], [expected; 2]);
            let key = match expected {
                "grpc" => "rpc.method_original",
                _ => "rpc.method",
            };
            assert_eq!(text(server, key), path[1..]);
            assert_eq!(text(server, CLUSTER), cluster.map_or("", |_| "shop/api"));
        });
    }
}

#[test]
fn urls_lose_what_may_be_a_credential() {
    let headers = HeaderList::new();
    let exchange = Exchange {
        query: "key=secret&secret&c2VjcmV0==&a=b=secret",
        ..exchange(&headers)
    };
    record(exchange, |server, client| {
        let query = "key=REDACTED&REDACTED&REDACTED&a=REDACTED";
        assert_eq!(text(server, "url.query"), query);
        let url = format!("http://api.test/users/7?{query}");
        assert_eq!(text(client, "url.full"), url);
    });
    for (host, scheme, expected) in [
        ("a.test", "https", Some(("a.test", 443))),
        ("a.test:81", "http", Some(("a.test", 81))),
        ("[::1]", "http", Some(("::1", 80))),
        ("[::1]:81", "http", Some(("::1", 81))),
        ("user:secret@a.test", "http", None),
        ("a.test:x", "http", None),
    ] {
        assert_eq!(url::server(host, scheme), expected);
    }
}

#[test]
fn long_values_are_truncated_between_characters() {
    let long = format!("/{}", "é".repeat(5000));
    let headers = headers(&[("user-agent", &long)]);
    let exchange = Exchange {
        path: &long,
        query: &"a=1&".repeat(5000),
        ..exchange(&headers)
    };
    record(exchange, |server, client| {
        for key in ["url.path", "user_agent.original"] {
            assert_eq!(text(server, key), long[..ATTRIBUTE_BYTES_MAX - 1]);
        }
        assert_eq!(text(server, "url.query").len(), ATTRIBUTE_BYTES_MAX);
        assert!(text(client, "url.full").ends_with('é'));
    });
}
