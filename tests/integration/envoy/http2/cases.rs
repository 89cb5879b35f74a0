//! Ordinary HTTP/2 cases, and the helpers for building all cases.

#![allow(clippy::too_many_lines, reason = "lists of cases are long")]

use super::*;
use crate::envoy::cases::SWITCHING_PROTOCOLS;
use crate::envoy::upstream::After;

/// The upstream's default response.
const OK: &str = "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 2\r\n\r\nok";

pub(super) const GET: [(&str, &str); 4] = [
    (":method", "GET"),
    (":scheme", "http"),
    (":path", "/"),
    (":authority", "h"),
];
pub(super) const POST: [(&str, &str); 4] = [(":method", "POST"), GET[1], GET[2], GET[3]];

impl Case {
    /// A case that sends `frames` at once and expects one stream to end.
    pub(super) fn new(name: &str, frames: &[Vec<u8>]) -> Self {
        Self {
            name: format!("h2: {name}"),
            parts: vec![frames.concat()],
            script: Script {
                early: false,
                response: OK.into(),
                after: After::Waits,
            },
            ends: 1,
            opening: None,
            is_flood: false,
        }
    }

    pub(super) fn then(mut self, frames: &[Vec<u8>]) -> Self {
        self.parts.push(frames.concat());
        self
    }

    pub(super) fn ends(mut self, ends: usize) -> Self {
        self.ends = ends;
        self
    }

    pub(super) fn opens_with(mut self, bytes: &[u8]) -> Self {
        self.opening = Some(bytes.to_vec());
        self
    }

    pub(super) fn flood(mut self) -> Self {
        self.is_flood = true;
        self
    }

    fn echoed(mut self) -> Self {
        self.script.response = SWITCHING_PROTOCOLS.into();
        self.script.after = After::Echoes;
        self
    }

    fn responding(mut self, response: &str) -> Self {
        self.script.response = response.into();
        self
    }
}

/// A request without a body.
pub(super) fn request(stream: u32, fields: &[(&str, &str)]) -> Vec<u8> {
    let flags = END_STREAM | END_HEADERS;
    frame(HEADERS, flags, stream, &hpack::write(fields))
}

/// The HEADERS frame of a request with a body.
pub(super) fn begin(stream: u32, fields: &[(&str, &str)]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &hpack::write(fields))
}

pub(super) fn data(stream: u32, data: &[u8]) -> Vec<u8> {
    frame(DATA, 0, stream, data)
}

pub(super) fn last(stream: u32, data: &[u8]) -> Vec<u8> {
    frame(DATA, END_STREAM, stream, data)
}

/// A GET with these additional headers.
pub(super) fn fields(name: &str, fields: &[(&str, &str)]) -> Case {
    Case::new(name, &[request(1, &[&GET[..], fields].concat())])
}

/// A GET of this path.
fn path(name: &str, path: &str) -> Case {
    Case::new(
        name,
        &[request(1, &[GET[0], GET[1], (":path", path), GET[3]])],
    )
}

/// A POST with these additional headers and this body.
pub(super) fn post(name: &str, fields: &[(&str, &str)], body: &[u8]) -> Case {
    let head = begin(1, &[&POST[..], fields].concat());
    Case::new(name, &[head, last(1, body)])
}

pub(crate) fn all() -> Vec<Case> {
    [
        ordinary(),
        long_lived(),
        to_http2(),
        errors::all(),
        floods::all(),
    ]
    .concat()
}

/// Upgraded streams, and clients that stall mid-request.
fn long_lived() -> Vec<Case> {
    let socket = |fields: &[(&str, &str)]| {
        let head = [
            (":method", "CONNECT"),
            GET[1],
            (":path", "/socket"),
            GET[3],
            (":protocol", "websocket"),
        ];
        begin(1, &[&head[..], fields].concat())
    };
    let version = [("sec-websocket-version", "13")];
    let half = hpack::write(&GET);
    vec![
        Case::new("a WebSocket", &[socket(&version)])
            .then(&[data(1, b"hello")])
            .echoed(),
        Case::new(
            "a WebSocket with early data",
            &[socket(&version), data(1, b"hello")],
        )
        .echoed(),
        Case::new("a WebSocket whose client half-closes", &[socket(&version)])
            .then(&[last(1, b"hello")])
            .echoed(),
        Case::new("a WebSocket that is refused", &[socket(&version)])
            .responding(&OK.replace("200 OK", "403 No")),
        Case::new("a body that stalls", &[begin(1, &POST), data(1, b"abc")]),
        Case::new("a body that never starts", &[begin(1, &POST)]),
        Case::new(
            "a header block that stalls",
            &[frame(HEADERS, END_STREAM, 1, &half[..10])],
        ),
    ]
}

/// Requests to an HTTP/2 upstream, including gRPC.
fn to_http2() -> Vec<Case> {
    let call = |name: &str, path: &str| {
        let head = [POST[0], GET[1], (":path", path), GET[3]];
        let grpc = [
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("grpc-timeout", "9S"),
        ];
        Case::new(
            &format!("to h2: {name}"),
            &[
                begin(1, &[&head[..], &grpc].concat()),
                last(1, b"\0\0\0\0\x02hi"),
            ],
        )
    };
    vec![
        call("a call", "/h2/trailers"),
        call("a trailers-only response", "/h2/bare"),
        call("a call that is refused", "/h2/refused"),
        call("a call that is reset", "/h2/reset"),
        call("a call that is truncated", "/h2/half"),
        call("a call whose connection fails", "/h2/gone"),
        Case::new(
            "to h2: trailers",
            &[
                begin(1, &[POST[0], GET[1], (":path", "/h2/echo"), GET[3]]),
                data(1, b"hello"),
                request(1, &[("x-t", "1")]),
            ],
        ),
        path("to h2: a request", "/h2/echo?a=b"),
    ]
}

fn ordinary() -> Vec<Case> {
    let list = hpack::write(&GET);
    let (front, back) = list.split_at(10);
    let padded = [&[3][..], &list, &[0; 3]].concat();
    let method = |method| [(":method", method), GET[1], GET[2], GET[3]];
    vec![
        fields("a request", &[]),
        post("a body", &[], b"hello"),
        post("a body with its length", &[("content-length", "5")], b"hello"),
        post("an empty body", &[], b""),
        Case::new("a body in frames of 16 KiB", &[begin(1, &POST)])
            .then(&[data(1, &[b'a'; 16_384]), data(1, &[b'a'; 16_384])])
            .then(&[data(1, &[b'a'; 16_384]), last(1, &[b'a'; 10_000])]),
        Case::new("trailers", &[begin(1, &POST), data(1, b"hello"), request(1, &[("x-t", "1")])]),
        Case::new("HEAD", &[request(1, &method("HEAD"))])
            .responding("HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 10\r\n\r\n"),
        Case::new("another method", &[request(1, &method("PROPFIND"))]),
        Case::new("a lowercase method", &[request(1, &method("get"))]),
        Case::new(
            "OPTIONS in asterisk form",
            &[request(1, &[(":method", "OPTIONS"), GET[1], (":path", "*"), GET[3]])],
        ),
        Case::new("CONNECT", &[begin(1, &[(":method", "CONNECT"), (":authority", "h:80")])]),
        Case::new("three concurrent streams", &[request(1, &GET), request(3, &GET), request(5, &GET)]).ends(3),
        Case::new("sequential requests", &[request(1, &GET)]).then(&[request(3, &GET)]).ends(2),
        Case::new(
            "a fragmented header block",
            &[
                frame(HEADERS, END_STREAM, 1, front),
                frame(CONTINUATION, 0, 1, &[]),
                frame(CONTINUATION, END_HEADERS, 1, back),
            ],
        ),
        Case::new(
            "padding",
            &[
                frame(HEADERS, END_HEADERS | PADDED, 1, &[&[2][..], &hpack::write(&POST), &[0; 2]].concat()),
                frame(DATA, END_STREAM | PADDED, 1, b"\x03hello\0\0\0"),
            ],
        ),
        Case::new(
            "a padded request with a priority",
            &[frame(
                HEADERS,
                END_STREAM | END_HEADERS | PADDED | PRIORITIZED,
                1,
                &[&[3, 0, 0, 0, 0, 15][..], &padded[1..]].concat(),
            )],
        ),
        path("dots", "/a/./b/../c?d=/../e"),
        path("an encoded slash", "/a%2Fb"),
        path("two slashes", "//a//b"),
        path("no slash", "a"),
        path("an empty path", ""),
        path("an absolute path", "http://other/a"),
        path("a space in the path", "/a b"),
        path("a fragment", "/a#b"),
        path("a non-ASCII byte in the path", "/\u{e4}"),
        Case::new("https over plain text", &[request(1, &[GET[0], (":scheme", "https"), GET[2], GET[3]])]),
        Case::new("another scheme", &[request(1, &[GET[0], (":scheme", "ftp"), GET[2], GET[3]])]),
        Case::new("host for authority", &[request(1, &[GET[0], GET[1], GET[2], ("host", "h")])]),
        Case::new("no host", &[request(1, &GET[..3])]),
        Case::new("an empty authority", &[request(1, &[GET[0], GET[1], GET[2], (":authority", "")])]),
        Case::new("a user in authority", &[request(1, &[GET[0], GET[1], GET[2], (":authority", "u@h")])]),
        fields("host with authority", &[("host", "h")]),
        fields("another host with authority", &[("host", "other")]),
        fields("a split cookie", &[("cookie", "a=1"), ("cookie", "b=2")]),
        fields("te: trailers", &[("te", "trailers")]),
        fields("a name twice", &[("x-a", "1"), ("x-a", "2")]),
        fields("an empty value", &[("x-a", "")]),
        fields("forwarded by a client", &[("x-forwarded-for", "9.9.9.9"), ("x-forwarded-proto", "https")]),
        post("expect", &[("expect", "100-continue")], b"hello"),
        fields("a chunked response with trailers", &[]).responding(
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\nx-t: 1\r\n\r\n",
        ),
        fields("204", &[]).responding("HTTP/1.1 204 No Content\r\nx-upstream: 1\r\n\r\n"),
        fields("103 first", &[]).responding(
            "HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 0\r\n\r\n",
        ),
        fields("hop-by-hop headers in a response", &[]).responding(
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\nconnection: x-a\r\nx-a: b\r\nkeep-alive: timeout=5\r\nupgrade: h2c\r\ncontent-length: 0\r\n\r\n",
        ),
        fields("a response of 100,000 bytes", &[]).responding(&format!(
            "HTTP/1.1 200 OK\r\nx-upstream: 1\r\ncontent-length: 100000\r\n\r\n{}",
            "a".repeat(100_000)
        )),
        Case::new("a reset, and the next request", &[begin(1, &POST)])
            .then(&[frame(RST_STREAM, 0, 1, &[0, 0, 0, 8]), request(3, &GET)]),
        Case::new("GOAWAY with a request in flight", &[request(1, &GET), frame(GOAWAY, 0, 0, &[0; 8])]),
        Case::new("an unknown frame", &[frame(0xfa, 0xff, 0, b"what"), frame(0xfa, 0, 1, b""), request(1, &GET)]),
        Case::new("an unknown setting", &[frame(SETTINGS, 0, 0, &[0xfa, 0xfa, 0, 0, 0, 1]), request(1, &GET)]),
        Case::new("an HPACK table of size zero", &[frame(SETTINGS, 0, 0, &[0, 1, 0, 0, 0, 0]), request(1, &GET)]),
        Case::new("no window at first", &[frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]), request(1, &GET)])
            .then(&[frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 9])]),
    ]
}
