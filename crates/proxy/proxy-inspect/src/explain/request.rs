//! The request to explain, and how it is parsed from a URL.

use std::net::IpAddr;

use proxy_config::compiled::{ForwardingPolicy, UrlRules};
use proxy_config::decision::Facts;
use proxy_config::{PathError, RequestPath, TextHeaders};
use serde::{Deserialize, Serialize};

const FORWARDED_FOR: &str = "x-forwarded-for";
/// The proxy keeps these fields even if `Connection` names them.
const KEPT_FIELDS: [&str; 7] = [
    "close",
    "content-length",
    "host",
    "keep-alive",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// A request to explain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainRequest {
    /// The listener's name; if `None`, the port selects the listener.
    pub listener: Option<String>,
    /// The port; if `None`, the first HTTP listener is used.
    pub port: Option<u16>,
    /// The host, as in the `Host` header.
    pub host: String,
    /// The path, with or without a query.
    pub path: String,
    /// The method, which is case-sensitive (RFC 9110, 9.1).
    pub method: String,
    /// The headers, as names and values.
    pub headers: Vec<(String, String)>,
    /// The client's address. It overrides `x-forwarded-for`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_ip: Option<IpAddr>,
    /// Whether the port is a UDP port.
    #[serde(default)]
    pub udp: bool,
    /// Whether the client uses TLS.
    #[serde(default)]
    pub https: bool,
    /// Whether the client explicitly uses plaintext. A URL without a scheme sets neither this nor
    /// `https`.
    #[serde(default)]
    pub plain: bool,
}

/// The text is not a URL that can be explained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExplainRequestError {
    /// The scheme is not http, https, tcp, udp or tls, or the host is missing.
    #[error(
        "`{0}` is not a URL; write http[s]://host:port/path, tcp://host:port, udp://host:port, \
         tls://host or /path"
    )]
    Url(String),
    /// The port is not a number from 1 to 65535.
    #[error("invalid port in `{0}`; use a number from 1 to 65535")]
    Port(String),
}

impl ExplainRequest {
    /// Carries `client_ip` among the headers of the `Explain` call, whose fields are fixed.
    pub const CLIENT_IP_HEADER: &str = ":client-ip";

    /// Parses `path`, which lacks the query, under a listener's rules, or describes the rejection.
    pub(crate) fn read_path<'a>(
        &self,
        path: &'a str,
        rules: UrlRules,
    ) -> Result<RequestPath<'a>, String> {
        let read =
            (rules.check_characters(&self.path)).and_then(|()| RequestPath::new(path, rules));
        read.map_err(|error| match error {
            PathError::EscapedSlash => format!("400: invalid path: {error}; see `escaped_slashes`"),
            PathError::BadEscape | PathError::RawUtf8 => {
                format!("400: invalid path: {error}; see `lenient_urls`")
            }
            _ => format!("400: invalid path: {error}"),
        })
    }

    /// The peer is unknown, and is assumed to be a trusted proxy if the listener has any.
    pub(crate) fn without_untrusted_headers(&self, policy: ForwardingPolicy<'_>) -> Self {
        let mut request = self.clone();
        // Whether a certificate header passes depends on the peer's own certificate.
        request.headers.retain(|(name, _)| {
            let name = name.to_ascii_lowercase();
            name == "x-forwarded-client-cert" || !policy.removes(&name, policy.trusts_any())
        });
        request
    }

    /// The headers, with `unknown` (RFC 7239, 6.2) where routes would see the peer's address.
    pub(crate) fn routed_headers(&self, policy: ForwardingPolicy<'_>) -> TextHeaders {
        let peer = policy.appends_peer.then_some((FORWARDED_FOR, "unknown"));
        let own = self.headers.iter().map(|(name, value)| (&**name, &**value));
        let own = own.filter(|(name, _)| !self.is_removed_by_connection(name));
        own.chain(peer).collect()
    }

    /// Whether the proxy removes this field before routing (RFC 9110, 7.6.1).
    fn is_removed_by_connection(&self, field: &str) -> bool {
        let is_field = |token: &str| token.eq_ignore_ascii_case(field);
        self.tokens("connection").any(is_field) && !KEPT_FIELDS.into_iter().any(is_field)
    }

    /// The items of a header that is a list.
    fn tokens(&self, name: &'static str) -> impl Iterator<Item = &str> {
        let lists = self.headers.iter();
        let lists = lists.filter(move |(known, _)| known.eq_ignore_ascii_case(name));
        lists.flat_map(|(_, list)| list.split(',')).map(str::trim)
    }

    /// The client, if it is given or a trusted proxy names it.
    pub(crate) fn client(&self, policy: ForwardingPolicy<'_>) -> Option<IpAddr> {
        let headers = self.headers.iter();
        let lists = headers.filter(|(name, _)| name.eq_ignore_ascii_case(FORWARDED_FOR));
        let client = policy.client(lists.map(|(_, list)| list.as_bytes()));
        let given = self.client_ip.map(|it| it.to_canonical());
        given.or_else(|| client.filter(|_| policy.trusts_any()))
    }

    /// The value of a header that occurs exactly once.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut named = self.headers.iter();
        let (_, value) = named.find(|(known, _)| known.eq_ignore_ascii_case(name))?;
        let again = named.any(|(known, _)| known.eq_ignore_ascii_case(name));
        (!again).then_some(value.as_str())
    }

    /// A `GET` of `url`: `http[s]://host[:port]/path`, `host[:port]/path`, `tcp://host:port`,
    /// `udp://host:port`, `tls://host[:port]`, or a path alone for the first http listener.
    ///
    /// # Errors
    /// The text is none of these.
    pub fn get(url: &str) -> Result<Self, ExplainRequestError> {
        let (rest, default_port) = match url.split_once("://") {
            Some(("http", rest)) => (rest, Some(80)),
            Some(("tcp" | "udp", rest)) => (rest, None),
            Some(("https" | "tls", rest)) => (rest, Some(443)),
            Some(_) => return Err(ExplainRequestError::Url(url.to_owned())),
            None if url.starts_with('/') => (url, None),
            None => (url, Some(80)),
        };
        let (authority, path) = match rest.find(['/', '?']) {
            Some(at) if rest[at..].starts_with('?') => (&rest[..at], format!("/{}", &rest[at..])),
            Some(at) => (&rest[..at], rest[at..].to_owned()),
            None => (rest, "/".to_owned()),
        };
        let path = path.split('#').next().unwrap_or_default().to_owned();
        if authority.is_empty() && !url.starts_with('/') {
            return Err(ExplainRequestError::Url(url.to_owned()));
        }
        let digits = authority
            .rsplit_once(':')
            .filter(|(_, digits)| !digits.ends_with(']'));
        let port = match digits {
            Some((_, digits)) => match digits.parse() {
                Ok(port) if port > 0 => Some(port),
                _ => return Err(ExplainRequestError::Port(url.to_owned())),
            },
            None => default_port,
        };
        let host = if authority.is_empty() {
            "localhost"
        } else {
            authority
        };
        Ok(Self {
            listener: None,
            port,
            host: host.to_owned(),
            path,
            method: "GET".to_owned(),
            headers: Vec::new(),
            client_ip: None,
            plain: url.starts_with("http://"),
            udp: url.starts_with("udp://"),
            https: url.starts_with("https://") || url.starts_with("tls://"),
        })
    }
}

/// The request is taken to use HTTP/1.1.
impl<'r> Facts<'r> for &'r ExplainRequest {
    fn body_length(&self) -> Option<u64> {
        match self.header("content-length") {
            _ if self.header("transfer-encoding").is_some() => None,
            Some(length) => length.trim().parse().ok(),
            None => Some(0),
        }
    }

    fn upgrade_offers(&self) -> Option<impl Iterator<Item = &'r str>> {
        let request: &'r ExplainRequest = self;
        let mut options = request.tokens("connection");
        let is_requested = options.any(|it| it.eq_ignore_ascii_case("upgrade"));
        is_requested.then(|| request.tokens("upgrade"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_removes_the_fields_that_it_names() {
        let mut request = ExplainRequest::get("/").unwrap();
        request.headers = vec![("Connection".into(), "upgrade, X-A".into())];
        let removed = ["x-a", "x-b", "upgrade"].map(|it| request.is_removed_by_connection(it));
        assert_eq!(removed, [true, false, false]);
    }

    #[test]
    fn urls_give_port_host_and_path() {
        for (url, port, host, path) in [
            (
                "http://a.test:8080/x?y=1",
                Some(8080),
                "a.test:8080",
                "/x?y=1",
            ),
            ("http://a.test", Some(80), "a.test", "/"),
            ("a.test:81/x#top", Some(81), "a.test:81", "/x"),
            ("http://[::1]/x", Some(80), "[::1]", "/x"),
            ("http://[::1]:82?q", Some(82), "[::1]:82", "/?q"),
            ("tcp://10.0.0.1:9000", Some(9000), "10.0.0.1:9000", "/"),
            ("udp://10.0.0.1:53", Some(53), "10.0.0.1:53", "/"),
            ("https://a.test/x", Some(443), "a.test", "/x"),
            ("https://a.test:8443/x", Some(8443), "a.test:8443", "/x"),
            ("tls://a.test", Some(443), "a.test", "/"),
            ("tls://a.test:8443", Some(8443), "a.test:8443", "/"),
            ("/x", None, "localhost", "/x"),
        ] {
            let request = ExplainRequest::get(url).unwrap();
            assert_eq!(
                (request.port, &*request.host, &*request.path),
                (port, host, path),
                "{url}"
            );
        }
        for bad in [
            "ftp://a/",
            "http://",
            "",
            "http://a:0/",
            "http://a:x/",
            "http://a:70000/",
        ] {
            assert!(ExplainRequest::get(bad).is_err(), "{bad}");
        }
    }
}
