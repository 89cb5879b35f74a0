//! Whether an HTTP/1.1 upstream connection may serve another request after a response.

use std::time::Duration;

use http::{StatusCode, Version};
use http_head::Token;
use tokio::time::Instant;

use crate::protocol::hop_by_hop::{keep_alive_timeout, wants_close};
use crate::protocol::message::{Framing, ResponseHead};

/// A connection is retired this long before its announced keep-alive timeout, or halfway to a
/// short one: the request needs time to get there.
const KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(1);

/// Whether an upstream connection can serve another request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpstreamReuse {
    Yes {
        /// Shortly before the time at which the upstream announced to close it.
        until: Option<Instant>,
    },
    No,
}

/// Whether the upstream's connection can be reused after a response whose head has just arrived.
#[inline(always)]
pub(super) fn reuse_after(response: &ResponseHead, framing: Framing) -> UpstreamReuse {
    let reusable = response.version == Version::HTTP_11
        && !response.is_repaired
        && framing != Framing::UntilClose
        && (matches!(framing, Framing::Length(_)) || !has_ambiguous_framing(response))
        && !wants_close(&response.headers);
    if !reusable {
        return UpstreamReuse::No;
    }
    // Counted from the head: the upstream's timer starts when it has written the response, which
    // can be long before a slow client has read it.
    let until = keep_alive_timeout(&response.headers).and_then(|timeout| {
        Instant::now().checked_add(timeout - KEEP_ALIVE_MARGIN.min(timeout / 2))
    });
    UpstreamReuse::Yes { until }
}

/// Whether the upstream may disagree about where the response ends, so that its remainder would
/// pass for the next response. That is so if it has both framings, or is a 204 that announces a
/// body.
fn has_ambiguous_framing(response: &ResponseHead) -> bool {
    let is_coded = response.headers.contains_key(Token::TransferEncoding);
    let lengths = || response.headers.get_all(Token::ContentLength);
    match response.status {
        StatusCode::NO_CONTENT => is_coded || lengths().any(|length| length != "0"),
        _ => is_coded && lengths().next().is_some(),
    }
}
