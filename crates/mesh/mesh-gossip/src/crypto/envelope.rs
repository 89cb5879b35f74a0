//! Envelopes: messages encrypted with the gossip key that nodes exchange outside gossip.
//!
//! ```text
//! key id (4)  nonce (24)  ciphertext  tag (16)
//! ```
//!
//! The nonce is random. The envelope's kind is authenticated as associated data, so an envelope
//! cannot be substituted for one of another kind or for a datagram. There is no replay protection:
//! receivers must tolerate duplicates.

use chacha20poly1305::XNonce;
use chacha20poly1305::aead::{Aead, Payload};

use crate::crypto::keys::{KeyId, KeyRing};

impl KeyRing {
    /// Encrypts `plaintext` as an envelope of this kind, for any holder of the gossip key.
    pub fn seal_envelope(&self, kind: &str, plaintext: &[u8]) -> Vec<u8> {
        let key = self.primary();
        let nonce: [u8; 24] = rand::random();
        let payload = Payload {
            msg: plaintext,
            aad: kind.as_bytes(),
        };
        let sealed = key.cipher.encrypt(&XNonce::from(nonce), payload);
        let sealed = sealed.expect("an envelope is far below the cipher's limit");
        [&key.id.0[..], &nonce, &sealed].concat()
    }

    /// Decrypts an envelope of this kind. Returns `None` if no key in the ring authenticates it.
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
    fn an_envelope_opens_only_with_its_key_and_kind() {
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
