//! Builds the `CheckRequest`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use http::{Version, header};
use prost_types::Timestamp;
use proxy_config::filter::ext_authz::{ExtAuthz, GrpcProtocol};
use tls::PeerIdentity;

use super::messages::{
    self, Address, AttributeContext, CheckRequest, HttpRequest, Peer, SocketAddress,
};
use crate::api::request::Request;
use crate::ext_authz::attributes::Attributes;

pub(super) fn check_request(
    attributes: Attributes<'_>,
    settings: &ExtAuthz,
    protocol: &GrpcProtocol,
) -> CheckRequest {
    let request = attributes.request;
    // Behind trusted proxies, the client's port is unknown.
    let (client, peer_address) = (request.client_ip(), request.peer_address());
    let is_direct = client == peer_address.ip().to_canonical();
    let port = if is_direct { peer_address.port() } else { 0 };
    let principal = request.peer_identity().and_then(principal);
    let pack_as_bytes = settings.body.is_some_and(|body| body.pack_as_bytes);
    let context = AttributeContext {
        source: Some(Peer {
            principal: principal.cloned().unwrap_or_default(),
            ..peer(SocketAddr::new(client, port))
        }),
        destination: Some(peer(request.local_address())),
        request: Some(messages::Request {
            time: arrival(request),
            http: Some(http_request(attributes, pack_as_bytes)),
        }),
        context_extensions: protocol.context_extensions.clone().into_iter().collect(),
    };
    CheckRequest {
        attributes: Some(context),
    }
}

fn principal(identity: &PeerIdentity) -> Option<&String> {
    let names = identity.uri_sans.iter().chain(&identity.dns_sans);
    names.chain(&identity.subject).next()
}

fn peer(address: SocketAddr) -> Peer {
    let socket = SocketAddress {
        address: address.ip().to_canonical().to_string(),
        port_value: Some(address.port().into()),
    };
    Peer {
        address: Some(Address {
            socket_address: Some(socket),
        }),
        ..Peer::default()
    }
}

fn arrival(request: &dyn Request) -> Option<Timestamp> {
    let time = SystemTime::now().checked_sub(request.started().elapsed())?;
    let since_epoch = time.duration_since(UNIX_EPOCH).ok()?;
    Some(Timestamp {
        seconds: since_epoch.as_secs().try_into().ok()?,
        nanos: since_epoch.subsec_nanos().try_into().ok()?,
    })
}

fn http_request(attributes: Attributes<'_>, pack_as_bytes: bool) -> HttpRequest {
    let request = attributes.request;
    let size = request.body_length().and_then(|it| it.try_into().ok());
    let protocol = match request.version() {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2",
        Version::HTTP_3 => "HTTP/3",
        _ => "HTTP/1.1",
    };
    let mut message = HttpRequest {
        id: request.id().to_owned(),
        method: request.method().to_string(),
        headers: merged_headers(&attributes),
        path: attributes.target,
        host: request.host().to_owned(),
        scheme: request.scheme().to_owned(),
        size: size.unwrap_or(-1),
        protocol: protocol.to_owned(),
        ..HttpRequest::default()
    };
    match pack_as_bytes {
        true => message.raw_body = attributes.body.into(),
        false => push_text(&mut message.body, &attributes.body),
    }
    message
}

/// One value for each name, with the pseudo-headers that policies for Envoy rely on.
fn merged_headers(attributes: &Attributes<'_>) -> HashMap<String, String> {
    let request = attributes.request;
    let pseudo_headers = [
        (":authority", request.host()),
        (":method", request.method().as_str()),
        (":path", &attributes.target),
        (":scheme", request.scheme()),
    ];
    let mut merged = HashMap::with_capacity(attributes.headers.len() + pseudo_headers.len());
    merged.extend(pseudo_headers.map(|(name, value)| (name.to_owned(), value.to_owned())));
    for name in attributes.headers.distinct_names() {
        let separator = if name == header::COOKIE { "; " } else { "," };
        let mut text = String::new();
        for (index, value) in attributes.headers.get_all(name).enumerate() {
            if index > 0 {
                text.push_str(separator);
            }
            push_text(&mut text, value.as_bytes());
        }
        merged.insert(name.to_string(), text);
    }
    merged
}

/// Replaces each byte that is not UTF-8 with `!`, as the protocol specifies. A service could not
/// decode the message otherwise.
fn push_text(text: &mut String, bytes: &[u8]) {
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| '!'));
    }
}
