//! Builds the request for an HTTP/2 upstream. Which header fields it has is decided in `headers`.

use std::borrow::Cow;

use http::{Method, Request, Uri, Version};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use proxy_config::compiled::Cluster;

use crate::http::forward::headers::request_map;
use crate::http::request::deadlines::Job;

/// Characters that many clients send raw, although a URI cannot have them (RFC 3986, 2). HTTP/2
/// requires a URI, so they are escaped, as is everything outside of ASCII.
const NOT_IN_URI: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');

/// The request as an upstream gets it that speaks HTTP/2. Its scheme is that of the connection.
pub(super) fn request(job: &Job<'_>, cluster: &Cluster, host: &str) -> Option<Request<()>> {
    let target = job.additions.target;
    let path = [target.path.full(), target.query].concat();
    let path = Cow::from(utf8_percent_encode(&path, NOT_IN_URI));
    let uri = Uri::builder()
        .scheme(if cluster.tls.is_some() {
            "https"
        } else {
            "http"
        })
        .authority(host)
        .path_and_query(&*path);
    let mut request = Request::new(());
    *request.method_mut() = job.head.method.clone();
    *request.uri_mut() = uri.build().ok()?;
    *request.version_mut() = Version::HTTP_2;
    if let Some(switching) = &job.additions.switching {
        // RFC 8441, 4.
        *request.method_mut() = Method::CONNECT;
        request.extensions_mut().insert(switching.protocol()?);
    }
    *request.headers_mut() = request_map(job.head, &job.additions);
    Some(request)
}
