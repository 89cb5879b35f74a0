//! ECDSA P-256 keys, their fingerprints, and the signatures that prove possession of one.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use data_encoding::{BASE64, HEXLOWER};
use rcgen::{PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey};
use tls::sha256;

use crate::id::{IdentityId, TokenId, serde_as_text};

/// The DER of a P-256 SubjectPublicKeyInfo, up to the point (RFC 5480, 2).
const SPKI_PREFIX: &[u8] = b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
                             \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
/// The size of an uncompressed point.
const POINT_BYTES: usize = 65;

/// Data that is not the expected form of an ECDSA P-256 key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a valid ECDSA P-256 key")]
pub struct InvalidKey;

/// A private key. Clones share it, and `Debug` shows only its fingerprint.
#[derive(Clone)]
pub struct KeyPair(Arc<rcgen::KeyPair>);

impl KeyPair {
    /// Generates a key.
    pub fn generate() -> Self {
        let key = rcgen::KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
        Self(Arc::new(key.expect("P-256 is supported")))
    }

    /// Reads a PKCS #8 key.
    pub fn from_pem(pem: &str) -> Result<Self, InvalidKey> {
        let key = rcgen::KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256);
        Ok(Self(Arc::new(key.map_err(|_| InvalidKey)?)))
    }

    /// The key as PKCS #8.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The public half.
    pub fn public_key(&self) -> PublicKey {
        let point = self.0.public_key_raw().try_into();
        PublicKey(point.expect("the key is P-256"))
    }

    /// Signs `proof`.
    pub fn sign(&self, proof: Proof) -> Vec<u8> {
        let signature = self.0.sign(proof.message().as_bytes());
        signature.expect("a valid key can sign")
    }

    pub(crate) fn signer(&self) -> &rcgen::KeyPair {
        &self.0
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPair({})", self.public_key().fingerprint())
    }
}

impl PartialEq for KeyPair {
    fn eq(&self, other: &Self) -> bool {
        self.public_key() == other.public_key()
    }
}

impl Eq for KeyPair {}

/// What a signature in an `Enrollment` request authorizes.
///
/// There is no nonce: requests travel only to a verified server, and a replayed one yields a
/// certificate that is useless without the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// Creating an identity for the key with this token.
    Join(TokenId),
    /// Issuing a certificate to this identity.
    Renew(IdentityId),
}

impl Proof {
    /// The prefix separates these messages from each other and from what TLS signs with the key.
    fn message(self) -> String {
        match self {
            Self::Join(token) => format!("skein.identity.v1 join {token}"),
            Self::Renew(identity) => format!("skein.identity.v1 renew {identity}"),
        }
    }
}

/// A public key. Its text form is the base64 of its SubjectPublicKeyInfo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey([u8; POINT_BYTES]);

impl PublicKey {
    /// Reads a DER SubjectPublicKeyInfo.
    pub fn from_der(der: &[u8]) -> Result<Self, InvalidKey> {
        let point = der.strip_prefix(SPKI_PREFIX).ok_or(InvalidKey)?;
        point.try_into().map(Self).map_err(|_| InvalidKey)
    }

    /// The DER SubjectPublicKeyInfo.
    pub fn to_der(&self) -> Vec<u8> {
        [SPKI_PREFIX, &self.0].concat()
    }

    /// The key's fingerprint.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint(sha256(self.to_der()))
    }

    /// Whether this key's holder signed `proof`.
    pub fn verifies(&self, proof: Proof, signature: &[u8]) -> bool {
        self.verifies_message(proof.message().as_bytes(), signature)
    }

    pub(crate) fn verifies_message(&self, message: &[u8], signature: &[u8]) -> bool {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.0);
        key.verify(message, signature).is_ok()
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64.encode(&self.to_der()))
    }
}

impl FromStr for PublicKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        Self::from_der(&BASE64.decode(text.as_bytes()).map_err(|_| InvalidKey)?)
    }
}

serde_as_text!(PublicKey);

/// The SHA-256 of a key's SubjectPublicKeyInfo. Its text form is hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

impl FromStr for Fingerprint {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        let bytes = HEXLOWER.decode(text.as_bytes()).map_err(|_| InvalidKey)?;
        bytes.try_into().map(Self).map_err(|_| InvalidKey)
    }
}

serde_as_text!(Fingerprint);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_valid_for_one_key_and_one_purpose() {
        let key = KeyPair::from_pem(&KeyPair::generate().to_pem()).unwrap();
        let public = key.public_key();
        assert_eq!(public.to_der(), key.signer().subject_public_key_info());
        assert_eq!(public.to_string().parse(), Ok(public.clone()));

        let proof = Proof::Renew(IdentityId(1));
        let signature = key.sign(proof);
        assert!(public.verifies(proof, &signature));
        assert!(!public.verifies(Proof::Renew(IdentityId(2)), &signature));
        assert!(!public.verifies(Proof::Join(TokenId(1)), &signature));
        assert!(!public.verifies(proof, &[]));
        assert!(!KeyPair::generate().public_key().verifies(proof, &signature));
    }

    #[test]
    fn other_kinds_of_key_are_rejected() {
        for algorithm in [&rcgen::PKCS_ED25519, &rcgen::PKCS_ECDSA_P384_SHA384] {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            assert!(KeyPair::from_pem(&key.serialize_pem()).is_err());
            assert!(PublicKey::from_der(&key.subject_public_key_info()).is_err());
        }
    }
}
