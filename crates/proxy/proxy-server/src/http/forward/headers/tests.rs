//! Tests of the request head that upstreams receive.

use http_head::HeaderList;
use proxy_config::RequestPath;

use super::*;

fn map(fields: &[(&'static str, &str)]) -> HeaderList {
    let mut headers = HeaderList::new();
    for (name, value) in fields {
        headers.append(*name, value.parse::<http::HeaderValue>().unwrap());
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
        split_host: None,
        path: RequestPath::from_normalized("/p".into()),
        query: "?q",
    };
    let outgoing = OutgoingHead {
        head: &head,
        host: target.host,
        target: &target,
        original_target: None,
        framing,
        xfcc_element: None,
        caller: None,
        request_id: "id",
        hops: None,
        forwards_expect: false,
        upgrade: None,
        trace: None,
    };
    let mut out = Vec::new();
    outgoing.write_http1(&mut out);
    String::from_utf8(out).unwrap()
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
        "GET /p?q HTTP/1.1\r\nhost: h:8\r\na: 1\r\na: 2\r\n\
         x-request-id: id\r\n\r\n"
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
        "POST /p?q HTTP/1.1\r\nhost: h:8\r\nstays: 1\r\n\
         x-request-id: id\r\ntransfer-encoding: chunked\r\n\r\n"
    );
}

#[test]
fn trailers_are_accepted_and_an_empty_post_has_a_length() {
    let fields = [("te", "trailers")];
    let written = request(Method::POST, &fields, Framing::Empty);
    for expected in [
        "te: trailers\r\nconnection: te\r\n",
        "content-length: 0\r\n",
    ] {
        assert_eq!(written.matches(expected).count(), 1, "{written}");
    }
}
