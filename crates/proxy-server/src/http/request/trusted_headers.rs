//! The headers of a request as routes and variables see them.
//!
//! Owns that a client cannot show the config one host, scheme or certificate, and the upstream another. Never changes a header.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue};
use proxy_config::{Headers, first_scheme};

use super::forwarded::{Vouched, X_FORWARDED_PROTO};

/// Every request has these, whatever came.
pub(crate) const SUPPLIED: [&str; 2] = ["host", X_FORWARDED_PROTO];

/// What came, and what decides how far it counts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrustedHeaders<'a> {
    pub(crate) headers: &'a HeaderMap,
    /// That of the target, which wins over the header (RFC 9112, 3.2.2).
    pub(crate) host: &'a str,
    /// How the peer came.
    pub(crate) scheme: &'static str,
    /// Whether the peer is a proxy that is believed how its own client came.
    pub(crate) is_trusted: bool,
    pub(crate) vouched: Vouched<'a>,
}

impl TrustedHeaders<'_> {
    /// How the client came to the first of the proxies.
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

/// A header with all its values, also those that are no text.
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
