//! The WebSocket opening handshake (RFC 6455, 4.2.2), for bridging HTTP/1.1 and HTTP/2, which has
//! none (RFC 8441, 5).
//!
//! The key and the accept value are not secrets. They only distinguish a WebSocket server from one
//! that echoes its input.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rand::{Rng, RngExt as _};
use sha1::{Digest as _, Sha1};

/// RFC 6455, 1.3.
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// A random `Sec-WebSocket-Key`.
pub(super) fn generate_key(rng: &mut impl Rng) -> Box<str> {
    let nonce: u128 = rng.random();
    BASE64_STANDARD.encode(nonce.to_be_bytes()).into()
}

/// The `Sec-WebSocket-Accept` for `key`.
pub(super) fn accept_value(key: &[u8]) -> String {
    let mut hash = Sha1::new();
    hash.update(key);
    hash.update(GUID);
    BASE64_STANDARD.encode(hash.finalize())
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;

    #[test]
    fn accept_value_matches_the_rfc_example() {
        let proof = accept_value(b"dGhlIHNhbXBsZSBub25jZQ==");
        assert_eq!(proof, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn keys_are_16_bytes_and_differ() {
        let mut rng = SmallRng::seed_from_u64(1);
        let keys = [generate_key(&mut rng), generate_key(&mut rng)];
        assert_ne!(keys[0], keys[1]);
        for key in &keys {
            assert_eq!(BASE64_STANDARD.decode(&**key).unwrap().len(), 16);
        }
    }
}
