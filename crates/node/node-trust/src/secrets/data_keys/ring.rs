//! Data keys, their cipher, and the text format of the key ring.
//!
//! Sealing uses XChaCha20-Poly1305 with a random nonce. The Secret's name is associated data, so a
//! user who can write config cannot reuse a sealed key under another name. Errors and `Debug`
//! output never contain key material.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{AeadInOut, Key, KeyInit, XChaCha20Poly1305, XNonce};
use data_encoding::HEXLOWER;
use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use sha2::{Digest, Sha384};

const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
/// Rotation is refused while this many retired keys have not been purged.
const PENDING_RETIRED_MAX: usize = 16;
/// Rotation is refused after this many retired keys: one a month for 85 years. Merging ignores the
/// limit, because every node must accept what the others have.
const RETIRED_MAX: usize = 1024;
/// The prefix of a line that holds the id of a retired key.
const RETIRED: &str = "retired";
/// The comment at the top of the file.
const HEADER: &str = "\
# Skein's data keys. They decrypt the mesh's Secrets, which cannot be recovered without them.
# They change over time. To back them up with every snapshot, run `skein snapshot key create`.
";

/// One data key.
#[derive(Clone)]
pub(super) struct DataKey {
    /// Milliseconds since the Unix epoch.
    created_ms: u64,
    bytes: [u8; KEY_BYTES],
    id: Box<str>,
    cipher: XChaCha20Poly1305,
}

/// All data keys known to a node; the newest one seals. The ring only gains information, so the
/// order of merges does not matter.
#[derive(Clone, Default)]
pub(super) struct DataKeyRing {
    /// The keys that can decrypt, oldest first.
    keys: Vec<DataKey>,
    /// The ids of keys that no longer seal. The id remains after the key is purged.
    retired: BTreeSet<Box<str>>,
}

/// The key ring cannot be parsed or rotated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyRingError {
    /// The line with this number is malformed.
    #[error("line {0} is not a data key; use a node's data-keys file")]
    Line(usize),
    /// This node has not received any key yet, so it does not know which keys to retire.
    #[error("this node has no data key yet; try again once it has received one from the leader")]
    Empty,
    /// Keys are being rotated faster than they are purged.
    #[error(
        "{PENDING_RETIRED_MAX} retired data keys have not been purged yet; try again about 15 s \
         after all Secrets have been resealed"
    )]
    TooManyPending,
    /// The mesh has reached its lifetime limit of rotations.
    #[error(
        "this mesh has reached the limit of {RETIRED_MAX} data keys; restore a snapshot and its \
         data keys as a new mesh"
    )]
    TooMany,
}

impl DataKey {
    pub(super) fn generate(now_ms: u64) -> Self {
        Self::new(now_ms, rand::random())
    }

    pub(super) fn new(created_ms: u64, bytes: [u8; KEY_BYTES]) -> Self {
        let cipher = XChaCha20Poly1305::new(&Key::from(bytes));
        // The id is the tag of an empty message, which reveals nothing about the key. No Secret has
        // this associated data.
        let tag = cipher
            .encrypt_inout_detached(
                &XNonce::from([0; NONCE_BYTES]),
                b"id",
                [].as_mut_slice().into(),
            )
            .expect("an empty message is never too long");
        Self {
            created_ms,
            bytes,
            id: HEXLOWER.encode(&tag[..8]).into(),
            cipher,
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) fn bytes(&self) -> &[u8; KEY_BYTES] {
        &self.bytes
    }

    /// Seals the private key of this Secret.
    pub(super) fn seal(&self, secret: &ResourceName, pem: &str) -> PrivateKey {
        self.seal_with(rand::random(), secret, pem)
    }

    /// Like [`seal`](Self::seal), but equal input gives equal output. The nonce is a keyed hash of
    /// the input, as in SIV (RFC 5297), so it repeats only for an identical message. SHA-384 can be
    /// keyed by a prefix, because it is not open to length extension.
    pub(super) fn seal_deterministically(&self, secret: &ResourceName, pem: &str) -> PrivateKey {
        let associated = associated_data(secret);
        let hash = Sha384::new_with_prefix(self.bytes)
            .chain_update((associated.len() as u64).to_be_bytes())
            .chain_update(associated)
            .chain_update(pem)
            .finalize();
        let nonce = hash.first_chunk().expect("a digest is longer than a nonce");
        self.seal_with(*nonce, secret, pem)
    }

    fn seal_with(&self, nonce: [u8; NONCE_BYTES], secret: &ResourceName, pem: &str) -> PrivateKey {
        let payload = Payload {
            msg: pem.as_bytes(),
            aad: &associated_data(secret),
        };
        let sealed = self.cipher.encrypt(&XNonce::from(nonce), payload);
        let sealed = sealed.expect("a resource is far shorter than the cipher's limit");
        let text = BASE64_STANDARD.encode([&nonce[..], &sealed].concat());
        PrivateKey::from_sealed(&self.id, &text).expect("the id and base64 text are well-formed")
    }

    /// Opens what was sealed under this key for this Secret.
    pub(super) fn open(&self, secret: &ResourceName, base64: &str) -> Option<Arc<str>> {
        let bytes = BASE64_STANDARD.decode(base64).ok()?;
        let (&nonce, sealed) = bytes.split_first_chunk::<NONCE_BYTES>()?;
        let payload = Payload {
            msg: sealed,
            aad: &associated_data(secret),
        };
        let pem = self.cipher.decrypt(&XNonce::from(nonce), payload).ok()?;
        Some(String::from_utf8(pem).ok()?.into())
    }
}

/// Unique to each Secret, because names cannot contain `/`.
fn associated_data(secret: &ResourceName) -> Vec<u8> {
    format!("private_key of {}/{}", secret.namespace, secret.name).into_bytes()
}

impl DataKeyRing {
    /// Parses a ring. Each line holds a creation time and a key, or the id of a retired key.
    pub(super) fn parse(text: &str) -> Result<Self, KeyRingError> {
        let mut ring = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let parts = line.split_once(' ').ok_or(KeyRingError::Line(number))?;
            if let (RETIRED, id) = parts {
                ring.retired.insert(id.trim().into());
                continue;
            }
            let key = || {
                let bytes = BASE64_STANDARD.decode(parts.1.trim()).ok()?;
                Some(DataKey::new(parts.0.parse().ok()?, bytes.try_into().ok()?))
            };
            ring.add(key().ok_or(KeyRingError::Line(number))?);
        }
        Ok(ring)
    }

    /// The text that [`parse`](Self::parse) reads.
    pub(super) fn text(&self) -> String {
        let line =
            |key: &DataKey| format!("{} {}\n", key.created_ms, BASE64_STANDARD.encode(key.bytes));
        let lines: String = self.keys.iter().map(line).collect();
        let retired = self.retired.iter().map(|id| format!("{RETIRED} {id}\n"));
        format!("{HEADER}{lines}{}", retired.collect::<String>())
    }

    /// Adds a key unless it is already present.
    pub(super) fn add(&mut self, key: DataKey) {
        if self.find(&key.id).is_some() {
            return;
        }
        let order = |key: &DataKey| (key.created_ms, key.id.clone());
        let at = self
            .keys
            .partition_point(|known| order(known) < order(&key));
        self.keys.insert(at, key);
    }

    /// Merges the ring of another node.
    pub(super) fn merge(&mut self, mut other: Self) {
        // Do not bring back keys that were purged here.
        other.keys.retain(|key| !self.retired.contains(&key.id));
        other.keys.into_iter().for_each(|key| self.add(key));
        self.retired.extend(other.retired);
        self.retire_all_but_newest();
    }

    /// Adds all keys from a backup, including those that were purged here.
    pub(super) fn restore(&mut self, copy: Self) {
        for key in copy.keys {
            if copy.retired.contains(&key.id) {
                self.retired.insert(key.id.clone());
            }
            self.add(key);
        }
        self.retire_all_but_newest();
    }

    /// After any rotation, only the newest key stays active. Nodes that rotated concurrently thus
    /// converge, in whatever order they merge.
    fn retire_all_but_newest(&mut self) {
        if !self.retired.is_empty() {
            let newest = self.newest().map(|key| key.id.clone());
            let ids = self.keys.iter().map(|key| key.id.clone());
            let older = ids.filter(|id| Some(id) != newest.as_ref());
            self.retired.extend(older);
        }
    }

    /// Generates a new key and retires all others.
    pub(super) fn rotate(&mut self, now_ms: u64) -> Result<(), KeyRingError> {
        let last = self.keys.last().ok_or(KeyRingError::Empty)?;
        // The new key must sort last even if the clock was ahead when the previous one was created.
        let created_ms = last.created_ms.saturating_add(1).max(now_ms);
        let pending = self.keys.iter().filter(|key| self.is_retired(&key.id));
        if pending.count() >= PENDING_RETIRED_MAX {
            return Err(KeyRingError::TooManyPending);
        }
        if self.retired.len() >= RETIRED_MAX {
            return Err(KeyRingError::TooMany);
        }
        let retired = self.keys.iter().map(|key| key.id.clone());
        self.retired.extend(retired);
        self.add(DataKey::generate(created_ms));
        Ok(())
    }

    pub(super) fn is_retired(&self, id: &str) -> bool {
        self.retired.contains(id)
    }

    /// Whether any retired key has yet to be purged.
    pub(super) fn has_retired(&self) -> bool {
        self.keys.iter().any(|key| self.is_retired(&key.id))
    }

    /// Deletes the retired keys, keeping their ids.
    pub(super) fn purge_retired(&mut self) {
        let retired = &self.retired;
        self.keys.retain(|key| !retired.contains(&key.id));
    }

    /// Increases when a key is added or retired, and is unaffected by purging. After a merge, two
    /// rings with equal versions hold the same information.
    pub(super) fn version(&self) -> usize {
        let active = self.keys.iter().filter(|key| !self.is_retired(&key.id));
        active.count() + 2 * self.retired.len()
    }

    /// The newest key that is not retired.
    pub(super) fn newest(&self) -> Option<&DataKey> {
        let mut keys = self.keys.iter().rev();
        keys.find(|key| !self.is_retired(&key.id))
    }

    pub(super) fn find(&self, id: &str) -> Option<&DataKey> {
        self.keys.iter().find(|key| &*key.id == id)
    }
}

impl fmt::Debug for DataKeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.keys.iter().map(DataKey::id))
            .finish()
    }
}

/// Fuzz target: a ring that parses must survive a round trip through its text.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_round_trip(text: &[u8]) {
    let Ok(text) = std::str::from_utf8(text) else {
        return;
    };
    if let Ok(ring) = DataKeyRing::parse(text) {
        let written = ring.text();
        let reparsed = DataKeyRing::parse(&written).expect("a written ring parses");
        assert_eq!(reparsed.text(), written);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(namespace: &str, name: &str) -> ResourceName {
        ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    #[test]
    fn opens_only_with_the_same_key_and_secret_name() {
        let (key, other) = (DataKey::generate(1), DataKey::generate(2));
        let shop = secret("default", "shop");
        let sealed = key.seal(&shop, "the key");
        let (id, text) = sealed.sealed().unwrap();
        assert_eq!(id, key.id());
        assert_eq!(key.open(&shop, text).as_deref(), Some("the key"));
        assert_eq!(other.open(&shop, text), None);
        for other_secret in [secret("default", "blog"), secret("team", "shop")] {
            assert_eq!(key.open(&other_secret, text), None, "{other_secret}");
        }
        let half = &text[..text.len() / 2];
        assert_eq!(key.open(&shop, half), None);
        assert_ne!(sealed, key.seal(&shop, "the key"), "nonces are random");
    }

    #[test]
    fn merging_is_commutative() {
        let (old, new) = (DataKey::generate(1), DataKey::generate(2));
        let ring = |keys: &[&DataKey]| {
            let mut ring = DataKeyRing::default();
            keys.iter().for_each(|key| ring.add((*key).clone()));
            ring
        };
        let (mut first, mut second) = (ring(&[&new]), ring(&[&old, &new]));
        second.merge(first.clone());
        first.merge(ring(&[&old]));
        assert_eq!(first.text(), second.text());
        assert_eq!(first.newest().unwrap().id(), new.id());
        let read = DataKeyRing::parse(&first.text()).unwrap();
        assert_eq!((read.text(), read.version()), (first.text(), 2));
        assert_eq!(DataKeyRing::parse("# none\n\n").unwrap().version(), 0);
    }

    #[test]
    fn only_a_restore_brings_back_a_purged_key() {
        let mut first = DataKeyRing::default();
        first.add(DataKey::generate(9));
        let (mut second, copy) = (first.clone(), first.clone());
        let old = first.newest().unwrap().id().to_owned();
        // The clock went backwards.
        first.rotate(3).unwrap();
        assert!(first.newest().unwrap().id() != old && first.find(&old).is_some());
        assert!(first.version() > second.version());
        second.merge(first.clone());
        assert_eq!(
            (second.version(), second.text()),
            (first.version(), first.text())
        );
        let version = first.version();
        assert!(first.has_retired());
        first.purge_retired();
        assert_eq!(
            (first.find(&old).is_none(), first.version()),
            (true, version)
        );
        // A peer that still has the key does not bring it back.
        first.merge(second.clone());
        assert!(first.find(&old).is_none());
        second.purge_retired();
        assert_eq!(
            DataKeyRing::parse(&first.text()).unwrap().text(),
            second.text()
        );
        // A new node keeps the retired key, because its disk may still need it.
        let mut new = DataKeyRing::default();
        new.merge(copy.clone());
        new.merge(first.clone());
        assert!(new.find(&old).is_some() && new.is_retired(&old));
        first.restore(copy);
        assert!(first.find(&old).is_some() && first.newest().unwrap().id() != old);
    }

    #[test]
    fn concurrent_rotations_converge_on_one_key() {
        let mut first = DataKeyRing::default();
        assert_eq!(first.rotate(1), Err(KeyRingError::Empty));
        first.add(DataKey::generate(1));
        let rotated = |now_ms| {
            let mut ring = first.clone();
            ring.rotate(now_ms).unwrap();
            ring
        };
        let rings = [rotated(2), rotated(3), rotated(4)];
        let newest = rings[2].newest().unwrap().id();
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
            let mut all = DataKeyRing::default();
            order.iter().for_each(|at| all.merge(rings[*at].clone()));
            assert_eq!(all.newest().unwrap().id(), newest);
            all.purge_retired();
            assert_eq!((all.keys.len(), all.retired.len()), (1, 3));
        }
    }

    #[test]
    fn restoring_a_mid_rotation_backup_keeps_keys_retired() {
        let mut copy = DataKeyRing::default();
        copy.add(DataKey::generate(1));
        copy.rotate(2).unwrap();
        let mut restored = DataKeyRing::default();
        restored.restore(copy.clone());
        assert_eq!(restored.text(), copy.text());
        // The ids of purged keys are not restored.
        copy.purge_retired();
        let mut restored = DataKeyRing::default();
        restored.restore(copy);
        assert!(restored.retired.is_empty() && restored.keys.len() == 1);
    }

    #[test]
    fn the_limits_apply_to_rotation_but_not_to_merging() {
        let mut ring = DataKeyRing::default();
        ring.add(DataKey::generate(1));
        for now in 0..PENDING_RETIRED_MAX {
            ring.rotate(now as u64).unwrap();
        }
        assert_eq!(ring.rotate(1), Err(KeyRingError::TooManyPending));
        ring.purge_retired();
        let others = (0..RETIRED_MAX).map(|id| id.to_string().into());
        ring.retired.extend(others);
        assert_eq!(ring.rotate(1), Err(KeyRingError::TooMany));
        let mut parsed = DataKeyRing::parse(&ring.text()).unwrap();
        parsed.merge(ring.clone());
        assert_eq!(parsed.text(), ring.text());
    }

    #[test]
    fn errors_name_the_line_and_reveal_no_key() {
        let ring = DataKeyRing::parse(&{
            let mut ring = DataKeyRing::default();
            ring.add(DataKey::generate(7));
            ring.text()
        });
        let text = ring.unwrap().text();
        let digits = text.lines().last().unwrap().split_once(' ').unwrap().1;
        for bad in [
            digits.to_owned(),
            format!("x {digits}"),
            format!("1 {}", &digits[1..]),
        ] {
            let error = DataKeyRing::parse(&format!("# a\n{bad}\n")).unwrap_err();
            assert_eq!(error, KeyRingError::Line(2));
            assert!(!error.to_string().contains(&digits[4..]));
        }
        let shown = format!("{:?}", DataKeyRing::parse(&text).unwrap());
        assert!(!shown.contains(digits), "{shown}");
    }
}
