//! Decides who the client is, and makes the request's forwarded headers agree with that.
//!
//! This happens once, before routing, so everything that reads the head afterwards can trust it.

use http_head::{HeaderList, Token, Value};
use proxy_config::compiled::Protocol;

use super::connection::ConnectionInfo;
use super::forwarded::{ClientCertPolicy, forwarded_for};
use super::head::remove_connection_fields;
use crate::context::Routing;
use crate::protocol::hop_by_hop::{connection_tokens, has_options};
use crate::protocol::lookalikes::resembles_identity;
use crate::protocol::message::{Origin, RequestHead};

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
    let policy = (listener.clients).forwarding(&config.defaults);
    let peer = connection.addresses.client.ip().to_canonical();
    let (headers, is_trusted) = (&mut head.headers, policy.trusts(peer));
    let named = || policy.client(headers.get_all(Token::XForwardedFor).map(Value::as_bytes));
    head.origin = Origin {
        client: Some(is_trusted.then(named).flatten().unwrap_or(peer)),
        lists_peer: false,
    };

    let certificate = ClientCertPolicy::new(&active.config, connection.certificate.is_some());
    headers.retain(|field| match field.token() {
        Some(Token::XForwardedClientCert) => certificate.trusts_received(),
        Some(
            Token::XForwardedFor
            | Token::XForwardedProto
            | Token::XSkeinCaller
            | Token::XEnvoyOriginalPath,
        )
        | None => {
            let name = field.name().as_str();
            !policy.removes(name, is_trusted) && !resembles_identity(name)
        }
        Some(other) => {
            debug_assert!(!policy.removes(other.as_str(), false));
            true
        }
    });
    // The upstream does not get these fields, so neither routes nor filters may rely on them.
    if has_options(headers) {
        remove_named_fields(headers);
    }

    if policy.appends_peer {
        append_peer(head, &connection.peer_ip);
    }
    let keeps_scheme = is_trusted || listener.clients.is_transparent();
    if !(keeps_scheme && head.headers.contains_key(Token::XForwardedProto)) {
        head.headers
            .insert(Token::XForwardedProto, connection.scheme());
    }
}

/// Makes `X-Forwarded-For` one field that ends with `peer_ip`.
fn append_peer(head: &mut RequestHead, peer_ip: &str) {
    let list = forwarded_for(&head.headers, peer_ip);
    let list = Value::new(&list).expect("it consists of header values and an address");
    head.headers.insert(Token::XForwardedFor, list);
    head.origin.lists_peer = true;
}

/// A request whose `Connection` names a forwarded header and `Host` loses that too, and so gets a 400,
/// as from Envoy.
#[cold]
fn remove_named_fields(headers: &mut HeaderList) {
    let names =
        |token: Token| connection_tokens(headers).any(|it| it.eq_ignore_ascii_case(token.as_str()));
    if names(Token::Host) && (names(Token::XForwardedFor) || names(Token::XForwardedProto)) {
        headers.remove(Token::Host);
    }
    remove_connection_fields(headers);
}
