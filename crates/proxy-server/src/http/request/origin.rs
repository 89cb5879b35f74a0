//! Decides who the client is, and makes the request's forwarded headers agree with that.
//!
//! This happens once, before routing, so everything that reads the head afterwards can trust it.

use http::{HeaderMap, HeaderName, HeaderValue};
use proxy_config::compiled::Protocol;

use super::connection::ConnectionInfo;
use super::forwarded::{
    ClientCertPolicy, X_FORWARDED_CLIENT_CERT, X_FORWARDED_FOR, X_FORWARDED_PROTO,
};
use super::head::remove_connection_fields;
use crate::context::Routing;
use crate::protocol::hop_by_hop::named_by_connection;
use crate::protocol::lookalikes::resembles_identity;
use crate::protocol::message::{Origin, RequestHead};

// A lookup by `&str` would validate the name again for each request.
static FOR: HeaderName = HeaderName::from_static(X_FORWARDED_FOR);
static PROTO: HeaderName = HeaderName::from_static(X_FORWARDED_PROTO);

/// Sets `head.origin`, removes the headers that the peer may not send, and sets the proxy's own.
///
/// A call at the service port skips this, because the caller's node has done it.
pub(crate) fn identify_client(
    head: &mut RequestHead,
    connection: &ConnectionInfo,
    routing: &Routing,
) {
    let (active, config) = (connection.listener.active(), &routing.config);
    let Protocol::Http(listener) = &active.config.protocol else {
        return;
    };
    let policy = (listener.clients).forwarding(&config.defaults, config.edition());
    let peer = connection.addresses.client.ip().to_canonical();
    let (headers, is_trusted) = (&mut head.headers, policy.trusts(peer));
    let named = || policy.client(headers.get_all(&FOR).iter().map(HeaderValue::as_bytes));
    head.origin = Origin {
        client: Some(is_trusted.then(named).flatten().unwrap_or(peer)),
        lists_peer: false,
        omits_peer: listener.clients.is_transparent(),
    };

    let certificate = ClientCertPolicy::new(&active.config, connection.certificate.is_some());
    let is_forged = |name: &&HeaderName| match name.as_str() {
        X_FORWARDED_CLIENT_CERT => !certificate.trusts_received(),
        name => policy.removes(name, is_trusted) || resembles_identity(name),
    };
    let forged: Vec<_> = headers.keys().filter(is_forged).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
    if connection_names_own_header(headers) {
        remove_connection_fields(headers);
    }

    if policy.appends_before_routing {
        append_peer(head, &connection.peer_ip);
    }
    let keeps_scheme = is_trusted || listener.clients.is_transparent();
    if !(keeps_scheme && head.headers.contains_key(&PROTO)) {
        let scheme = HeaderValue::from_static(connection.scheme());
        // Only the map of a request that is rejected for its size can be full.
        let _ = head.headers.try_insert(&PROTO, scheme);
    }
}

/// Makes `X-Forwarded-For` one field that ends with `peer_ip`.
fn append_peer(head: &mut RequestHead, peer_ip: &str) {
    let mut list = Vec::with_capacity(peer_ip.len());
    for received in head
        .headers
        .get_all(&FOR)
        .iter()
        .filter(|it| !it.is_empty())
    {
        list.extend_from_slice(received.as_bytes());
        list.extend_from_slice(b", ");
    }
    list.extend_from_slice(peer_ip.as_bytes());
    let list = HeaderValue::from_maybe_shared(bytes::Bytes::from(list));
    let list = list.expect("it consists of header values and an address");
    head.origin.lists_peer = head.headers.try_insert(&FOR, list).is_ok();
}

/// Whether `Connection` would remove what the proxy sets here.
fn connection_names_own_header(headers: &HeaderMap) -> bool {
    named_by_connection(headers).iter().any(|name| {
        name.eq_ignore_ascii_case(X_FORWARDED_FOR) || name.eq_ignore_ascii_case(X_FORWARDED_PROTO)
    })
}
