//! The message by which a server tells a node that has lost contact where to find it.
//!
//! It is only a hint: the node verifies the server by TLS. Its tag is made with the one gossip
//! secret that is never rotated, and keeps outsiders from choosing addresses for nodes to dial.

use aws_lc_rs::hmac;
use data_encoding::BASE64;
use model::{HostPort, MeshId};
use serde::{Deserialize, Serialize};

use crate::ca::CaRecord;
use crate::gossip::GossipKeys;
use crate::id::TrustDomain;
use crate::key::Fingerprint;
use crate::recovery::RecoveryKey;
use crate::trust::Trust;

const TAG_BYTES: usize = 32;

/// Where a server is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// Its client address.
    pub server: HostPort,
    /// Its mesh.
    pub mesh_id: MeshId,
    /// Set if that mesh was restored with the recovery key.
    pub restoration: Option<Restoration>,
}

impl Announcement {
    /// The tag, followed by the message as JSON.
    pub fn encode(&self, keys: &GossipKeys) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("the message is plain JSON");
        [hmac::sign(&tag_key(keys), &json).as_ref(), &json].concat()
    }

    /// Returns `None` unless it comes from this mesh, or from one restored from it.
    pub fn decode(bytes: &[u8], keys: &GossipKeys) -> Option<Self> {
        let (tag, json) = bytes.split_at_checked(TAG_BYTES)?;
        hmac::verify(&tag_key(keys), json, tag).ok()?;
        serde_json::from_slice(json).ok()
    }
}

fn tag_key(keys: &GossipKeys) -> hmac::Key {
    let secret = [b"skein announcement 1 ", &keys.hash_secret.0[..]].concat();
    hmac::Key::new(hmac::HMAC_SHA256, &secret)
}

/// The recovery key's signature of the root that a restore has created.
///
/// A node may have dropped every root in an old snapshot. Removed servers have the keys of those, so
/// only a key that no server ever had can vouch for the restored mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restoration {
    /// The new root.
    pub root: Fingerprint,
    issued_at: u64,
    signature: String,
}

impl Restoration {
    /// Signs the active root of `ca`.
    pub fn sign(ca: &CaRecord, key: &RecoveryKey) -> Self {
        let mut restoration = Self {
            root: ca.active_root().fingerprint(),
            issued_at: ca.active_root().issued_at(),
            signature: String::new(),
        };
        restoration.signature = BASE64.encode(&key.sign(&restoration.message(&ca.trust_domain)));
        restoration
    }

    /// Whether it is genuine, and newer than the active root of `trust`. An older one may come from
    /// a server that was removed after the restore.
    pub fn succeeds(&self, trust: &Trust) -> bool {
        let signature = BASE64.decode(self.signature.as_bytes()).unwrap_or_default();
        let message = self.message(&trust.trust_domain);
        self.issued_at > trust.active_root.issued_at()
            && trust
                .recovery_key
                .iter()
                .any(|key| key.verifies(&message, &signature))
    }

    fn message(&self, domain: &TrustDomain) -> Vec<u8> {
        format!(
            "skein restoration 1 {domain} {} {}",
            self.root, self.issued_at
        )
        .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, TestCa};

    #[test]
    fn only_an_unchanged_announcement_of_the_same_mesh_is_read() {
        let keys = GossipKeys::generate();
        let sent = Announcement {
            server: "m1.example:2379".parse().unwrap(),
            mesh_id: MeshId(7),
            restoration: None,
        };
        let bytes = sent.encode(&keys);
        assert_eq!(Announcement::decode(&bytes, &keys), Some(sent));
        assert_eq!(Announcement::decode(&bytes, &GossipKeys::generate()), None);
        for position in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[position] ^= 1;
            assert_eq!(Announcement::decode(&changed, &keys), None);
            assert_eq!(Announcement::decode(&bytes[..position], &keys), None);
        }
    }

    #[test]
    fn a_restoration_needs_the_recovery_key_and_cannot_be_replayed() {
        let (mut ca, key) = (TestCa::new(), RecoveryKey::generate());
        let trust = |ca: &TestCa| Trust {
            recovery_key: Some(key.public_key()),
            ..ca.trust()
        };
        let before = trust(&ca);
        ca.record.replace_root(&ca.keys, NOW + 60).unwrap();
        let restoration = Restoration::sign(&ca.record, &key);
        assert!(restoration.succeeds(&before));
        assert!(!restoration.succeeds(&trust(&ca)));
        assert!(!Restoration::sign(&ca.record, &RecoveryKey::generate()).succeeds(&before));
        let postdated = Restoration {
            issued_at: NOW + 120,
            ..restoration
        };
        assert!(!postdated.succeeds(&trust(&ca)));
    }
}
