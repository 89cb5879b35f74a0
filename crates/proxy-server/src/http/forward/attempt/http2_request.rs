//! Sends the request head to an HTTP/2 upstream. Which fields it has is decided in `headers`.

use std::borrow::Cow;

use http::Method;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use proxy_http2::RequestLine;
use proxy_trace::Trace;

use crate::http::forward::request::UpstreamRequest;
use crate::http::forward::upgrade::UpgradeHandshake;
use crate::protocol::http2::{Http2BodyWriter, Http2ResponseReader, StreamOpener};
use crate::protocol::io::ResponseError;
use crate::protocol::message::{Framing, Upgrade};

/// Characters that many clients send raw, although a URI cannot have them (RFC 3986, 2). Many
/// HTTP/2 servers require a URI, so they are escaped, as is everything outside of ASCII.
const NOT_IN_URI: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');

/// Opens a stream to the endpoint at this index. The writer counts what it sends in `body_bytes`.
pub(super) fn send_head<'a>(
    opener: StreamOpener<'_>,
    request: &UpstreamRequest<'_>,
    endpoint: usize,
    trace: Option<&Trace>,
    body_bytes: &'a mut u64,
) -> Result<(Http2ResponseReader, Http2BodyWriter<'a>), ResponseError> {
    let (upstream, upgrade) = (request.upstream, request.upgrade.as_ref());
    if upgrade.is_some_and(|it| it.upgrade == Upgrade::Connect) {
        let authority = upstream
            .tunnel_authority(endpoint)
            .ok_or(ResponseError::Refused)?;
        let line = RequestLine::connect(&authority);
        return Http2ResponseReader::send_request(opener, line, |_| (), false, body_bytes);
    }
    let outgoing = request.outgoing_head(&upstream.endpoints[endpoint], trace);
    let path = match (outgoing.target.path.full(), outgoing.target.query) {
        (path, "") => Cow::from(path),
        (path, query) => Cow::from([path, query].concat()),
    };
    let line = RequestLine {
        method: match upgrade {
            // RFC 8441, 4.
            Some(_) => &Method::CONNECT,
            None => &request.head.method,
        },
        scheme: if upstream.cluster.tls.is_some() {
            "https"
        } else {
            "http"
        },
        authority: outgoing.host,
        path: &Cow::from(utf8_percent_encode(&path, NOT_IN_URI)),
        protocol: upgrade.and_then(UpgradeHandshake::protocol),
    };
    let end_stream = request.context.framing == Framing::Empty && upgrade.is_none();
    Http2ResponseReader::send_request(
        opener,
        line,
        |out| outgoing.write_http2(out),
        end_stream,
        body_bytes,
    )
}
