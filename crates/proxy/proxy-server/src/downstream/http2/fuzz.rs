//! Fuzz targets for arbitrary frames from a client or an upstream.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use http::Method;
use http_head::Token;
use http2_proto::{Connection, Incoming, PREFACE, RequestLine};
use proxy_config::compiled::HeadSize;

use crate::protocol::http2::head::request_head;
use crate::protocol::http2::{Http2ResponseReader, ResponseLimits, StreamOpener, settings};
use crate::protocol::io::ResponseReader as _;
use crate::protocol::message::{FIELDS_MAX, RequestHead, ResponseHead};

const HEAD_BYTES_MAX: usize = 4096;
/// The size of each read.
const READ_BYTES: usize = 700;

/// Calls `check` with the head of each request that would be forwarded.
pub(crate) fn requests(frames: &[u8], check: impl Fn(&RequestHead)) {
    let connection = Connection::server(settings::for_client(Default::default(), HEAD_BYTES_MAX));
    for input in [PREFACE, frames].concat().chunks(READ_BYTES) {
        connection.receive(input, Instant::now);
        while let Some(incoming) = connection.accept() {
            let Incoming::Request(request, stream) = incoming else {
                continue;
            };
            let max = HeadSize {
                bytes: HEAD_BYTES_MAX,
                fields: FIELDS_MAX,
            };
            let (head, checked) = request_head(*request, stream.ended_with_head(), max);
            // A request without a host is rejected during routing.
            let is_forwarded = checked.is_ok() && head.headers.contains_key(Token::Host);
            if is_forwarded && head.method != Method::CONNECT {
                check(&head);
            }
        }
    }
}

/// Reading the response to a request terminates, whatever frames the upstream sends.
pub(crate) fn responses(frames: &[u8]) {
    let cx = &mut Context::from_waker(Waker::noop());
    let (connection, client) =
        Connection::client(settings::shared(Default::default(), HEAD_BYTES_MAX));
    let opener = StreamOpener {
        client: &client,
        limits: ResponseLimits {
            bytes: HEAD_BYTES_MAX,
            fields: FIELDS_MAX,
        },
    };
    let line = RequestLine {
        method: &Method::GET,
        scheme: "http",
        authority: "a",
        path: "/",
        protocol: None,
    };
    let mut body_bytes = 0;
    let sent = Http2ResponseReader::send_request(opener, line, |_| (), true, &mut body_bytes);
    let (mut reader, _body) = sent.expect("a new connection has capacity");
    connection.receive(frames, Instant::now);
    let mut head = ResponseHead::default();
    for _ in 0..=frames.len() {
        let Poll::Ready(framing) = pin!(reader.read_head(&Method::GET, &mut head)).poll(cx) else {
            return;
        };
        // Interim responses precede the final one.
        if framing.is_err() || !head.status.is_informational() {
            return;
        }
    }
    panic!("read more responses than there are bytes");
}
