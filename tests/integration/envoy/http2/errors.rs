//! Protocol errors from RFC 9113, by section.

#![allow(clippy::too_many_lines, reason = "lists of cases are long")]

use super::cases::{GET, POST, begin, data, fields, last, post, request};
use super::*;

/// Sends a frame on a new connection, then a request that shows whether the connection survived.
fn lone(name: &str, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Case {
    Case::new(
        name,
        &[frame(kind, flags, stream, payload), request(1, &GET)],
    )
}

/// Sends frames between the HEADERS and the final DATA of a request.
fn within(name: &str, frames: &[Vec<u8>]) -> Case {
    let frames = [&[begin(1, &POST)][..], frames, &[last(1, b"hello")]].concat();
    Case::new(name, &frames)
}

/// A GET without one of its pseudo-headers.
fn without(name: &str, field: usize) -> Case {
    let mut fields = GET.to_vec();
    fields.remove(field);
    Case::new(name, &[request(1, &fields)])
}

fn settings(name: &str, id: u8, value: u32) -> Case {
    let [a, b, c, d] = value.to_be_bytes();
    lone(name, SETTINGS, 0, 0, &[0, id, a, b, c, d])
}

pub(super) fn all() -> Vec<Case> {
    [frames(), streams(), windows(), lists(), heads(), lengths()].concat()
}

/// Sections 3.4, 4.2 and 6.
fn frames() -> Vec<Case> {
    let get = request(1, &GET);
    let long = "v".repeat(17_000);
    vec![
        Case::new("no settings", std::slice::from_ref(&get)).opens_with(PREFACE),
        Case::new("another preface", &[get]).opens_with(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\r"),
        within("DATA of more than 16 KiB", &[data(1, &[0; 16_385])]),
        Case::new(
            "HEADERS of more than 16 KiB",
            &[request(1, &[&GET[..], &[("a", &*long)]].concat())],
        ),
        lone("SETTINGS of 5 bytes", SETTINGS, 0, 0, &[0; 5]),
        lone("SETTINGS on a stream", SETTINGS, 0, 1, &[]),
        lone("SETTINGS ACK with a payload", SETTINGS, ACK, 0, &[0; 6]),
        settings("an invalid ENABLE_PUSH", 2, 2),
        settings("a window beyond 31 bits", 4, 1 << 31),
        settings("frames too small", 5, 16_383),
        settings("frames too large", 5, 1 << 24),
        settings("an invalid ENABLE_CONNECT_PROTOCOL", 8, 2),
        lone("PING of 7 bytes", PING, 0, 0, &[0; 7]),
        lone("PING on a stream", PING, 0, 1, &[0; 8]),
        lone("GOAWAY on a stream", GOAWAY, 0, 1, &[0; 8]),
        lone("GOAWAY of 7 bytes", GOAWAY, 0, 0, &[0; 7]),
        within("RST_STREAM of 3 bytes", &[frame(RST_STREAM, 0, 1, &[0; 3])]),
        lone("RST_STREAM on stream 0", RST_STREAM, 0, 0, &[0; 4]),
        lone("PRIORITY of 4 bytes", PRIORITY, 0, 1, &[0; 4]),
        lone("PRIORITY on stream 0", PRIORITY, 0, 0, &[0; 5]),
        lone(
            "a stream that depends on itself",
            PRIORITY,
            0,
            1,
            &[0, 0, 0, 1, 9],
        ),
        lone(
            "PUSH_PROMISE from a client",
            PUSH_PROMISE,
            END_HEADERS,
            1,
            &[0, 0, 0, 2, 0x82],
        ),
        within(
            "DATA with padding too long",
            &[frame(DATA, PADDED, 1, &[5, 0, 0])],
        ),
        Case::new(
            "HEADERS with padding too long",
            &[frame(
                HEADERS,
                END_HEADERS | END_STREAM | PADDED,
                1,
                &[200, 0x82],
            )],
        ),
    ]
}

/// Sections 5.1 and 6.10.
fn streams() -> Vec<Case> {
    let list = hpack::write(&GET);
    let (front, back) = list.split_at(10);
    let front = frame(HEADERS, END_STREAM, 1, front);
    let back = |stream| frame(CONTINUATION, END_HEADERS, stream, back);
    vec![
        lone("DATA on stream 0", DATA, END_STREAM, 0, b"a"),
        lone("DATA before HEADERS", DATA, END_STREAM, 1, b"a"),
        lone("RST_STREAM before HEADERS", RST_STREAM, 0, 1, &[0; 4]),
        lone(
            "WINDOW_UPDATE before HEADERS",
            WINDOW_UPDATE,
            0,
            1,
            &[0, 0, 0, 1],
        ),
        lone(
            "HEADERS on stream 0",
            HEADERS,
            END_HEADERS | END_STREAM,
            0,
            &hpack::write(&GET),
        ),
        Case::new("a stream with an even number", &[request(2, &GET)]),
        Case::new("a stream below an earlier one", &[request(5, &GET)])
            .then(&[request(3, &GET)])
            .ends(2),
        Case::new(
            "HEADERS right after END_STREAM",
            &[request(1, &GET), request(1, &GET)],
        ),
        Case::new("HEADERS after the response", &[request(1, &GET)])
            .then(&[request(1, &GET)])
            .ends(2),
        Case::new(
            "DATA right after END_STREAM",
            &[request(1, &GET), data(1, b"a")],
        ),
        Case::new("DATA after the response", &[request(1, &GET)])
            .then(&[data(1, b"a")])
            .ends(2),
        Case::new(
            "DATA after a client reset",
            &[
                begin(1, &POST),
                frame(RST_STREAM, 0, 1, &[0, 0, 0, 8]),
                data(1, b"a"),
                request(3, &GET),
            ],
        )
        .ends(2),
        within("a second head", &[begin(1, &GET)]),
        lone("CONTINUATION alone", CONTINUATION, END_HEADERS, 1, &[0x82]),
        Case::new(
            "a frame within a header block",
            &[front.clone(), frame(PING, 0, 0, &[0; 8]), back(1)],
        ),
        Case::new("CONTINUATION on another stream", &[front.clone(), back(3)]),
        Case::new("a header block without END_HEADERS", &[front]).ends(0),
    ]
}

/// Sections 5.2 and 6.9.
fn windows() -> Vec<Case> {
    let most = [0x7f, 0xff, 0xff, 0xff];
    vec![
        lone("WINDOW_UPDATE of zero", WINDOW_UPDATE, 0, 0, &[0; 4]),
        within(
            "WINDOW_UPDATE of zero on a stream",
            &[frame(WINDOW_UPDATE, 0, 1, &[0; 4])],
        ),
        lone("WINDOW_UPDATE of 3 bytes", WINDOW_UPDATE, 0, 0, &[0; 3]),
        lone("a window that overflows", WINDOW_UPDATE, 0, 0, &most),
        within(
            "a stream's window that overflows",
            &[frame(WINDOW_UPDATE, 0, 1, &most)],
        ),
        Case::new(
            "a setting that makes a window overflow",
            &[
                begin(1, &POST),
                frame(WINDOW_UPDATE, 0, 1, &[0x7f, 0, 0, 0]),
                frame(SETTINGS, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]),
            ],
        ),
    ]
}

/// Section 4.3, and RFC 7541.
fn lists() -> Vec<Case> {
    let appended = |bytes: &[u8]| {
        let list = [&hpack::write(&GET), bytes].concat();
        [frame(HEADERS, END_STREAM | END_HEADERS, 1, &list)]
    };
    vec![
        Case::new("HPACK index 0", &appended(&[0x80])),
        Case::new("an HPACK index out of range", &appended(&[0xff, 0x20])),
        Case::new("a truncated header block", &appended(&[0, 5, b'a'])),
        Case::new(
            "an HPACK table larger than allowed",
            &[frame(
                HEADERS,
                END_STREAM | END_HEADERS,
                1,
                &[&[0x3f, 0xff, 0xff, 0x7f][..], &hpack::write(&GET)].concat(),
            )],
        ),
        Case::new("a table size update after a field", &appended(&[0x20])),
        Case::new(
            "a Huffman value with too much padding",
            &appended(&[0, 1, b'a', 0x82, 0xff, 0xff]),
        ),
        Case::new(
            "an HPACK integer overflow",
            &appended(&[0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]),
        ),
    ]
}

/// Sections 8.1 to 8.5.
fn heads() -> Vec<Case> {
    let trailers =
        |fields: &[(&str, &str)]| [begin(1, &POST), data(1, b"hello"), request(1, fields)];
    vec![
        without("no :method", 0),
        without("no :scheme", 1),
        without("no :path", 2),
        fields("a second :path", &[(":path", "/b")]),
        fields("a second :method", &[(":method", "POST")]),
        fields("a second :authority", &[(":authority", "other")]),
        fields("an unknown pseudo-header", &[(":x", "1")]),
        fields("a :status in a request", &[(":status", "200")]),
        Case::new(
            "a pseudo-header after a field",
            &[request(1, &[GET[0], ("a", "b"), GET[1], GET[2], GET[3]])],
        ),
        Case::new(
            "CONNECT with a path",
            &[begin(
                1,
                &[
                    (":method", "CONNECT"),
                    GET[1],
                    GET[2],
                    (":authority", "h:80"),
                ],
            )],
        ),
        fields("a protocol without CONNECT", &[(":protocol", "websocket")]),
        Case::new("a pseudo-header in trailers", &trailers(&[(":path", "/b")])),
        Case::new(
            "a hop-by-hop header in trailers",
            &trailers(&[("connection", "close")]),
        ),
        Case::new("an uppercase trailer name", &trailers(&[("X-T", "1")])),
        Case::new(
            "trailers that do not end",
            &[
                begin(1, &POST),
                data(1, b"hello"),
                begin(1, &[("x-t", "1")]),
            ],
        ),
        fields("an uppercase header name", &[("X-A", "b")]),
        fields("connection", &[("connection", "x-a"), ("x-a", "b")]),
        fields("connection: close", &[("connection", "close")]),
        fields("keep-alive", &[("keep-alive", "timeout=5")]),
        fields("proxy-connection", &[("proxy-connection", "close")]),
        fields("transfer-encoding", &[("transfer-encoding", "chunked")]),
        fields("upgrade", &[("upgrade", "websocket")]),
        fields("te: gzip", &[("te", "gzip")]),
        fields("a name with a space", &[("x a", "b")]),
        fields("a name with a colon", &[("x:a", "b")]),
        fields("an empty name", &[("", "b")]),
        fields("a NUL in a value", &[("x-a", "b\0c")]),
        fields("CRLF in a value", &[("x-a", "b\r\nx-b: c")]),
        fields("a line feed in a value", &[("x-a", "b\nc")]),
        fields("a space before a value", &[("x-a", " b")]),
        fields("a space after a value", &[("x-a", "b ")]),
        Case::new(
            "CRLF in the path",
            &[request(
                1,
                &[GET[0], GET[1], (":path", "/ HTTP/1.1\r\nx: y"), GET[3]],
            )],
        ),
        Case::new(
            "a space in the method",
            &[request(1, &[(":method", "GET /x"), GET[1], GET[2], GET[3]])],
        ),
        Case::new(
            "CRLF in authority",
            &[request(
                1,
                &[GET[0], GET[1], GET[2], (":authority", "h\r\nx: y")],
            )],
        ),
    ]
}

/// Section 8.1.1.
fn lengths() -> Vec<Case> {
    vec![
        post(
            "a body shorter than its length",
            &[("content-length", "6")],
            b"hello",
        ),
        post(
            "a body longer than its length",
            &[("content-length", "4")],
            b"hello",
        ),
        fields("a length without a body", &[("content-length", "5")]),
        fields("a zero length", &[("content-length", "0")]),
        post(
            "two lengths",
            &[("content-length", "5"), ("content-length", "6")],
            b"hello",
        ),
        post(
            "the same length twice",
            &[("content-length", "5"), ("content-length", "5")],
            b"hello",
        ),
        post("an invalid length", &[("content-length", "+5")], b"hello"),
    ]
}
