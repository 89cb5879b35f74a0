//! Protocol upgrades and CONNECT: the handshake with the upstream.
//!
//! This bridges HTTP/1.1 (RFC 9110, 7.8) and HTTP/2 (RFC 8441). An extended CONNECT arrives here in
//! its HTTP/1.1 form, as a GET with `Upgrade`. Nothing that the client sends after its request goes
//! upstream before the upstream has accepted; from then on, `tunnel` takes over.

mod handshake;

use http::{HeaderValue, StatusCode, Version, header};
use http_head::{HeaderList, Token};
use rand::Rng;

use super::outcome::ExchangeEnd;
use crate::protocol::hop_by_hop::upgrade_protocols;
use crate::protocol::io::ResponseError;
use crate::protocol::message::{HeadError, RequestHead, ResponseHead, Upgrade};

/// WebSocket's upgrade token (RFC 6455, 11.2).
const WEBSOCKET: &str = "websocket";

/// Whether a 101 with these headers switches to the protocol `name`. Old servers add a version, or
/// confirm a WebSocket only by its accept value.
fn switches_to(name: &str, headers: &HeaderList) -> bool {
    if !headers.contains_key(Token::Upgrade) {
        return name == WEBSOCKET && headers.contains_key(header::SEC_WEBSOCKET_ACCEPT);
    }
    upgrade_protocols(headers).any(|chosen| {
        let unversioned = chosen.split_once('/').map_or(chosen, |(name, _)| name);
        chosen.eq_ignore_ascii_case(name) || unversioned.eq_ignore_ascii_case(name)
    })
}

/// The handshake of an upgrade with the upstream.
#[derive(Debug, Clone)]
pub(super) struct UpgradeHandshake<'a> {
    pub(super) upgrade: Upgrade<'a>,
    client_version: Version,
    /// A `Sec-WebSocket-Key` for an HTTP/1.1 upstream. HTTP/2 clients send none (RFC 8441, 5).
    key: Option<Box<str>>,
}

impl<'a> UpgradeHandshake<'a> {
    pub(super) fn new(upgrade: Upgrade<'a>, client_version: Version, rng: &mut impl Rng) -> Self {
        let needs_key =
            client_version >= Version::HTTP_2 && upgrade == Upgrade::Protocol(WEBSOCKET);
        Self {
            upgrade,
            client_version,
            key: needs_key.then(|| handshake::generate_key(rng)),
        }
    }

    /// Whether an HTTP/1.1 upstream gets a key that the proxy generated.
    pub(super) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Writes the fields that ask an HTTP/1.1 upstream for the upgrade.
    pub(super) fn write_http1(&self, out: &mut Vec<u8>) {
        let Upgrade::Protocol(name) = self.upgrade else {
            return;
        };
        out.extend_from_slice(b"connection: upgrade\r\nupgrade: ");
        out.extend_from_slice(name.as_bytes());
        if let Some(key) = &self.key {
            out.extend_from_slice(b"\r\nsec-websocket-key: ");
            out.extend_from_slice(key.as_bytes());
        }
        out.extend_from_slice(b"\r\n");
    }

    /// The `:protocol` for an HTTP/2 upstream.
    pub(super) fn protocol(&self) -> Option<&'a str> {
        match self.upgrade {
            Upgrade::Protocol(name) => Some(name),
            Upgrade::Connect => None,
        }
    }

    /// How `response` ends the handshake. `None` means that it is relayed as an ordinary response.
    /// `is_delivered` is whether the whole request has been sent.
    pub(super) fn check(&self, response: &ResponseHead, is_delivered: bool) -> Option<ExchangeEnd> {
        let malformed = |details| {
            let error = ResponseError::Malformed(HeadError::Malformed(details));
            Some(ExchangeEnd::NoResponse(error))
        };
        let is_success = response.status.is_success();
        if response.version == Version::HTTP_2 {
            return is_success.then_some(ExchangeEnd::Upgraded);
        }
        if response.status != StatusCode::SWITCHING_PROTOCOLS {
            // An HTTP/2 client would take a 2xx for acceptance.
            let is_misleading = is_success && self.client_version >= Version::HTTP_2;
            return is_misleading.then_some(ExchangeEnd::UpgradeDeclined);
        }
        let Upgrade::Protocol(name) = self.upgrade else {
            return malformed("unsolicited upgrade");
        };
        if !switches_to(name, &response.headers) {
            return malformed("upgrade to a different protocol");
        }
        if let Some(key) = &self.key {
            let accept = response.headers.get(header::SEC_WEBSOCKET_ACCEPT);
            if accept.is_none_or(|accept| accept != handshake::accept_value(key.as_bytes())) {
                return malformed("missing or wrong sec-websocket-accept");
            }
        }
        if !is_delivered {
            // A client can provoke this by withholding its body. The endpoint is not at fault, and
            // another one would not wait either.
            tracing::debug!("an upstream accepted an upgrade before the request was complete");
            return Some(ExchangeEnd::UpgradeDeclined);
        }
        Some(ExchangeEnd::Upgraded)
    }

    /// Translates the accepting `response` to the HTTP version of the client's `request`.
    pub(super) fn translate_response(&self, response: &mut ResponseHead, request: &RequestHead) {
        if self.upgrade != Upgrade::Protocol(WEBSOCKET) {
            return;
        }
        if request.version >= Version::HTTP_2 {
            response.headers.remove(header::SEC_WEBSOCKET_ACCEPT);
        } else if response.version == Version::HTTP_2
            && let Some(key) = request.headers.get(Token::SecWebsocketKey)
            && let Ok(accept) = HeaderValue::from_str(&handshake::accept_value(key.as_bytes()))
        {
            response
                .headers
                .insert(header::SEC_WEBSOCKET_ACCEPT, accept);
        }
    }
}
