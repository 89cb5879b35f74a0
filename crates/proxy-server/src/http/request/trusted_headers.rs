//! The request headers as route matching and header variables see them.
//!
//! This view keeps a client from showing the config one host, scheme or certificate and the
//! upstream another. It never modifies a header.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue};
use proxy_config::{Headers, first_scheme};

use super::forwarded::{Vouched, X_FORWARDED_PROTO};

/// Headers that every request has in this view, whether or not the client sent them.
pub(crate) const SUPPLIED: [&str; 2] = ["host", X_FORWARDED_PROTO];

/// The received headers, without the values that cannot be trusted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrustedHeaders<'a> {
    pub(crate) headers: &'a HeaderMap,
    /// The host of the request target, which overrides the `Host` header (RFC 9112, 3.2.2).
    pub(crate) host: &'a str,
    /// The scheme of the downstream connection.
    pub(crate) scheme: &'static str,
    /// Whether the peer is a trusted proxy, so that its `X-Forwarded-Proto` counts.
    pub(crate) is_trusted: bool,
    pub(crate) vouched: Vouched<'a>,
}

impl TrustedHeaders<'_> {
    /// The scheme that the client used towards the first proxy.
    pub(crate) fn first_scheme(&self) -> &'static str {
        first_scheme(&self.value(X_FORWARDED_PROTO).unwrap_or_default())
    }
}

impl Headers for TrustedHeaders<'_> {
    fn value(&self, name: &str) -> Option<Cow<'_, str>> {
        let received = || joined_values(self.headers, name).filter(|_| !self.vouched.hides(name));
        match name {
            "host" => Some(self.host.into()),
            X_FORWARDED_PROTO => {
                let forwarded = self.is_trusted.then(received).flatten();
                Some(forwarded.unwrap_or_else(|| self.scheme.into()))
            }
            _ => received(),
        }
    }

    fn names(&self, visit: &mut dyn FnMut(&str)) {
        let names = self.headers.keys().map(HeaderName::as_str);
        let received = names.filter(|name| !SUPPLIED.contains(name) && !self.vouched.hides(name));
        received.chain(SUPPLIED).for_each(visit);
    }
}

/// All values of a header, joined by commas. Invalid UTF-8 is replaced, not dropped.
pub(crate) fn joined_values<'a>(headers: &'a HeaderMap, name: &str) -> Option<Cow<'a, str>> {
    let text = |value: &'a HeaderValue| String::from_utf8_lossy(value.as_bytes());
    let mut values = headers.get_all(name).iter();
    let mut list = text(values.next()?);
    for value in values {
        list.to_mut().push_str(", ");
        list.to_mut().push_str(&text(value));
    }
    Some(list)
}
