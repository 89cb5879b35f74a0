//! The `X-Forwarded-*` and `X-Request-Id` headers, and how far they are trusted.
//!
//! `X-Forwarded-For` is read like Envoy's `xff_num_trusted_hops` with `use_remote_address`.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use http::{HeaderMap, HeaderName};
use proxy_config::compiled::{ForwardedClientCert, Listener};

pub(crate) const X_FORWARDED_FOR: &str = "x-forwarded-for";
pub(crate) const X_FORWARDED_PROTO: &str = "x-forwarded-proto";
pub(crate) const X_REQUEST_ID: &str = "x-request-id";
pub(crate) const X_FORWARDED_CLIENT_CERT: &str = "x-forwarded-client-cert";

/// A longer incoming request id is replaced.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// The client's address: the peer's, or the one that the outermost of `trusted_hops` proxies saw.
/// Falls back to the peer's if the list is too short or that entry is not an address.
pub(crate) fn client_address(headers: &HeaderMap, peer: IpAddr, trusted_hops: u32) -> IpAddr {
    if trusted_hops == 0 {
        return peer;
    }
    // Read from the end, where the nearest hop appended its entry. The client controls everything
    // before the trusted entries, so that must have no effect, even if it is not UTF-8.
    let lists = headers.get_all(X_FORWARDED_FOR).iter().rev();
    let is_separator = |byte: &u8| matches!(byte, b',' | b' ' | b'\t');
    lists
        .flat_map(|list| list.as_bytes().rsplit(is_separator))
        .filter(|entry| !entry.is_empty())
        .nth(trusted_hops as usize - 1)
        .and_then(|entry| parse_address(str::from_utf8(entry).ok()?))
        .unwrap_or(peer)
}

/// Parses an address as load balancers write it: bare, with a port (Azure's Application Gateway,
/// AWS's ALB), or in brackets.
fn parse_address(entry: &str) -> Option<IpAddr> {
    let with_port = || entry.parse().ok().map(|it: SocketAddr| it.ip());
    let in_brackets = || {
        let inside = entry.strip_prefix('[')?.strip_suffix(']')?;
        inside.parse::<Ipv6Addr>().ok().map(IpAddr::V6)
    };
    let address = entry.parse().ok().or_else(with_port).or_else(in_brackets);
    address.map(|address| address.to_canonical())
}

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

/// The request id that the client sent, if it is acceptable.
pub(crate) fn incoming_request_id(headers: &HeaderMap) -> Option<&str> {
    // A lookup by `&str` would validate the name again for each request.
    static NAME: HeaderName = HeaderName::from_static(X_REQUEST_ID);
    let id = headers.get(&NAME)?.to_str().ok()?;
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()).then_some(id)
}

/// Formats random `bits` as a UUID (RFC 9562, version 4).
pub(crate) fn new_request_id(bits: u128) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    /// The offset of each byte's two hex digits.
    const OFFSETS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
    let bits = bits & !(0xf << 76) & !(0x3 << 62) | 4 << 76 | 2 << 62;
    let mut id = [b'-'; 36];
    for (at, byte) in OFFSETS.into_iter().zip(bits.to_be_bytes()) {
        id[at] = DIGITS[usize::from(byte >> 4)];
        id[at + 1] = DIGITS[usize::from(byte & 15)];
    }
    String::from_utf8(id.to_vec()).expect("hex digits are ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_address_honours_only_trusted_hops() {
        let peer: IpAddr = "9.9.9.9".parse().unwrap();
        let of = |lists: &[&str], hops| {
            let mut headers = HeaderMap::new();
            for list in lists {
                headers.append(X_FORWARDED_FOR, list.parse().unwrap());
            }
            client_address(&headers, peer, hops).to_string()
        };
        assert_eq!(of(&["1.1.1.1, 2.2.2.2"], 0), "9.9.9.9");
        assert_eq!(of(&["1.1.1.1, 2.2.2.2"], 1), "2.2.2.2");
        assert_eq!(of(&["1.1.1.1", "2.2.2.2"], 2), "1.1.1.1");
        assert_eq!(of(&["1.1.1.1, 2.2.2.2"], 3), "9.9.9.9");
        assert_eq!(of(&["evil, 2.2.2.2"], 2), "9.9.9.9");
        // Otherwise a client could impersonate the proxy that it came through.
        assert_eq!(of(&["é, 2.2.2.2"], 1), "2.2.2.2");
        assert_eq!(of(&["é", "2.2.2.2"], 1), "2.2.2.2");
        assert_eq!(of(&[], 1), "9.9.9.9");
    }

    #[test]
    fn parses_addresses_as_load_balancers_write_them() {
        for (list, hops, client) in [
            ("1.1.1.1:54321", 1, "1.1.1.1"),
            ("[2001:db8::1]:8080", 1, "2001:db8::1"),
            ("[2001:DB8::1]", 1, "2001:db8::1"),
            ("2001:db8::1:8080", 1, "2001:db8::1:8080"),
            ("::ffff:1.1.1.1", 1, "1.1.1.1"),
            ("1.1.1.1:1,2.2.2.2:2", 2, "1.1.1.1"),
            ("1.1.1.1 2.2.2.2", 2, "1.1.1.1"),
            ("1.1.1.1,, 2.2.2.2,", 2, "1.1.1.1"),
            ("1.1.1.1, unknown", 1, "9.9.9.9"),
            ("1.1.1.1:99999", 1, "9.9.9.9"),
            ("[1.1.1.1]", 1, "9.9.9.9"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(X_FORWARDED_FOR, list.parse().unwrap());
            let found = client_address(&headers, [9, 9, 9, 9].into(), hops);
            assert_eq!(found.to_string(), client, "{list}");
        }
    }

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
        let mut headers = HeaderMap::new();
        assert_eq!(incoming_request_id(&headers), None);
        headers.insert(X_REQUEST_ID, "abc".parse().unwrap());
        assert_eq!(incoming_request_id(&headers), Some("abc"));
        headers.insert(X_REQUEST_ID, "a".repeat(129).parse().unwrap());
        assert_eq!(incoming_request_id(&headers), None);
    }
}
