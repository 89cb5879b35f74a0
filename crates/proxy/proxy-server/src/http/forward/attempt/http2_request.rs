//! Sends the request head to an HTTP/2 upstream. Which fields it has is decided in `headers`.

use std::borrow::Cow;

use http::Method;
use http_head::any_byte;
use http2_proto::RequestLine;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use proxy_config::compiled::{PathChange, UpstreamHttp};
use proxy_trace::Trace;

use crate::http::forward::headers::X_SKEIN_ISOLATE;
use crate::http::forward::request::UpstreamRequest;
use crate::http::forward::upgrade::UpgradeHandshake;
use crate::protocol::http2::{Http2BodyWriter, Http2ResponseReader, StreamOpener};
use crate::protocol::io::ResponseError;
use crate::protocol::message::{Framing, Upgrade};

/// Characters that many clients send raw, although a URI cannot have them (RFC 3986, 2). Many
/// HTTP/2 servers require a URI, so they are escaped, as is everything outside of ASCII.
const NOT_IN_URI: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');

#[inline]
fn escape(text: &str) -> Cow<'_, str> {
    let may_need_it = |byte: u8| {
        !(b'#'..=b'~').contains(&byte) | (byte == b'<') | (byte == b'>') | (byte == b'`')
    };
    match any_byte(text.as_bytes(), may_need_it) {
        true => utf8_percent_encode(text, NOT_IN_URI).into(),
        false => text.into(),
    }
}

/// Whether the head is so large that the endpoint at this index may close an HTTP/2 connection.
pub(super) fn is_oversized(request: &UpstreamRequest<'_>, endpoint: usize) -> bool {
    let (context, upstream, target) = (request.context, request.upstream, request.target);
    if request.http() == UpstreamHttp::H1 {
        return false;
    }
    let escaped = |text| escape(text).len();
    let mut bytes = request.head.method.as_str().len()
        + target.host.len()
        + escaped(target.path.full())
        + escaped(target.query);
    if context.route.rewrite.path != PathChange::Keep {
        // For `x-envoy-original-path`.
        bytes += context.target.path.full().len() + target.query.len();
    }
    if let Some(certificate) = &context.connection.certificate {
        bytes += certificate.xfcc_element.len();
    }
    upstream.is_oversized(endpoint, &request.head.headers, bytes)
}

/// Opens a stream to the endpoint at this index. The writer counts what it sends in `body_bytes`.
pub(super) fn send_head<'a>(
    opener: StreamOpener<'_>,
    request: &UpstreamRequest<'_>,
    endpoint: usize,
    trace: Option<&Trace>,
    is_suspect: bool,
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
    // The service port accepts these characters, so a call can keep its spelling.
    let is_verbatim =
        upstream.cluster.service.is_some() && request.context.listener.clients.is_transparent();
    let path = match is_verbatim {
        true => Cow::from(&*path),
        false => escape(&path),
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
        path: &path,
        protocol: upgrade.and_then(UpgradeHandshake::protocol),
    };
    let end_stream = request.context.framing == Framing::Empty && upgrade.is_none();
    Http2ResponseReader::send_request(
        opener,
        line,
        |out| {
            outgoing.write_http2(out);
            if is_suspect && upstream.cluster.service.is_some() {
                out.add(X_SKEIN_ISOLATE, b"1");
            }
        },
        end_stream,
        body_bytes,
    )
}
