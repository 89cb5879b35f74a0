//! Data keys, and what is sealed under them.
//!
//! Owns the cipher and the text forms, of keys and of what they sealed. Never prints a key; its faults
//! quote nothing.
//!
//! A key seals with XChaCha20-Poly1305 under a nonce drawn at random. For which Secret is authenticated
//! too: who may write config, but not read a key, cannot use one under another name.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{AeadInPlace, Key, KeyInit, XChaCha20Poly1305, XNonce};
use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;

const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
/// No other key is made while so many seal no more and are still here.
const PENDING_RETIRED_MAX: usize = 16;
/// So many retire at most, about: one a month for as long as anybody runs the same mesh. Only asked when a
/// key is made, as all must take over what others know.
const RETIRED_MAX: usize = 1024;
/// What a line begins with that tells the id of such a one.
const RETIRED: &str = "retired";
/// What a file of them begins with.
const HEADER: &str = "# Skein's data keys. Whoever has this file can open the Secrets of the mesh, and without \
                      it nobody can:\n# keep a copy, but not beside the snapshots.\n";

/// One data key.
#[derive(Clone)]
pub(super) struct DataKey {
    /// When it was made, in milliseconds since the Unix epoch.
    created_ms: u64,
    bytes: [u8; KEY_BYTES],
    id: Box<str>,
    cipher: XChaCha20Poly1305,
}

/// All that a node knows of the data keys; the newest one seals. What is known only ever grows, so it does
/// not matter who tells whom first.
#[derive(Clone, Default)]
pub(super) struct DataKeyRing {
    /// Those that open, the oldest first.
    keys: Vec<DataKey>,
    /// The ids of those that seal no more. Where nothing is sealed under one, this is all that is left of it.
    retired: BTreeSet<Box<str>>,
}

/// The text of a ring is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyRingError {
    /// A line is no key.
    #[error("line {0} is not a data key; give a file as a node keeps it")]
    Line(usize),
    /// Nobody told this node any key, so it does not know whose place another one would take.
    #[error("this node has no data key yet; try again when the leader has told it, in a moment")]
    Empty,
    /// Keys are made faster than they are forgotten.
    #[error(
        "{PENDING_RETIRED_MAX} old data keys are not forgotten yet; try again when they are, some 15 s after no \
         Secret is sealed under them"
    )]
    TooManyPending,
    /// The mesh had too many.
    #[error(
        "this mesh had {RETIRED_MAX} data keys, and can make no more; restore a snapshot of it, with its data \
         keys, as a new mesh"
    )]
    TooMany,
}

impl DataKey {
    /// A new one.
    pub(super) fn generate(now_ms: u64) -> Self {
        Self::new(now_ms, rand::random())
    }

    fn new(created_ms: u64, bytes: [u8; KEY_BYTES]) -> Self {
        let cipher = XChaCha20Poly1305::new(&Key::from(bytes));
        // The tag of nothing, for what no Secret is called, tells keys apart and nothing about them.
        let tag = cipher
            .encrypt_in_place_detached(&XNonce::from([0; NONCE_BYTES]), b"id", &mut [])
            .expect("an empty text is never too long");
        Self {
            created_ms,
            bytes,
            id: tag[..8].iter().map(|byte| format!("{byte:02x}")).collect(),
            cipher,
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Seals the private key of this Secret.
    pub(super) fn seal(&self, secret: &ResourceName, pem: &str) -> PrivateKey {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let payload = Payload {
            msg: pem.as_bytes(),
            aad: &associated_data(secret),
        };
        let sealed = self.cipher.encrypt(&XNonce::from(nonce), payload);
        let sealed = sealed.expect("a resource is far shorter than the cipher's limit");
        let text = BASE64_STANDARD.encode([&nonce[..], &sealed].concat());
        PrivateKey::from_sealed(&self.id, &text).expect("this is its form")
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

/// Names cannot have a `/`, so no two Secrets have the same.
fn associated_data(secret: &ResourceName) -> Vec<u8> {
    format!("private_key of {}/{}", secret.namespace, secret.name).into_bytes()
}

impl DataKeyRing {
    /// Reads the text of a ring: a key a line, with when it was made, and the ids of those that retired.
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

    /// Adds a key, unless it is here.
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

    /// Adds what is not known here.
    pub(super) fn merge(&mut self, mut other: Self) {
        // What retired and is not here any more was forgotten, and stays so.
        other.keys.retain(|key| !self.retired.contains(&key.id));
        other.keys.into_iter().for_each(|key| self.add(key));
        self.retired.extend(other.retired);
        self.retire_all_but_newest();
    }

    /// Adds all keys of a copy, those too that were forgotten here.
    pub(super) fn restore(&mut self, copy: Self) {
        for key in copy.keys {
            if copy.retired.contains(&key.id) {
                self.retired.insert(key.id.clone());
            }
            self.add(key);
        }
        self.retire_all_but_newest();
    }

    /// Where a key took the place of others, the newest one takes that of all: nodes that made one each, before
    /// they heard of each other, agree whoever tells whom first.
    fn retire_all_but_newest(&mut self) {
        if !self.retired.is_empty() {
            let newest = self.newest().map(|key| key.id.clone());
            let ids = self.keys.iter().map(|key| key.id.clone());
            let older = ids.filter(|id| Some(id) != newest.as_ref());
            self.retired.extend(older);
        }
    }

    /// Makes a key that seals in place of all others.
    pub(super) fn rotate(&mut self, now_ms: u64) -> Result<(), KeyRingError> {
        let last = self.keys.last().ok_or(KeyRingError::Empty)?;
        // Also where a clock was ahead when the one before was made.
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

    /// Whether a key seals no more.
    pub(super) fn is_retired(&self, id: &str) -> bool {
        self.retired.contains(id)
    }

    /// Whether there are keys that seal no more, and still open.
    pub(super) fn has_retired(&self) -> bool {
        self.keys.iter().any(|key| self.is_retired(&key.id))
    }

    /// Forgets those.
    pub(super) fn purge_retired(&mut self) {
        let retired = &self.retired;
        self.keys.retain(|key| !retired.contains(&key.id));
    }

    /// How much is known: two rings that were joined know the same if this is the same. Forgetting leaves it.
    pub(super) fn version(&self) -> usize {
        let active = self.keys.iter().filter(|key| !self.is_retired(&key.id));
        active.count() + 2 * self.retired.len()
    }

    /// The one that seals.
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

/// Keys that can be read are written so that they are read alike: a claim for `fuzz/`.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_round_trip(text: &[u8]) {
    let Ok(text) = std::str::from_utf8(text) else {
        return;
    };
    if let Ok(ring) = DataKeyRing::parse(text) {
        let written = ring.text();
        let reparsed = DataKeyRing::parse(&written).expect("it was written so");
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
    fn what_is_sealed_opens_for_its_secret_and_under_its_key_only() {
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
        assert_ne!(sealed, key.seal(&shop, "the key"), "no two are alike");
    }

    #[test]
    fn rings_agree_whoever_told_whom_first() {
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
    fn a_key_that_was_forgotten_comes_back_from_a_copy_alone() {
        let mut first = DataKeyRing::default();
        first.add(DataKey::generate(9));
        let (mut second, copy) = (first.clone(), first.clone());
        let old = first.newest().unwrap().id().to_owned();
        // The clock went back meanwhile.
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
        // Others have it still, and then no more.
        first.merge(second.clone());
        assert!(first.find(&old).is_none());
        second.purge_retired();
        assert_eq!(
            DataKeyRing::parse(&first.text()).unwrap().text(),
            second.text()
        );
        // Who knows nothing yet may need it: its disk may be behind.
        let mut new = DataKeyRing::default();
        new.merge(copy.clone());
        new.merge(first.clone());
        assert!(new.find(&old).is_some() && new.is_retired(&old));
        first.restore(copy);
        assert!(first.find(&old).is_some() && first.newest().unwrap().id() != old);
    }

    #[test]
    fn keys_that_were_made_at_the_same_time_leave_one() {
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
    fn a_copy_that_was_made_during_a_rotation_revives_nothing() {
        let mut copy = DataKeyRing::default();
        copy.add(DataKey::generate(1));
        copy.rotate(2).unwrap();
        let mut restored = DataKeyRing::default();
        restored.restore(copy.clone());
        assert_eq!(restored.text(), copy.text());
        // What the copy had forgotten, it cannot tell of.
        copy.purge_retired();
        let mut restored = DataKeyRing::default();
        restored.restore(copy);
        assert!(restored.retired.is_empty() && restored.keys.len() == 1);
    }

    #[test]
    fn only_who_makes_a_key_is_told_of_too_many() {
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
    fn a_bad_file_is_told_by_its_line_and_nothing_of_it_is_shown() {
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
