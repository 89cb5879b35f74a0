//! Stamps tell apart two config versions that got the same number because the servers were reverted.
//!
//! An agent holds only a part of the config, so a stamp is a checksum of the version's note: its
//! time, author, size and changed resources.

use model::ConfigRevision;
use store_mvcc::{Image, config_history};

/// The stamp of a config that no server has confirmed. No version has it.
pub const UNCONFIRMED: u64 = u64::MAX;

/// The stamp of `revision`, if the config history covers it.
pub fn of(image: &Image, revision: ConfigRevision) -> Option<u64> {
    let is_covered =
        image.oldest_config_revision() < revision && revision <= image.config_revision();
    // A write that changed nothing has no note.
    let note = image.get(&config_history::note_key(revision));
    is_covered.then(|| note.map_or(0, |kv| u64::from(crc32fast::hash(kv.value()))))
}

/// Whether `image` is known to have another stamp for `revision`.
pub fn differs(image: &Image, revision: ConfigRevision, stamp: Option<u64>) -> bool {
    stamp.is_some_and(|theirs| of(image, revision).is_some_and(|ours| ours != theirs))
}
