//! Counts how often a request has come back to the proxy, in `x-skein-loop`.
//!
//! Only the proxy's own listeners and the nodes of a Service get the header, so applications never
//! see it. A client that sends it can only end its own request sooner.

use std::net::SocketAddr;
use std::num::NonZeroU8;

use http_head::{HeaderList, Token};

use crate::cluster::Upstream;
use crate::context::Routing;

/// A request that has come back this often is not forwarded again.
const HOPS_MAX: u8 = 8;
/// The start of the `Proxy-Status` that ends a loop (RFC 9209, 2.3.32).
const LOOP_STATUS: &[u8] = b"skein; error=proxy_loop_detected";

/// Whether a request with these headers is in a loop.
#[inline(always)]
pub(crate) fn is_exhausted(headers: &HeaderList) -> bool {
    received(headers) >= HOPS_MAX
}

/// The count to send to the endpoint of `upstream` at `address`, if it gets one.
#[inline(always)]
pub(crate) fn outgoing(
    headers: &HeaderList,
    routing: &Routing,
    upstream: &Upstream,
    address: SocketAddr,
) -> Option<NonZeroU8> {
    NonZeroU8::new(if upstream.cluster.service.is_some() {
        // The instance's node counts or removes it.
        received(headers)
    } else if routing.is_own_listener(upstream, address) {
        received(headers).saturating_add(1)
    } else {
        0
    })
}

/// Whether a response is the local reply with which a later hop has ended a loop.
pub(crate) fn reports_loop(headers: &HeaderList) -> bool {
    let status = headers.get("proxy-status");
    status.is_some_and(|it| it.as_bytes().starts_with(LOOP_STATUS))
}

#[inline(always)]
fn received(headers: &HeaderList) -> u8 {
    if headers.contains_key(Token::XSkeinLoop) {
        parse(headers).unwrap_or(0)
    } else {
        0
    }
}

#[cold]
fn parse(headers: &HeaderList) -> Option<u8> {
    headers.get(Token::XSkeinLoop)?.to_str().ok()?.parse().ok()
}
