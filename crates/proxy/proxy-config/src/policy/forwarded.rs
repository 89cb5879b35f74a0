//! Forwarded headers: which they are, whose are trusted, and the client that they name.

#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::network::{Network, NetworkSet};

/// Enough for the published ranges of several CDNs.
const PROXIES_MAX: usize = 4096;
const PREFIX: &str = "x-forwarded-";

/// The headers from which servers and frameworks read a client's address, or the URL or method that
/// it requested.
pub const ORIGIN_HEADERS: &[&str] = &[
    "cf-connecting-ip",
    "cf-connecting-ipv6",
    "cf-pseudo-ipv4",
    "cf-visitor",
    "client-ip",
    "cloudfront-forwarded-proto",
    "cloudfront-viewer-address",
    "fastly-client-ip",
    "fly-client-ip",
    "forwarded",
    "forwarded-for",
    "front-end-https",
    "true-client-ip",
    "x-appengine-user-ip",
    "x-azure-clientip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-envoy-external-address",
    "x-envoy-internal",
    "x-envoy-original-path",
    "x-forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-method",
    "x-forwarded-path",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-forwarded-protocol",
    "x-forwarded-scheme",
    "x-forwarded-server",
    "x-forwarded-ssl",
    "x-forwarded-uri",
    "x-original-forwarded-for",
    "x-original-host",
    "x-original-method",
    "x-original-uri",
    "x-original-url",
    "x-proxyuser-ip",
    "x-real-ip",
    "x-rewrite-url",
    "x-scheme",
    "x-url-scheme",
];

/// What happens to the forwarded headers of a peer that is not a trusted proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UntrustedHeaders {
    /// `x-forwarded-for` and `x-forwarded-proto` are replaced, and the others are removed.
    Remove,
    /// As in Envoy, the peer is appended to `x-forwarded-for`, `x-forwarded-proto` is replaced, and
    /// the others pass. A client can then give an upstream a false address or host.
    Keep,
}

/// How a listener treats forwarded headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardingPolicy<'a> {
    /// The peers that are proxies. If `None`, all are unless `hops` is 0.
    pub proxies: Option<&'a NetworkSet>,
    /// The number of proxies in front. If 0, they are recognized by `proxies`.
    pub hops: u32,
    /// Whether the forwarded headers of other peers are removed.
    pub removes_untrusted: bool,
    /// Whether the peer is appended to `x-forwarded-for`, before routing. A local service and the
    /// node of a caller are not hops.
    pub appends_peer: bool,
}

impl ForwardingPolicy<'_> {
    /// Whether the forwarded headers of `peer` are trusted.
    #[inline]
    pub fn trusts(&self, peer: IpAddr) -> bool {
        self.proxies.map_or(self.hops > 0, |it| it.contains(peer))
    }

    /// Whether any peer is a trusted proxy.
    pub fn trusts_any(&self) -> bool {
        (self.proxies).map_or(self.hops > 0, |it| !it.networks().is_empty())
    }

    /// Whether the header with this lower-case name is removed from a peer's request.
    #[inline]
    pub fn removes(&self, name: &str, is_trusted: bool) -> bool {
        // No proxy writes another spelling, but it may pass on a client's.
        let is_plain = || (name.bytes()).all(|byte| byte == b'-' || byte.is_ascii_alphanumeric());
        self.removes_untrusted && is_forwarded_header(name) && !(is_trusted && is_plain())
    }

    /// The client in a trusted peer's values of `x-forwarded-for`. `None` if the list is too short,
    /// or the client's entry is not an address.
    pub fn client<'v>(&self, lists: impl DoubleEndedIterator<Item = &'v [u8]>) -> Option<IpAddr> {
        // Read from the end, where the nearest hop appended its entry. The client controls everything
        // before the trusted entries, so that must have no effect, even if it is not UTF-8.
        let is_separator = |byte: &u8| matches!(byte, b',' | b' ' | b'\t');
        let entries = lists.rev().flat_map(|list| list.rsplit(is_separator));
        let mut entries = entries.filter(|entry| !entry.is_empty());
        if let Some(skipped) = self.hops.checked_sub(1) {
            return parse_address(entries.nth(skipped as usize)?);
        }
        let mut client = None;
        for entry in entries {
            client = parse_address(entry);
            if !self.trusts(client?) {
                break;
            }
        }
        client
    }
}

/// Whether a lower-case name is one of [`ORIGIN_HEADERS`] or starts with `x-forwarded-`, in any
/// punctuation.
#[inline]
pub fn is_forwarded_header(name: &str) -> bool {
    // Every header of every request is tested, and most fail here.
    matches!(
        name.as_bytes(),
        [b'x' | b'f' | b't', ..] | [b'c', b'f' | b'l', ..]
    ) && (name
        .get(..PREFIX.len())
        .is_some_and(|start| resembles(start, PREFIX))
        || ORIGIN_HEADERS.iter().any(|own| resembles(name, own)))
}

/// Whether the lower-case `name` is `own` in any punctuation. WSGI reads `_` as `-`, PHP also `.`,
/// and some CGI servers every character that is not a letter or digit.
#[inline]
pub fn resembles(name: &str, own: &str) -> bool {
    let is_alike =
        |(sent, own): (u8, u8)| sent == own || (own == b'-' && !sent.is_ascii_alphanumeric());
    name.len() == own.len() && name.bytes().zip(own.bytes()).all(is_alike)
}

pub(crate) fn validate_trusted_proxies(ranges: Option<&[Network]>, at: Validator<'_>) {
    let count = ranges.map_or(0, <[_]>::len);
    at.max_entries(count, PROXIES_MAX, "use larger ranges");
}

/// Parses an address as load balancers write it: bare, with a port (Azure's Application Gateway,
/// AWS's ALB), or in brackets.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let entry = str::from_utf8(entry).ok()?;
    let with_port = || entry.parse().ok().map(|it: SocketAddr| it.ip());
    let in_brackets = || {
        let inside = entry.strip_prefix('[')?.strip_suffix(']')?;
        inside.parse::<Ipv6Addr>().ok().map(IpAddr::V6)
    };
    let address = entry.parse().ok().or_else(with_port).or_else(in_brackets);
    address.map(|address| address.to_canonical())
}
