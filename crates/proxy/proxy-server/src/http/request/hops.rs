//! Counts how often a request has come back to the proxy, in `x-skein-loop`.
//!
//! Each hop adds its process's random mark, as with `CDN-Loop` (RFC 8586). Only the proxy's own
//! listeners and the nodes of a Service get the header, so neither applications nor clients learn the
//! mark, and no client can fake a loop.

use std::net::SocketAddr;
use std::sync::LazyLock;

use http_head::{HeaderList, Token};

use crate::cluster::Upstream;
use crate::context::Routing;

/// A request that has come back this often is not forwarded again.
const HOPS_MAX: usize = 8;
/// The start of the `Proxy-Status` that ends a loop (RFC 9209, 2.3.32).
const LOOP_STATUS: &[u8] = b"skein; error=proxy_loop_detected";

static MARK: LazyLock<String> = LazyLock::new(|| format!("{:016x}", rand::random::<u64>()));

/// The marks that a forwarded request gets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hops<'a> {
    received: &'a HeaderList,
    adds_own: bool,
}

impl Hops<'_> {
    #[cold]
    pub(crate) fn header_value(self) -> Vec<u8> {
        let own = self.adds_own.then(|| MARK.as_bytes());
        Vec::from_iter(marks(self.received).chain(own)).join(&b',')
    }
}

/// Whether a request with these headers is in a loop.
#[inline(always)]
pub(crate) fn is_exhausted(headers: &HeaderList) -> bool {
    headers.contains_key(Token::XSkeinLoop) && own_hops(headers) >= HOPS_MAX
}

/// The marks to send to the endpoint of `upstream` at `address`, if it gets any.
#[inline(always)]
pub(crate) fn outgoing<'a>(
    received: &'a HeaderList,
    routing: &Routing,
    upstream: &Upstream,
    address: SocketAddr,
) -> Option<Hops<'a>> {
    let is_service = upstream.cluster.service.is_some();
    let is_sent = if is_service {
        // The instance's node adds to them or removes them.
        received.contains_key(Token::XSkeinLoop)
    } else {
        routing.is_own_listener(upstream, address)
    };
    is_sent.then_some(Hops {
        received,
        adds_own: !is_service,
    })
}

/// Whether a response is the local reply with which a later hop has ended a loop.
pub(crate) fn reports_loop(headers: &HeaderList) -> bool {
    let status = headers.get("proxy-status");
    status.is_some_and(|it| it.as_bytes().starts_with(LOOP_STATUS))
}

#[cold]
fn own_hops(headers: &HeaderList) -> usize {
    marks(headers)
        .filter(|mark| *mark == MARK.as_bytes())
        .count()
}

fn marks(headers: &HeaderList) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(Token::XSkeinLoop);
    values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
}
