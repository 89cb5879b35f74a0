//! Builds the request for an HTTP/2 upstream. Which header fields it has is decided in `headers`.

use std::borrow::Cow;

use http::{Method, Request, Uri, Version};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use proxy_trace::Trace;

use crate::cluster::Endpoint;
use crate::http::forward::request::UpstreamRequest;

/// Characters that many clients send raw, although a URI cannot have them (RFC 3986, 2). HTTP/2
/// requires a URI, so they are escaped, as is everything outside of ASCII.
const NOT_IN_URI: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');

/// The request for `endpoint`, with the scheme of the upstream connection. `None` if its target is
/// not a valid URI.
pub(super) fn http2_request(
    request: &UpstreamRequest<'_>,
    endpoint: &Endpoint,
    trace: Option<&Trace>,
) -> Option<Request<()>> {
    let outgoing = request.outgoing_head(endpoint, trace);
    let path = [outgoing.target.path.full(), outgoing.target.query].concat();
    let path = Cow::from(utf8_percent_encode(&path, NOT_IN_URI));
    let is_tls = request.upstream.cluster.tls.is_some();
    let uri = Uri::builder()
        .scheme(if is_tls { "https" } else { "http" })
        .authority(outgoing.host)
        .path_and_query(&*path);
    let mut http2 = Request::new(());
    *http2.method_mut() = request.head.method.clone();
    *http2.uri_mut() = uri.build().ok()?;
    *http2.version_mut() = Version::HTTP_2;
    if let Some(upgrade) = &request.upgrade {
        // RFC 8441, 4.
        *http2.method_mut() = Method::CONNECT;
        http2.extensions_mut().insert(upgrade.protocol()?);
    }
    *http2.headers_mut() = outgoing.http2_fields();
    Some(http2)
}
