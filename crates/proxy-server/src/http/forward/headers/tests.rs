//! Tests of the request head that upstreams receive.

use bytes::Bytes;
use http::{HeaderName, StatusCode};
use proxy_config::RequestPath;

use super::*;

fn map(fields: &[(&'static str, &str)]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        headers.append(HeaderName::from_static(name), value.parse().unwrap());
    }
    headers
}

fn request(method: Method, fields: &[(&'static str, &str)], framing: Framing) -> String {
    let head = RequestHead {
        method,
        headers: map(fields),
        ..RequestHead::default()
    };
    let target = Target {
        host: "h:8",
        path: RequestPath::from_normalized("/p".into()),
        query: "?q",
    };
    let add = Additions {
        scheme: "http",
        target: &target,
        original: None,
        framing,
        peer: "1.2.3.4",
        trusted: false,
        vouched: Vouched::default(),
        request_id: "id",
        forwards_expect: false,
        switching: None,
    };
    let mut out = Vec::new();
    write_request(&mut out, &head, add.target.host, &add);
    String::from_utf8(out).unwrap()
}

fn response(
    method: Method,
    status: u16,
    fields: &[(&'static str, &str)],
    framing: Framing,
) -> String {
    let head = ResponseHead {
        status: StatusCode::from_u16(status).unwrap(),
        reason: Bytes::from_static(b"Why"),
        headers: map(fields),
        ..ResponseHead::default()
    };
    let mut clock = WallClock::default();
    let options = ResponseOptions {
        framing,
        connection: ConnectionOption::KeepAlive,
        clock: &mut clock,
    };
    let mut out = Vec::new();
    write_response(&mut out, &method, &head, options);
    let now = clock.date();
    String::from_utf8(out).unwrap().replace(now, "now")
}

#[test]
fn request_keeps_its_fields_and_gets_the_proxy_fields() {
    let written = request(
        Method::GET,
        &[("host", "x"), ("a", "1"), ("a", "2")],
        Framing::Empty,
    );
    assert_eq!(
        written,
        "GET /p?q HTTP/1.1\r\nhost: h:8\r\na: 1\r\na: 2\r\nx-forwarded-for: 1.2.3.4\r\n\
         x-forwarded-proto: http\r\nx-request-id: id\r\n\r\n"
    );
}

#[test]
fn hop_by_hop_fields_are_removed() {
    let fields = [
        (
            "connection",
            "keep-alive, X-Secret, upgrade, x-forwarded-for",
        ),
        ("x-secret", "s"),
        ("keep-alive", "5"),
        ("proxy-connection", "keep-alive"),
        ("proxy-authorization", "Basic x"),
        ("upgrade", "websocket"),
        ("http2-settings", "x"),
        ("transfer-encoding", "chunked"),
        ("te", "gzip"),
        ("expect", "100-continue"),
        ("stays", "1"),
    ];
    let written = request(Method::POST, &fields, Framing::Chunked);
    assert_eq!(
        written,
        "POST /p?q HTTP/1.1\r\nhost: h:8\r\nstays: 1\r\nx-forwarded-for: 1.2.3.4\r\n\
         x-forwarded-proto: http\r\nx-request-id: id\r\ntransfer-encoding: chunked\r\n\r\n"
    );
}

#[test]
fn forwarded_fields_are_appended_and_cannot_be_forged() {
    let fields = [
        ("x-forwarded-for", "9.9.9.9"),
        ("x-forwarded-for", "8.8.8.8"),
        ("x-forwarded-proto", "https"),
        ("te", "trailers"),
    ];
    let written = request(Method::POST, &fields, Framing::Empty);
    for expected in [
        "x-forwarded-for: 9.9.9.9, 8.8.8.8, 1.2.3.4\r\n",
        "x-forwarded-proto: http\r\n",
        "te: trailers\r\nconnection: te\r\n",
        "content-length: 0\r\n",
    ] {
        assert_eq!(written.matches(expected).count(), 1, "{written}");
    }
}

#[test]
fn response_gets_new_framing() {
    let fields = [
        ("connection", "x-hop"),
        ("x-hop", "1"),
        ("transfer-encoding", "chunked"),
        ("content-length", "9"),
        ("server", "s"),
    ];
    assert_eq!(
        response(Method::GET, 200, &fields, Framing::Length(5)),
        "HTTP/1.1 200 Why\r\nserver: s\r\ndate: now\r\ncontent-length: 5\r\n\r\n"
    );
    let dated = response(Method::GET, 200, &[("date", "then")], Framing::Chunked);
    assert_eq!(
        dated,
        "HTTP/1.1 200 Why\r\ndate: then\r\ntransfer-encoding: chunked\r\n\r\n"
    );
}

#[test]
fn bodiless_response_keeps_the_length_of_the_omitted_body() {
    let sized = [("content-length", "5"), ("date", "d")];
    let of = |method, status| response(method, status, &sized, Framing::Empty);
    assert!(of(Method::HEAD, 200).contains("content-length: 5\r\n"));
    assert!(of(Method::GET, 304).contains("content-length: 5\r\n"));
    assert!(!of(Method::GET, 204).contains("content-length"));
    assert!(of(Method::GET, 200).contains("content-length: 0\r\n"));
    assert!(!response(Method::HEAD, 200, &[], Framing::Empty).contains("content-length"));
}

#[test]
fn bodiless_response_drops_an_invalid_length() {
    for (value, passes) in [("5", true), ("5, 7", false), ("-5", false), ("+5", false)] {
        let head = response(
            Method::HEAD,
            200,
            &[("content-length", value)],
            Framing::Empty,
        );
        let line = format!("content-length: {value}\r\n");
        assert_eq!(head.contains(&line), passes, "{head}");
        assert_eq!(head.contains("content-length"), passes, "{head}");
    }
}
