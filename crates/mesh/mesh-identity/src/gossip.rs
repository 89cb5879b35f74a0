//! The gossip keys and their rotation.

use std::fmt;

use control_api::identity as api;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::rotation::{Pace, Rotation, Stage, Timing};

/// A node without the new key is cut off once that is used. So an agent gets the time to notice
/// that its server is dead or removed, and to fetch the key from another.
const TIMING: Timing = Timing {
    introducing_seconds: 8,
    overlap_seconds: 0,
};

/// 32 secret bytes, which `Debug` does not show.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(pub [u8; 32]);

impl SecretKey {
    /// Generates a key.
    pub fn generate() -> Self {
        Self(rand::random())
    }

    fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(..)")
    }
}

impl Serialize for SecretKey {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&BASE64.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for SecretKey {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let bytes = BASE64.decode(String::deserialize(input)?.as_bytes());
        let key = bytes.ok().and_then(|bytes| Self::from_slice(&bytes));
        key.ok_or_else(|| serde::de::Error::custom("expected 32 bytes in base64"))
    }
}

/// The keys that a node gossips with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeys {
    /// Increases with each stage of each rotation.
    pub version: u64,
    /// The key to encrypt with.
    pub primary: SecretKey,
    /// A second key to accept during a rotation.
    pub secondary: Option<SecretKey>,
    /// Hashes rate limit keys. It is never rotated, so that usage carries over.
    pub hash_secret: SecretKey,
}

impl GossipKeys {
    /// Generates the keys of a new mesh.
    pub fn generate() -> Self {
        Self::new(SecretKey::generate(), SecretKey::generate())
    }

    /// The first keys of a mesh that already gossips.
    pub fn new(primary: SecretKey, hash_secret: SecretKey) -> Self {
        Self {
            version: 1,
            primary,
            secondary: None,
            hash_secret,
        }
    }

    /// The text to seal as the record's secret, or to keep in the credentials directory.
    pub fn to_secret(&self) -> String {
        serde_json::to_string(self).expect("the keys are plain JSON")
    }

    /// Reads what [`to_secret`](Self::to_secret) wrote. A parser's error could quote a key, so
    /// there is none.
    pub fn from_secret(secret: &str) -> Option<Self> {
        serde_json::from_str(secret).ok()
    }

    /// Converts to the API.
    pub fn to_api(&self) -> api::GossipKeys {
        let bytes = |key: &SecretKey| key.0.to_vec().into();
        api::GossipKeys {
            version: self.version,
            primary: bytes(&self.primary),
            secondary: self.secondary.as_ref().map(bytes).unwrap_or_default(),
            hash_secret: bytes(&self.hash_secret),
        }
    }

    /// Converts from the API. Returns `None` if a key has the wrong size.
    pub fn from_api(keys: &api::GossipKeys) -> Option<Self> {
        Some(Self {
            version: keys.version,
            primary: SecretKey::from_slice(&keys.primary)?,
            secondary: match &keys.secondary[..] {
                [] => None,
                bytes => Some(SecretKey::from_slice(bytes)?),
            },
            hash_secret: SecretKey::from_slice(&keys.hash_secret)?,
        })
    }
}

/// The public state of the gossip keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipRecord {
    rotation: Rotation,
}

impl GossipRecord {
    /// The record of a mesh's first keys.
    pub fn new(now: u64) -> Self {
        Self {
            rotation: Rotation::new(now),
        }
    }

    /// The progress of rotations.
    pub fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    /// Requests a new key, and returns its generation. The keys do not change.
    pub fn request_rotation(&mut self) -> u64 {
        self.rotation.request(Pace::Immediate)
    }

    /// Whether [`advance`](Self::advance) should be called.
    pub fn is_due(&self, now: u64) -> bool {
        self.rotation.is_due(TIMING, now)
    }

    /// Begins the next stage of a rotation, and returns the keys to store with the record.
    pub fn advance(&mut self, keys: &GossipKeys, now: u64) -> GossipKeys {
        let mut keys = keys.clone();
        keys.version += 1;
        match (self.rotation.advance(now), &mut keys.secondary) {
            (Stage::Introducing, secondary) => *secondary = Some(SecretKey::generate()),
            (Stage::Retiring, Some(next)) => std::mem::swap(&mut keys.primary, next),
            (Stage::Retiring | Stage::Stable, secondary) => *secondary = None,
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(receiver: &GossipKeys, sender: &GossipKeys) -> bool {
        receiver.primary == sender.primary || receiver.secondary.as_ref() == Some(&sender.primary)
    }

    #[test]
    fn nodes_one_stage_apart_understand_each_other_and_the_old_key_ends() {
        let first = GossipKeys::generate();
        let (mut record, mut keys) = (GossipRecord::new(0), first.clone());
        record.request_rotation();
        for now in 0..20 {
            if record.is_due(now) {
                let next = record.advance(&keys, now);
                assert!(accepts(&next, &keys) && accepts(&keys, &next));
                assert_eq!(GossipKeys::from_api(&next.to_api()).as_ref(), Some(&next));
                keys = GossipKeys::from_secret(&next.to_secret()).unwrap();
            }
        }
        assert!(!accepts(&keys, &first) && !accepts(&first, &keys));
        assert_eq!((keys.version, keys.hash_secret), (4, first.hash_secret));
    }
}
