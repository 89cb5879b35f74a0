//! The request headers as route matching and header variables see them.
//!
//! This view keeps a client from showing the config one host and the upstream another.

use std::borrow::Cow;
use std::net::IpAddr;

use http::Method;
use http_head::{HeaderList, Name, Value};
use proxy_config::{Headers, RequestView, first_scheme};

use super::forwarded::X_FORWARDED_PROTO;
use super::target::Target;
use crate::protocol::message::RequestHead;

/// The headers of a request, with the host of its target.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrustedHeaders<'a> {
    pub(super) headers: &'a HeaderList,
    /// The host of the request target, which overrides the `Host` header (RFC 9112, 3.2.2).
    pub(super) host: &'a str,
    /// The host that is routed by instead, if the client has dialled a service.
    pub(super) dialled_host: Option<&'a str>,
    /// The client's address, behind any trusted proxies.
    pub(super) client: Option<IpAddr>,
    /// The head, for its target as it was received.
    pub(super) head: Option<&'a RequestHead>,
}

impl<'a> TrustedHeaders<'a> {
    pub(crate) fn view<'v>(
        &'v self,
        method: &'v Method,
        target: &'v Target<'_>,
    ) -> RequestView<'v> {
        RequestView {
            host: self.dialled_host.unwrap_or(target.host),
            path: &target.path.normalized,
            query: target.query.strip_prefix('?').unwrap_or_default(),
            method: method.as_str(),
            headers: self,
            client: self.client,
        }
    }

    /// The view of a request that filters have edited.
    pub(crate) fn after_edits(host: &'a str, headers: &'a HeaderList) -> Self {
        Self {
            headers,
            host,
            // They matter only for routing, which precedes the filters.
            dialled_host: None,
            client: None,
            head: None,
        }
    }

    /// The scheme that the client used towards the first proxy.
    pub(crate) fn first_scheme(&self) -> &'static str {
        first_scheme(&self.value(X_FORWARDED_PROTO).unwrap_or_default())
    }
}

impl Headers for TrustedHeaders<'_> {
    fn value(&self, name: &str) -> Option<Cow<'_, str>> {
        match name {
            "host" => Some(self.host.into()),
            _ => joined_values(self.headers, name),
        }
    }

    fn names(&self, visit: &mut dyn FnMut(&str)) {
        let names = self.headers.distinct_names().map(Name::as_str);
        let others = names.filter(|name| *name != "host");
        others.chain(["host"]).for_each(visit);
    }

    fn received(&self, name: &str) -> Vec<Cow<'_, str>> {
        let named = self
            .headers
            .received()
            .filter(|it| it.name().as_str() == name);
        named
            .map(|it| String::from_utf8_lossy(it.value().as_bytes()))
            .collect()
    }

    fn target(&self) -> Option<&str> {
        self.head.map(|it| it.target.as_str())
    }
}

/// All values of a header, joined by commas. Invalid UTF-8 is replaced, not dropped.
pub(crate) fn joined_values<'a>(headers: &'a HeaderList, name: &str) -> Option<Cow<'a, str>> {
    let text = |value: Value<'a>| String::from_utf8_lossy(value.as_bytes());
    let mut values = headers.get_all(name);
    let mut list = text(values.next()?);
    for value in values {
        list.to_mut().push_str(", ");
        list.to_mut().push_str(&text(value));
    }
    Some(list)
}
