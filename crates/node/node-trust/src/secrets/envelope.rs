//! The envelope in a snapshot: the data keys of that moment, encrypted to the recovery key.

use std::time::{Duration, Instant};

use mesh_identity::{RecoveryKey, RecoveryPublicKey, record_key};
use node_base::state::records;
use prost::Message;
use store_mvcc::Image;
use store_raft::{ArchiveInfo, Store};

use crate::secrets::data_keys::{DataKeyFile, DataKeys};
use crate::secrets::missing::Undecryptable;

/// How long a snapshot waits for a data key. A follower can apply a write before it receives the
/// key that seals it. This is well below a client's default timeout.
const KEY_WAIT: Duration = Duration::from_secs(2);
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The encrypted data keys of one snapshot.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyEnvelope {
    /// The id of the recovery key that opens it.
    #[prost(string, tag = "1")]
    pub recovery_key: String,
    /// The text of a `data-keys` file, encrypted.
    #[prost(bytes = "vec", tag = "2")]
    ciphertext: Vec<u8>,
    /// What the node could not decrypt when it took the snapshot, if anything.
    #[prost(string, optional, tag = "3")]
    pub missing: Option<String>,
}

/// An envelope cannot be opened.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// It is for another recovery key.
    #[error(
        "this is the wrong recovery key: the snapshot needs {needed}, not {given}; use the key \
         that its mesh had when it was taken"
    )]
    WrongKey {
        /// The id of the snapshot's key.
        needed: String,
        /// The id of the key that was tried.
        given: String,
    },
    /// The right key does not decrypt it.
    #[error("the snapshot's encrypted data keys are damaged; use another snapshot")]
    Damaged,
}

impl KeyEnvelope {
    /// The envelope of a snapshot, if it has one.
    pub fn of(info: &ArchiveInfo) -> Option<Self> {
        Self::decode(info.envelope.clone()?).ok()
    }

    /// Decrypts the data keys.
    ///
    /// # Errors
    /// [`EnvelopeError`].
    pub fn open(&self, key: &RecoveryKey) -> Result<DataKeyFile, EnvelopeError> {
        let (needed, given) = (self.recovery_key.clone(), key.public_key().id());
        if needed != given {
            return Err(EnvelopeError::WrongKey { needed, given });
        }
        let text = key.decrypt(&self.ciphertext);
        let keys = text.and_then(|text| DataKeyFile::parse(str::from_utf8(&text).ok()?).ok());
        keys.ok_or(EnvelopeError::Damaged)
    }

    /// Returns `None` if the mesh has no recovery key. Blocks for up to `wait`, until the keys
    /// decrypt all of `image`.
    fn seal(image: &Image, mut keys: impl FnMut() -> DataKeyFile, wait: Duration) -> Option<Self> {
        let (recipient, start) = (recovery_key(image)?, Instant::now());
        loop {
            let keys = keys();
            let missing = Undecryptable::find(image, Some(&keys)).summary();
            if missing.is_none() || start.elapsed() >= wait {
                return Some(Self {
                    recovery_key: recipient.id(),
                    ciphertext: recipient.encrypt(keys.text().as_bytes()),
                    missing,
                });
            }
            std::thread::sleep(KEY_POLL_INTERVAL);
        }
    }
}

/// The mesh's recovery key, if it has one.
pub fn recovery_key(image: &Image) -> Option<RecoveryPublicKey> {
    records::get(image, record_key::RECOVERY)?.decode()
}

/// Whether the mesh still uses the recovery key that `skein init` created.
pub fn has_initial_recovery_key(image: &Image) -> bool {
    let initial = records::get(image, record_key::INITIAL_RECOVERY).and_then(|it| it.decode());
    initial.is_some() && initial == recovery_key(image)
}

/// Puts an envelope into every snapshot of `store`, whichever client or task requests it.
pub fn add_to_snapshots(store: &Store, keys: DataKeys) {
    store.set_envelope_source(move |image| {
        KeyEnvelope::seal(image, || keys.to_file(), KEY_WAIT).map(|it| it.encode_to_vec())
    });
}

#[cfg(test)]
mod tests {
    use node_base::state::records::{Change, sealing_name};
    use store_mvcc::{Machine, Proposal};

    use super::*;

    /// A mesh in the middle of a rotation: one record is resealed, and one is not.
    struct Rotating {
        image: Image,
        key: RecoveryKey,
        before: DataKeys,
        after: DataKeys,
    }

    fn rotating() -> Rotating {
        let (key, before) = (RecoveryKey::generate(), DataKeys::for_test());
        let after = DataKeys::read_only(&before.to_file().with_new_key());
        let change = Change::new()
            .put(record_key::RECOVERY, &key.public_key(), None)
            .put("old", &0, before.seal_offline(&sealing_name("old"), "a"))
            .put("new", &0, after.seal_offline(&sealing_name("new"), "b"));
        let mut machine = Machine::new();
        let outcome = machine.apply(&Proposal::internal(change.into_command()));
        outcome.result.unwrap();
        let image = machine.image();
        Rotating {
            image,
            key,
            before,
            after,
        }
    }

    #[test]
    fn waits_for_the_new_key_of_a_rotation_and_keeps_the_old_one() {
        let mesh = rotating();
        let mut arrivals = [&mesh.before, &mesh.after].into_iter();
        let keys = || arrivals.next().unwrap().to_file();
        let envelope = KeyEnvelope::seal(&mesh.image, keys, Duration::MAX).unwrap();
        assert_eq!(envelope.missing, None);
        let keys = envelope.open(&mesh.key).unwrap();
        assert_eq!(
            Undecryptable::find(&mesh.image, Some(&keys)).summary(),
            None
        );
    }

    #[test]
    fn reports_a_missing_data_key_a_wrong_recovery_key_and_damage() {
        let mesh = rotating();
        let keys = || mesh.before.to_file();
        let mut envelope = KeyEnvelope::seal(&mesh.image, keys, Duration::ZERO).unwrap();
        assert_eq!(envelope.missing.as_deref(), Some("new"));
        let wrong = envelope.open(&RecoveryKey::generate());
        assert!(matches!(wrong, Err(EnvelopeError::WrongKey { .. })));
        envelope.ciphertext.pop();
        assert_eq!(
            envelope.open(&mesh.key).unwrap_err(),
            EnvelopeError::Damaged
        );
    }
}
