//! The recovery key: the one secret that restores a mesh's snapshots. Nodes hold only its public
//! half.
//!
//! HKDF-SHA256 derives two keys from one seed: X25519 decrypts the data keys in a snapshot, and
//! Ed25519 vouches for a restored CA. The text of either half is a prefix and the lower-case
//! base32hex of its bytes and their CRC-32.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use aws_lc_rs::{agreement, hkdf};
use data_encoding::{BASE32_DNSSEC as BASE32, HEXLOWER};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tls::hpke::{self, KEY_BYTES};
use tls::sha256;

const PRIVATE_PREFIX: &str = model::credential::RECOVERY_KEY_PREFIX;
const PUBLIC_PREFIX: &str = "skein_recovery_public1_";
const CHECKSUM_BYTES: usize = 4;
const ID_BYTES: usize = 8;

// Changing any of these makes existing snapshots unrestorable.
const HKDF_SALT: &[u8] = b"skein recovery key 1";
const ENCRYPTION_LABEL: &[u8] = b"x25519";
const SIGNING_LABEL: &[u8] = b"ed25519";
const HPKE_INFO: &[u8] = b"skein snapshot data keys 1";

/// Why text is not a recovery key. No message quotes the text, which may contain the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseRecoveryKeyError {
    /// It does not start with this prefix.
    #[error("this is not a recovery key, which starts with `{0}`")]
    NotAKey(&'static str),
    /// It is the public half, where the private one is needed.
    #[error(
        "this is the public half of a recovery key; use the key that `skein init` showed, or the \
         file that `skein snapshot key create` or `skein provision` wrote"
    )]
    PublicHalf,
    /// A character is wrong, missing or extra.
    #[error("the recovery key is damaged or truncated; copy it again, as one word")]
    Damaged,
}

/// The private half. There is no `Display`, so that it cannot be logged by accident.
#[derive(Clone)]
pub struct RecoveryKey {
    seed: [u8; KEY_BYTES],
}

/// The public half.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPublicKey {
    encryption: [u8; KEY_BYTES],
    signing: [u8; KEY_BYTES],
}

impl RecoveryKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        Self {
            seed: rand::random(),
        }
    }

    /// The text form, which contains the secret.
    pub fn encode(&self) -> String {
        encode(PRIVATE_PREFIX, &self.seed)
    }

    /// The half that the mesh stores.
    pub fn public_key(&self) -> RecoveryPublicKey {
        let private = self.derive(ENCRYPTION_LABEL);
        let private = agreement::PrivateKey::from_private_key(&agreement::X25519, &private).ok();
        let public = private.and_then(|key| key.compute_public_key().ok());
        let public = public.expect("any 32 bytes are an X25519 key");
        let array = |bytes: &[u8]| bytes.try_into().expect("both public keys have 32 bytes");
        RecoveryPublicKey {
            encryption: array(public.as_ref()),
            signing: array(self.signing_key().public_key().as_ref()),
        }
    }

    /// Signs `message`, for [`RecoveryPublicKey::verifies`].
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.signing_key().sign(message).as_ref().to_vec()
    }

    /// Reverses [`RecoveryPublicKey::encrypt`]. Returns `None` for another key's or a damaged
    /// ciphertext.
    pub fn decrypt(&self, ciphertext: &[u8]) -> Option<Vec<u8>> {
        hpke::open(&self.derive(ENCRYPTION_LABEL), HPKE_INFO, ciphertext)
    }

    fn signing_key(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.derive(SIGNING_LABEL))
            .expect("any 32 bytes are an Ed25519 seed")
    }

    fn derive(&self, label: &[u8]) -> [u8; KEY_BYTES] {
        let mut key = [0; KEY_BYTES];
        hkdf::Salt::new(hkdf::HKDF_SHA256, HKDF_SALT)
            .extract(&self.seed)
            .expand(&[label], hkdf::HKDF_SHA256)
            .and_then(|output| output.fill(&mut key))
            .expect("a key is as long as the hash");
        key
    }
}

impl RecoveryPublicKey {
    /// A short name for messages, by which an operator tells keys apart.
    pub fn id(&self) -> String {
        HEXLOWER.encode(&sha256(self.bytes())[..ID_BYTES])
    }

    /// Whether the private half made `signature` for `message`.
    pub fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, &self.signing);
        key.verify(message, signature).is_ok()
    }

    /// Encrypts a snapshot's data keys, so that only the private half decrypts them.
    pub fn encrypt(&self, plaintext: &[u8]) -> Vec<u8> {
        hpke::seal(&self.encryption, HPKE_INFO, plaintext).expect("parsing rejects unusable keys")
    }

    fn bytes(&self) -> Vec<u8> {
        [self.encryption, self.signing].concat()
    }
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecoveryKey(..)")
    }
}

impl fmt::Display for RecoveryPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(PUBLIC_PREFIX, &self.bytes()))
    }
}

impl FromStr for RecoveryKey {
    type Err = ParseRecoveryKeyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.contains(PUBLIC_PREFIX) {
            return Err(ParseRecoveryKeyError::PublicHalf);
        }
        let [seed] = decode(PRIVATE_PREFIX, text)?;
        Ok(Self { seed })
    }
}

impl FromStr for RecoveryPublicKey {
    type Err = ParseRecoveryKeyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let [encryption, signing] = decode(PUBLIC_PREFIX, text)?;
        hpke::seal(&encryption, HPKE_INFO, &[]).ok_or(ParseRecoveryKeyError::Damaged)?;
        Ok(Self {
            encryption,
            signing,
        })
    }
}

impl Serialize for RecoveryPublicKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RecoveryPublicKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

fn encode(prefix: &str, bytes: &[u8]) -> String {
    let checksum = crc32fast::hash(bytes).to_be_bytes();
    format!("{prefix}{}", BASE32.encode(&[bytes, &checksum].concat()))
}

/// Decodes `N` keys, ignoring the byte order mark and white space that an editor may have added.
fn decode<const N: usize>(
    prefix: &'static str,
    text: &str,
) -> Result<[[u8; KEY_BYTES]; N], ParseRecoveryKeyError> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let digits = text.strip_prefix(prefix);
    let digits = digits.ok_or(ParseRecoveryKeyError::NotAKey(prefix))?;
    let keys = BASE32.decode(digits.as_bytes()).ok().and_then(|bytes| {
        let (bytes, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        let (keys, rest) = bytes.as_chunks::<KEY_BYTES>();
        let is_intact = rest.is_empty() && crc32fast::hash(bytes).to_be_bytes() == *checksum;
        keys.try_into().ok().filter(|_| is_intact)
    });
    keys.ok_or(ParseRecoveryKeyError::Damaged)
}

/// Fuzz target: parses the input as text and as the contents of either half, and decrypts it.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(bytes: &[u8]) {
    for prefix in [PRIVATE_PREFIX, PUBLIC_PREFIX] {
        let raw = format!("{prefix}{}", String::from_utf8_lossy(bytes));
        for text in [raw, encode(prefix, bytes)] {
            let private = text.parse::<RecoveryKey>();
            if let Ok(public) = private
                .map(|key| key.public_key())
                .or_else(|_| text.parse())
            {
                assert!(public.encrypt(bytes).len() > bytes.len());
                assert_eq!(public.to_string().parse(), Ok(public));
            }
        }
    }
    let seed = [7; KEY_BYTES];
    assert_eq!(RecoveryKey { seed }.decrypt(bytes), None);
}

#[cfg(test)]
mod tests;
