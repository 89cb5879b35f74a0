//! What one node tells another beside gossip, and nobody else may read: sealed under the gossip key.
//!
//! Owns the form. Never sends; a letter may come twice, so whoever takes one must not mind.
//!
//! ```text
//! key id (4)  nonce (24)  sealed bytes  tag (16)
//! ```
//! The nonce is drawn at random. What the letter is for is authenticated too, so that none passes for
//! another kind, nor for a datagram.

use chacha20poly1305::XNonce;
use chacha20poly1305::aead::{Aead, Payload};

use crate::crypto::keys::{KeyId, KeyRing};

impl KeyRing {
    /// Seals `text` for whoever has the gossip key, as a letter of this kind.
    pub fn seal_envelope(&self, kind: &str, plaintext: &[u8]) -> Vec<u8> {
        let key = self.primary();
        let nonce: [u8; 24] = rand::random();
        let payload = Payload {
            msg: plaintext,
            aad: kind.as_bytes(),
        };
        let sealed = key.cipher.encrypt(&XNonce::from(nonce), payload);
        let sealed = sealed.expect("a letter is far shorter than the cipher's limit");
        [&key.id.0[..], &nonce, &sealed].concat()
    }

    /// The text of a letter of this kind; `None` if its sender has none of these keys.
    pub fn open_envelope(&self, kind: &str, envelope: &[u8]) -> Option<Vec<u8>> {
        let (&id, rest) = envelope.split_first_chunk()?;
        let (&nonce, sealed) = rest.split_first_chunk::<24>()?;
        let payload = Payload {
            msg: sealed,
            aad: kind.as_bytes(),
        };
        let key = self.find(KeyId(id))?;
        key.cipher.decrypt(&XNonce::from(nonce), payload).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(digit: &str) -> KeyRing {
        KeyRing::parse(&digit.repeat(64)).unwrap()
    }

    #[test]
    fn a_letter_opens_for_those_with_the_key_and_as_its_kind_only() {
        let envelope = ring("a").seal_envelope("greeting", b"hello");
        assert_eq!(
            ring("a").open_envelope("greeting", &envelope).as_deref(),
            Some(&b"hello"[..])
        );
        assert_eq!(ring("a").open_envelope("order", &envelope), None);
        assert_eq!(ring("b").open_envelope("greeting", &envelope), None);
        assert!(!envelope.windows(5).any(|part| part == b"hello"));
        for at in 0..envelope.len() {
            let mut forged = envelope.clone();
            forged[at] ^= 1;
            assert_eq!(ring("a").open_envelope("greeting", &forged), None, "{at}");
            assert_eq!(ring("a").open_envelope("greeting", &envelope[..at]), None);
        }
    }
}
