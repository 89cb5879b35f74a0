//! The names of the headers that the proxy sets, request ids, and `X-Forwarded-Client-Cert`.

use std::borrow::Cow;

use http_head::{HeaderList, Token};
use proxy_config::compiled::{ForwardedClientCert, Listener};

pub(crate) const X_FORWARDED_FOR: &str = "x-forwarded-for";
pub(crate) const X_FORWARDED_PROTO: &str = "x-forwarded-proto";
pub(crate) const X_REQUEST_ID: &str = "x-request-id";
pub(crate) const X_FORWARDED_CLIENT_CERT: &str = "x-forwarded-client-cert";

/// A longer incoming request id is replaced.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// How a request's `X-Forwarded-Client-Cert` is handled.
///
/// The listener's setting applies only if the peer presented a verified certificate. Any other peer
/// could claim whatever it likes, so its header is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClientCertPolicy(Option<ForwardedClientCert>);

impl ClientCertPolicy {
    pub(crate) fn new(listener: &Listener, has_certificate: bool) -> Self {
        let client = listener.tls.as_ref().and_then(|tls| tls.client.as_ref());
        Self(client.filter(|_| has_certificate).map(|it| it.forwarded))
    }

    /// Whether the listener verifies client certificates, and the peer presented one.
    pub(crate) fn is_verified(self) -> bool {
        self.0.is_some()
    }

    /// Whether the header that the peer sent is trusted and forwarded.
    pub(crate) fn trusts_received(self) -> bool {
        use ForwardedClientCert::{Append, Forward};
        matches!(self.0, Some(Append | Forward))
    }

    /// Whether the peer's own certificate is added to the header.
    pub(crate) fn adds_peer(self) -> bool {
        use ForwardedClientCert::{Append, Set};
        matches!(self.0, Some(Append | Set))
    }
}

/// The elements of `X-Forwarded-For` in `headers`, and then `peer_ip`.
#[inline(always)]
pub(super) fn forwarded_for<'a>(headers: &HeaderList, peer_ip: &'a str) -> Cow<'a, [u8]> {
    if !headers.contains_key(Token::XForwardedFor) {
        return peer_ip.as_bytes().into();
    }
    let mut list = Vec::with_capacity(64);
    for received in headers
        .get_all(Token::XForwardedFor)
        .filter(|it| !it.is_empty())
    {
        list.extend_from_slice(received.as_bytes());
        list.extend_from_slice(b", ");
    }
    list.extend_from_slice(peer_ip.as_bytes());
    list.into()
}

/// The request id that the client sent, if it is acceptable.
pub(crate) fn incoming_request_id(headers: &HeaderList) -> Option<&str> {
    let id = headers.get(Token::XRequestId)?.to_str().ok()?;
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()).then_some(id)
}

/// Formats random `bits` as a UUID (RFC 9562, version 4).
pub(crate) fn new_request_id(bits: u128) -> String {
    const ONES: u64 = u64::MAX / 0xff;
    // The low half of each byte becomes a hex digit. The order of random digits does not matter.
    let digits = |bits: u128| {
        let values = bits as u64 & (ONES * 15);
        let is_letter = (values + ONES * 6) >> 4 & ONES;
        (values + ONES * u64::from(b'0') + is_letter * u64::from(b'a' - b'0' - 10)).to_le_bytes()
    };
    let [second, third] = [digits(bits >> 4), digits(bits >> 64 & !0xc | 8)];
    let mut id = vec![b'-'; 36];
    id[..8].copy_from_slice(&digits(bits));
    id[9..13].copy_from_slice(&second[..4]);
    id[14..18].copy_from_slice(&second[4..]);
    id[19..23].copy_from_slice(&third[..4]);
    id[24..28].copy_from_slice(&third[4..]);
    id[28..].copy_from_slice(&digits(bits >> 68));
    id[14] = b'4';
    String::from_utf8(id).expect("hex digits are ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_are_uuids() {
        assert_eq!(new_request_id(0), "00000000-0000-4000-8000-000000000000");
        assert_eq!(
            new_request_id(u128::MAX),
            "ffffffff-ffff-4fff-bfff-ffffffffffff"
        );
    }

    #[test]
    fn incoming_request_id_is_kept_unless_too_long() {
        let mut headers = HeaderList::new();
        assert_eq!(incoming_request_id(&headers), None);
        headers.insert(Token::XRequestId, "abc");
        assert_eq!(incoming_request_id(&headers), Some("abc"));
        headers.insert(
            Token::XRequestId,
            "a".repeat(129).parse::<http::HeaderValue>().unwrap(),
        );
        assert_eq!(incoming_request_id(&headers), None);
    }
}
