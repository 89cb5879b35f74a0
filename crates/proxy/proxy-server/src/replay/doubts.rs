//! Changes to handshakes and forwarding whose effect depends on the client or the upstream.

use std::time::Duration;

use proxy_config::compiled::{HeaderChange, Protocol};

use super::trace::{Certificate, End, Trace};
use super::upstream::first;

pub(super) fn handshake_doubt(old: &Trace<'_>, new: &Trace<'_>) -> Option<&'static str> {
    match (old.certificate.as_ref()?, new.certificate.as_ref()?) {
        (old, new) if old == new => {}
        (_, Certificate::Unknown(reason)) => return Some(reason),
        (Certificate::Unknown(_), Certificate::Invalid(reason)) => return Some(reason),
        (Certificate::Valid { .. }, Certificate::Valid { .. }) => {
            return Some("the certificate is from another issuer");
        }
        _ => {}
    }
    let (old, new) = (old.listener?.tls.as_ref()?, new.listener?.tls.as_ref()?);
    first([
        (
            new.client.is_some() && new.client != old.client,
            "client certificates are verified differently",
        ),
        (
            old.alpn.iter().any(|it| !new.alpn.contains(it)),
            "an ALPN protocol is no longer offered",
        ),
        (
            new.handshake_timeout < old.handshake_timeout,
            "a timeout is shorter",
        ),
    ])
}

pub(super) fn forwarding_doubt(old: &Trace<'_>, new: &Trace<'_>) -> Option<&'static str> {
    let (End::Forward(_), End::Forward(_)) = (&old.end, &new.end) else {
        return None;
    };
    let [old_host, new_host] = [old, new].map(|it| it.route.map(|it| &it.rewrite.host));
    let [old_body, new_body] =
        [old, new].map(|it| it.route.and_then(|it| it.limits.body).unwrap_or(u64::MAX));
    let [old_buffer, new_buffer] =
        [old, new].map(|it| it.route.map_or(0, |it| it.limits.buffering.request));
    let [old_chunked, new_chunked] = [old, new].map(|it| {
        let buffering = it.route.map(|it| it.limits.buffering);
        let limiting = buffering.filter(|it| it.require_length && it.request > 0);
        limiting.map(|it| it.request)
    });
    let may_have_body = old.shape.request().is_some_and(|it| !it.method.is_safe());
    let is_shorter = timeouts(new)
        .into_iter()
        .zip(timeouts(old))
        .any(|(new, old)| new < old);
    first([
        (
            new.upstream_path != old.upstream_path,
            "the upstream gets another path",
        ),
        (new_host != old_host, "the upstream gets another host"),
        (
            request_edits(new).ne(request_edits(old)),
            "the upstream gets other headers",
        ),
        (is_shorter, "a timeout is shorter"),
        (
            may_have_body && new_body < old_body,
            "max_request_body is lower",
        ),
        (
            may_have_body && ((new_buffer == 0) != (old_buffer == 0) || new_chunked != old_chunked),
            "request buffering changes",
        ),
    ])
}

fn request_edits<'a>(trace: &Trace<'a>) -> impl Iterator<Item = &'a HeaderChange> {
    let listener = match trace.listener.map(|it| &it.protocol) {
        Some(Protocol::Http(http)) => &*http.headers.request,
        _ => &[],
    };
    let levels = trace.route.into_iter().flat_map(|route| &route.headers);
    listener.iter().chain(levels.flat_map(|it| &it.request))
}

/// The timeouts that can cut the traffic off, with the maximum for those that are disabled.
pub(super) fn timeouts(trace: &Trace<'_>) -> [Duration; 5] {
    let limits = trace.route.map(|route| *route.limits).unwrap_or_default();
    let (idle, clients) = match trace.listener.map(|it| &it.protocol) {
        Some(Protocol::Http(http)) => (
            limits.idle_timeout,
            Some(http.clients.timeouts(&trace.config.defaults)),
        ),
        Some(Protocol::Tcp(tcp)) => (tcp.idle_timeout, None),
        Some(Protocol::Udp(udp)) => (udp.idle_timeout, None),
        Some(Protocol::TlsPassthrough(tls)) => (tls.idle_timeout, None),
        None => (limits.idle_timeout, None),
    };
    let all = [
        limits.timeout,
        limits.max_stream_duration,
        idle.or_else(|| clients.map(|it| it.stream_idle)),
        clients.map(|it| it.head),
        clients.map(|it| it.request),
    ];
    all.map(|time| time.filter(|it| !it.is_zero()).unwrap_or(Duration::MAX))
}

pub(super) fn connections_max(trace: &Trace<'_>) -> u32 {
    let (peer, defaults) = (trace.shape.ends.peer, &trace.config.defaults);
    let max = trace
        .listener
        .and_then(|it| it.connections_max(peer, defaults));
    max.unwrap_or(u32::MAX)
}
