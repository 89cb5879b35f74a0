//! Encryption to a public key: HPKE (RFC 9180) in base mode, with DHKEM(X25519, HKDF-SHA256),
//! HKDF-SHA256 and ChaCha20-Poly1305.
//!
//! A sealed message is the encapsulated key followed by the ciphertext. It does not authenticate
//! its sender.

use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_CHACHA20_POLY1305 as SUITE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke as _, HpkePrivateKey, HpkePublicKey};

/// The length of a public, private or encapsulated X25519 key.
pub const KEY_BYTES: usize = 32;

/// Encrypts `plaintext` for the purpose that `info` names. Returns `None` if `public_key` is a
/// point of small order, which no private key has.
pub fn seal(public_key: &[u8; KEY_BYTES], info: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
    let recipient = HpkePublicKey(public_key.to_vec());
    let (encapsulated, ciphertext) = SUITE.seal(info, &[], plaintext, &recipient).ok()?;
    Some([encapsulated.0, ciphertext].concat())
}

/// Decrypts the result of [`seal`]. Returns `None` if the key, `info` or any byte differs.
pub fn open(private_key: &[u8; KEY_BYTES], info: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let (encapsulated, ciphertext) = sealed.split_at_checked(KEY_BYTES)?;
    let encapsulated = EncapsulatedSecret(encapsulated.to_vec());
    let key = HpkePrivateKey::from(private_key.to_vec());
    SUITE.open(&encapsulated, info, &[], ciphertext, &key).ok()
}
