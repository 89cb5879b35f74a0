//! What the sample keeps of one request or connection.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http::header::HeaderName;
use http::{HeaderValue, Method, Version};
use http_head::{Token, Value};
use proxy_config::compiled::{Caller, Listener, ResourceName};
use proxy_filters::predict::Notes;

use super::redacted::{Redacted, has_public_value};
use crate::net::io::Stream;
use crate::net::proxy_protocol::AddressPair;
use crate::protocol::message::{RequestHead, parse_length};

/// A longer path is cut, and a longer host or method is of no real client.
const TEXT_BYTES_MAX: usize = 256;

/// The header values that are kept of one request. Further ones count as redacted.
const VALUE_BYTES_MAX: usize = 512;

/// A request or connection that succeeded. It refers to no config, so it outlives any.
#[derive(Debug, Clone)]
pub(crate) struct Shape {
    pub(crate) ends: Ends,
    pub(crate) source: Source,
    pub(crate) tls: Option<Tls>,
    pub(crate) payload: Payload,
}

/// The addresses of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ends {
    /// Its IP address is unspecified if it is unknown.
    pub(crate) local: SocketAddr,
    pub(crate) peer: IpAddr,
    /// The sender of the PROXY header that named `peer`.
    pub(crate) proxy: Option<IpAddr>,
}

/// How traffic reaches the node.
#[derive(Debug, Clone)]
pub(crate) enum Source {
    /// Through a Listener.
    Edge,
    /// From a local process. `port` is set if it dialled the service's own address.
    Outbound { call: Call, port: Option<u16> },
    /// Through the service port.
    Inbound(Call),
}

#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) caller: Caller,
    pub(crate) service: ResourceName,
    /// The number of a named port; `None` for the default port.
    pub(crate) port: Option<u16>,
}

/// The client's side of a TLS handshake.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tls {
    pub(crate) server_name: Option<Box<str>>,
    pub(crate) is_version_1_2: bool,
    pub(crate) has_certificate: bool,
}

#[derive(Debug, Clone)]
pub(crate) enum Payload {
    Http(Box<Request>),
    Tcp,
    Udp,
    /// TLS that is not terminated, with whether the client offers each of some ALPN protocols.
    Passthrough(Vec<(Box<str>, bool)>),
}

/// A request head without anything that may be a credential.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) version: Version,
    pub(crate) host: String,
    /// As the client spelled it, without parameters such as `;jsessionid=`.
    pub(crate) path: String,
    pub(crate) is_path_cut: bool,
    /// The headers that describe a request without identifying its user.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) redacted: Redacted,
    /// Whether the peer's forwarded headers were trusted. If not, they may have been removed.
    pub(crate) was_trusted: bool,
    /// 0 if it is unknown.
    pub(crate) head_bytes: usize,
    pub(crate) body_bytes: u64,
    /// What had been read of the body when the response started, also without a length.
    pub(crate) received_bytes: u64,
    /// The time from the end of the request to the upstream's response head; 0 if it is unknown.
    pub(crate) waited: Duration,
    pub(crate) notes: Option<Box<Notes>>,
    /// `None` after a local reply.
    pub(crate) upstream_status: Option<u16>,
}

impl Ends {
    pub(crate) fn new(addresses: AddressPair) -> Self {
        Self {
            local: addresses.local,
            peer: addresses.client.ip().to_canonical(),
            proxy: None,
        }
    }

    /// Asks the socket for what the listener's settings leave open.
    pub(crate) fn of(stream: &Stream, listener: &Listener, addresses: AddressPair) -> Self {
        let (mut ends, socket) = (Self::new(addresses), stream.socket());
        if ends.local.ip().is_unspecified() {
            ends.local = socket.local_addr().unwrap_or(ends.local);
        }
        if listener.proxy_protocol.is_some() {
            let sender = socket.peer_addr().ok().filter(|it| *it != addresses.client);
            ends.proxy = sender.map(|it| it.ip());
        }
        ends
    }
}

impl Tls {
    pub(crate) fn new(negotiated: &tls::Negotiated, has_certificate: bool) -> Self {
        Self {
            server_name: negotiated.server_name.clone(),
            is_version_1_2: negotiated.version == "TLSv1.2",
            has_certificate,
        }
    }
}

impl Shape {
    pub(crate) fn request(&self) -> Option<&Request> {
        match &self.payload {
            Payload::Http(request) => Some(request),
            _ => None,
        }
    }

    pub(crate) fn call(&self) -> Option<&Call> {
        match &self.source {
            Source::Edge => None,
            Source::Outbound { call, .. } | Source::Inbound(call) => Some(call),
        }
    }

    pub(crate) fn server_name(&self) -> Option<&str> {
        self.tls.as_ref()?.server_name.as_deref()
    }
}

impl Request {
    /// `query` is without its question mark.
    pub(crate) fn new(head: &RequestHead, host: &str, path: &str, query: &str) -> Self {
        let kept_path = without_parameters(cut(path));
        let length = head.headers.get(Token::ContentLength);
        let method = Method::from_bytes(cut(head.method.as_str()).as_bytes());
        Self {
            method: method.unwrap_or_default(),
            version: head.version,
            host: cut(host).to_owned(),
            is_path_cut: kept_path.len() < path.len(),
            path: kept_path,
            headers: public_headers(head),
            redacted: Redacted::new(&head.headers, query),
            was_trusted: false,
            head_bytes: head.raw.len(),
            body_bytes: length
                .and_then(|it| parse_length(it.as_bytes()))
                .unwrap_or(0),
            received_bytes: 0,
            waited: Duration::ZERO,
            notes: None,
            upstream_status: None,
        }
    }

    /// The value of a header, if it is kept.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|it| it.0 == name)?;
        value.to_str().ok()
    }
}

/// Never cuts within a character or a percent-escape.
fn cut(text: &str) -> &str {
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    let is_end =
        |at: &usize| text.is_char_boundary(*at) && !text.as_bytes()[at - 2..*at].contains(&b'%');
    &text[..(2..=TEXT_BYTES_MAX).rfind(is_end).unwrap_or(0)]
}

fn without_parameters(path: &str) -> String {
    let mut parts = path.split(';');
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        kept.extend([";", part.find('/').map_or("", |end| &part[end..])]);
    }
    kept
}

fn public_headers(head: &RequestHead) -> Vec<(HeaderName, HeaderValue)> {
    let (mut kept, mut capacity) = (Vec::new(), VALUE_BYTES_MAX);
    for name in head
        .headers
        .distinct_names()
        .filter(|it| has_public_value(it.as_str()))
    {
        let values = head.headers.get_all(name).map(Value::as_bytes);
        // A copy, because the original would keep the whole head alive.
        let mut value = values.collect::<Vec<_>>().join(&b", "[..]);
        if head.origin.lists_peer && name == "x-forwarded-for" {
            value.truncate(value.iter().rposition(|it| *it == b',').unwrap_or(0));
        }
        if let Some(rest) = capacity.checked_sub(value.len())
            && let Ok(value) = HeaderValue::from_bytes(&value)
        {
            capacity = rest;
            kept.push((name.to_http(), value));
        }
    }
    kept
}

#[cfg(test)]
impl Shape {
    /// A request to port 80 that an upstream has answered with 200.
    pub(crate) fn http(url: &str, headers: &[(&'static str, &str)]) -> Self {
        let mut head = RequestHead::default();
        for (name, value) in headers {
            head.headers
                .append(*name, value.parse::<HeaderValue>().unwrap());
        }
        let (url, query) = url.split_once('?').unwrap_or((url, ""));
        let (host, path) = url.split_at(url.find('/').unwrap());
        Self {
            ends: Ends::new(AddressPair {
                local: ([10, 0, 0, 1], 80).into(),
                client: ([192, 0, 2, 7], 4000).into(),
            }),
            source: Source::Edge,
            tls: None,
            payload: Payload::Http(Box::new(Request {
                upstream_status: Some(200),
                ..Request::new(&head, host, path, query)
            })),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn a_shape_does_not_depend_on_credentials(one in "[A-Za-z0-9]{1,40}", other in "[A-Za-z0-9]{1,40}") {
            let shape = |secret: &str| {
                let headers = [
                    ("authorization", &*format!("Bearer {secret}")),
                    ("proxy-authorization", secret),
                    ("x-custom-key", secret),
                    ("cookie", &format!("a=b; session={secret}")),
                    ("referer", &format!("http://a/?token={secret}")),
                ];
                format!("{:?}", Shape::http(&format!("a/b;id={secret}/c?key={secret}"), &headers))
            };
            prop_assert_eq!(shape(&one), shape(&other));
        }

        #[test]
        fn a_long_path_is_cut_to_a_valid_one(path in "/(a|é|%20){200,400}") {
            let kept = cut(&path);
            prop_assert!(kept.len() <= TEXT_BYTES_MAX && kept.len() >= 200);
            prop_assert!(!kept.replace("%20", "").contains('%'));
        }
    }
}
