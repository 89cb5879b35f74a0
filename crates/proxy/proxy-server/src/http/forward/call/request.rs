//! The request of a call, and its head in each HTTP version.

use bytes::Bytes;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderValue, Method, Request, header};
use http_head::{HeaderList, Token};
use http2_proto::RequestLine;
use proxy_client::{Error, USER_AGENT};
use proxy_config::compiled::ResourceName;

use crate::cluster::Upstream;
use crate::protocol::fields::FieldSink;
use crate::protocol::hop_by_hop::{is_hop_by_hop, wants_trailers};
use crate::protocol::message::Framing;

/// A request that can be written to any connection. It may come from a plugin, so its own framing
/// and connection fields are ignored.
#[derive(Debug)]
pub(super) struct CallRequest {
    pub(super) method: Method,
    pub(super) body: Bytes,
    host: Authority,
    target: PathAndQuery,
    headers: HeaderList,
}

impl CallRequest {
    pub(super) fn new(request: Request<Bytes>, cluster: &ResourceName) -> Result<Self, Error> {
        let invalid = |part| Error::Failed(format!("the request has an invalid {part}"));
        let (mut head, body) = request.into_parts();
        if head.method == Method::CONNECT {
            return Err(invalid("method"));
        }
        let host = match head.headers.remove(header::HOST) {
            Some(host) => Authority::try_from(host.as_bytes()),
            None => Authority::try_from(&*cluster.name),
        };
        let host = host.ok().filter(|host| !host.as_str().contains('@'));
        let user_agent = head.headers.entry(header::USER_AGENT);
        user_agent.or_insert(const { HeaderValue::from_static(USER_AGENT) });
        let target = head.uri.into_parts().path_and_query;
        let target = target.filter(|target| target.as_str().starts_with('/'));
        Ok(Self {
            method: head.method,
            body,
            host: host.ok_or_else(|| invalid("host"))?,
            target: target.ok_or_else(|| invalid("path"))?,
            headers: head.headers.iter().collect(),
        })
    }

    pub(super) fn host(&self) -> &str {
        self.host.as_str()
    }

    pub(super) fn is_oversized(&self, upstream: &Upstream, endpoint: usize) -> bool {
        let line = [self.method.as_str(), self.host(), self.target.as_str()];
        upstream.is_oversized(endpoint, &self.headers, line.map(str::len).iter().sum())
    }

    pub(super) fn framing(&self) -> Framing {
        match self.body.len() {
            0 => Framing::Empty,
            length => Framing::Length(length as u64),
        }
    }

    pub(super) fn write_http1(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.method.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(self.target.as_str().as_bytes());
        out.extend_from_slice(b" HTTP/1.1\r\n");
        out.add("host", self.host().as_bytes());
        self.add_fields(out);
        out.extend_from_slice(b"\r\n");
    }

    /// `is_tls` is whether the connection uses TLS.
    pub(super) fn http2_line(&self, is_tls: bool) -> RequestLine<'_> {
        RequestLine {
            method: &self.method,
            scheme: if is_tls { "https" } else { "http" },
            authority: self.host(),
            path: self.target.as_str(),
            protocol: None,
        }
    }

    /// Adds the regular fields for an HTTP/2 upstream.
    pub(super) fn write_http2(&self, out: &mut impl FieldSink) {
        self.add_fields(out);
        if wants_trailers(&self.headers) {
            out.add("te", b"trailers");
        }
    }

    fn add_fields(&self, out: &mut impl FieldSink) {
        out.forward(&self.headers, |field| match field.token() {
            // A call is its own first hop, so it may carry credentials for a proxy.
            Some(Token::ProxyAuthorization) => true,
            Some(Token::ContentLength | Token::Expect) => false,
            _ => !is_hop_by_hop(field, &[]),
        });
        let has_length = !self.body.is_empty()
            || matches!(self.method, Method::POST | Method::PUT | Method::PATCH)
            || self.headers.contains_key(Token::ContentLength);
        if has_length {
            out.add_framing(Framing::Length(self.body.len() as u64));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(request: http::request::Builder) -> Result<CallRequest, Error> {
        let cluster = ResourceName {
            namespace: "team".into(),
            name: "auth".into(),
        };
        CallRequest::new(request.body("abc".into()).unwrap(), &cluster)
    }

    #[test]
    fn the_callers_framing_is_ignored_and_the_host_defaults_to_the_cluster() {
        let request = Request::post("/a?b")
            .header("content-length", "99")
            .header("transfer-encoding", "chunked")
            .header("connection", "upgrade")
            .header("te", "trailers")
            .header("x-a", "1");
        let request = call(request).unwrap();
        let mut http1 = Vec::new();
        request.write_http1(&mut http1);
        assert_eq!(
            String::from_utf8(http1).unwrap(),
            format!(
                "POST /a?b HTTP/1.1\r\nhost: auth\r\nx-a: 1\r\nuser-agent: {USER_AGENT}\r\n\
                 content-length: 3\r\n\r\n"
            )
        );
        let line = request.http2_line(true);
        assert_eq!(
            [line.scheme, line.authority, line.path],
            ["https", "auth", "/a?b"]
        );
        let mut fields = HeaderList::new();
        request.write_http2(&mut fields);
        let names: Vec<_> = fields.distinct_names().map(|name| name.as_str()).collect();
        assert_eq!(names, ["x-a", "user-agent", "content-length", "te"]);
    }

    #[test]
    fn rejects_what_is_not_an_ordinary_request() {
        for (request, part) in [
            (Request::connect("/"), "method"),
            (Request::options("*"), "path"),
            (Request::get("/").header("host", "a b"), "host"),
            (Request::get("/").header("host", "a@b"), "host"),
        ] {
            let error = call(request).unwrap_err().to_string();
            assert!(error.ends_with(part), "{error}");
        }
    }
}
