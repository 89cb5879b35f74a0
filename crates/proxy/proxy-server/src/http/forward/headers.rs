//! Writes the request head for an upstream: the end-to-end fields, then the proxy's own.
//!
//! This takes one pass over the fields, directly into the output. The proxy's fields come last, so
//! a client cannot remove them by listing them in `Connection`.

use http::Method;
use http_head::{Token, TokenSet};
use proxy_trace::Trace;

use super::caller_headers::CallerHeaders;
use super::upgrade::UpgradeHandshake;
use crate::http::request::forwarded::X_FORWARDED_CLIENT_CERT;
use crate::http::request::hops::Hops;
use crate::http::request::target::Target;
use crate::protocol::fields::FieldSink;
use crate::protocol::hop_by_hop::{HOP_BY_HOP, is_hop_by_hop, named_by_connection, wants_trailers};
use crate::protocol::lookalikes::resembles_identity;
use crate::protocol::message::{Framing, RequestHead};

/// The path before a rewrite, under Envoy's name.
const X_ORIGINAL_PATH: &str = "x-envoy-original-path";
/// Asks an instance's node to keep a retried call off its shared HTTP/2 connections. Only the
/// caller's node sets it, and it is never forwarded.
pub(super) const X_SKEIN_ISOLATE: &str = "x-skein-isolate";

/// The proxy writes these itself, if at all. An application must be able to trust `x-skein-caller`,
/// whichever way a request reaches it.
const NOT_FORWARDED: TokenSet = HOP_BY_HOP.with(&[
    Token::Host,
    Token::ContentLength,
    Token::XRequestId,
    Token::XSkeinIsolate,
    Token::XSkeinLoop,
    Token::XSkeinCaller,
]);

/// A request head and everything that the proxy adds to it.
#[derive(Debug)]
pub(super) struct OutgoingHead<'a> {
    pub(super) head: &'a RequestHead,
    pub(super) host: &'a str,
    pub(super) target: &'a Target<'a>,
    /// The client's target, if the route rewrites its path.
    pub(super) original_target: Option<&'a Target<'a>>,
    pub(super) framing: Framing,
    /// The element to add to `X-Forwarded-Client-Cert`.
    pub(super) xfcc_element: Option<&'a str>,
    /// Set on the way from the service port to an instance.
    pub(super) caller: Option<&'a CallerHeaders>,
    pub(super) request_id: &'a str,
    /// Set if the request goes back to the proxy.
    pub(super) hops: Option<Hops<'a>>,
    pub(super) forwards_expect: bool,
    pub(super) upgrade: Option<&'a UpgradeHandshake<'a>>,
    /// The span whose trace headers replace those in `head`.
    pub(super) trace: Option<&'a Trace>,
}

impl OutgoingHead<'_> {
    /// Writes the head for an HTTP/1.1 upstream.
    ///
    /// There is no `Via`. RFC 9110 asks for it, but servers (nginx's `gzip_proxied`) do not
    /// compress responses to requests that have it, and Envoy, HAProxy and nginx do not add it
    /// either.
    pub(super) fn write_http1(&self, out: &mut Vec<u8>) {
        let head = self.head;
        out.reserve(512);
        out.extend_from_slice(head.method.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(self.target.path.full().as_bytes());
        out.extend_from_slice(self.target.query.as_bytes());
        out.extend_from_slice(b" HTTP/1.1\r\nhost: ");
        out.extend_from_slice(self.host.as_bytes());
        out.extend_from_slice(b"\r\n");
        let replaces_key = self.upgrade.is_some_and(UpgradeHandshake::has_key);
        let wants_trailers = self.add_fields(out, replaces_key);
        if let Some(upgrade) = self.upgrade {
            upgrade.write_http1(out);
        } else if wants_trailers {
            out.extend_from_slice(b"te: trailers\r\nconnection: te\r\n");
        }
        match self.framing {
            // Methods that usually have a body declare an empty one (RFC 9110, 8.6). For the others
            // a length of 0 is forwarded, since a signature may cover it.
            Framing::Empty => {
                if matches!(head.method, Method::POST | Method::PUT | Method::PATCH)
                    || head.headers.contains_key(Token::ContentLength)
                {
                    out.extend_from_slice(b"content-length: 0\r\n");
                }
            }
            framing => out.add_framing(framing),
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Adds the regular fields for an HTTP/2 upstream.
    pub(super) fn write_http2(&self, out: &mut impl FieldSink) {
        if self.add_fields(out, self.upgrade.is_some()) {
            out.add("te", b"trailers");
        }
        out.add_framing(self.framing);
        // On an extended CONNECT a length would limit the tunnel.
        let is_empty = self.framing == Framing::Empty && self.upgrade.is_none();
        if is_empty && self.head.headers.contains_key(Token::ContentLength) {
            out.add_framing(Framing::Length(0));
        }
    }

    /// Adds all fields except `Host`, `TE` and the framing. Returns whether the client accepts
    /// trailers.
    fn add_fields(&self, out: &mut impl FieldSink, drops_websocket_key: bool) -> bool {
        let (headers, named) = (&self.head.headers, named_by_connection(&self.head.headers));
        let is_replaced = |name: &str| {
            (self.caller.is_some() && resembles_identity(name))
                || self.trace.is_some_and(|trace| trace.replaces(name))
        };
        let omitted = NOT_FORWARDED
            .with_if(!self.forwards_expect, Token::Expect)
            .with_if(drops_websocket_key, Token::SecWebsocketKey)
            .with_if(self.original_target.is_some(), Token::XEnvoyOriginalPath);
        let omits_others = self.caller.is_some() || self.trace.is_some() || !named.is_empty();
        out.forward(headers, |field| match field.token() {
            token if omitted.contains(token) => false,
            Some(Token::XForwardedFor) if field.value().is_empty() => false,
            _ => {
                !omits_others
                    || !(is_hop_by_hop(field, &named) || is_replaced(field.name().as_str()))
            }
        });
        if let Some(caller) = self.caller {
            caller.add_to(out);
        }
        out.add(Token::XRequestId, self.request_id.as_bytes());
        if let Some(hops) = self.hops {
            out.add(Token::XSkeinLoop, &hops.header_value());
        }
        // Multiple fields form one list (RFC 9110, 5.3), with the nearest client last.
        if let Some(element) = self.xfcc_element {
            out.add(X_FORWARDED_CLIENT_CERT, element.as_bytes());
        }
        if let Some(original) = self.original_target {
            // A filter may have removed credentials from the client's query.
            let path = [original.path.full(), self.target.query].concat();
            out.add(X_ORIGINAL_PATH, path.as_bytes());
        }
        if let Some(trace) = self.trace {
            trace.write_headers(|name, value| out.add(name, value));
        }
        wants_trailers(headers)
    }
}

#[cfg(test)]
mod tests;
