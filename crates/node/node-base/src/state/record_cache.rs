//! Decodes the [records] below one prefix, and keeps them until they change.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use store_mvcc::{Image, KeyRange, SharedKeyValue};

use crate::state::records::{self, Record};

/// Works with any sequence of images. Clones share it.
#[derive(Debug)]
pub struct RecordCache<T> {
    /// Sorted by key.
    known: Arc<Mutex<Vec<Known<T>>>>,
}

/// The public value of a record, with the revision of its last change.
#[derive(Debug)]
pub struct Decoded<T> {
    pub revision: i64,
    pub value: Arc<T>,
}

#[derive(Debug)]
struct Known<T> {
    key: Bytes,
    stored: Bytes,
    value: Arc<T>,
}

impl<T: DeserializeOwned> RecordCache<T> {
    /// The records below `prefix` that have this shape, by key.
    pub fn list(&self, image: &Image, prefix: &str) -> Vec<Decoded<T>> {
        let mut known = self.known.lock();
        let mut before = std::mem::take(&mut *known).into_iter().peekable();
        known.reserve(before.len() + 1);
        let mut listed = Vec::with_capacity(before.len() + 1);
        for kv in image.live(&KeyRange::prefix(records::store_key(prefix))) {
            while before
                .next_if(|it| !it.is(kv) && it.key < kv.key())
                .is_some()
            {}
            let same = before.next_if(|it| it.is(kv));
            let decode = || {
                Some(Known {
                    key: kv.shared_key(),
                    stored: kv.shared_value(),
                    value: Arc::new(Record::parse(kv)?.decode()?),
                })
            };
            if let Some(entry) = same.or_else(decode) {
                let (revision, value) = (kv.mod_revision, Arc::clone(&entry.value));
                listed.push(Decoded { revision, value });
                known.push(entry);
            }
        }
        listed
    }
}

impl<T> Known<T> {
    /// Images share their bytes, and `self` keeps them alive, so equal addresses mean equal content.
    fn is(&self, kv: &SharedKeyValue) -> bool {
        std::ptr::eq(&*self.stored, kv.value())
    }
}

impl<T> Default for RecordCache<T> {
    fn default() -> Self {
        Self {
            known: Arc::default(),
        }
    }
}

impl<T> Clone for RecordCache<T> {
    fn clone(&self) -> Self {
        Self {
            known: Arc::clone(&self.known),
        }
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal};

    use super::*;
    use crate::state::records::Change;

    #[test]
    fn only_changed_records_are_decoded_and_an_older_image_gives_its_own() {
        let (mut machine, cache) = (Machine::new(), RecordCache::<u32>::default());
        let mut commit = |change: Change| {
            let outcome = machine.apply(&Proposal::new(change.into_command()));
            outcome.result.unwrap();
            machine.image()
        };
        let put = |change: Change, key, value: u32| change.put(key, &value, None);
        let first = commit(put(put(put(Change::new(), "n/a", 1), "n/b", 2), "n/c", 3));
        let change = put(Change::new(), "n/b", 20).delete("n/a");
        let second = commit(change.put("n/bad", &"text", None));
        let lists = [&first, &second, &first].map(|image| cache.list(image, "n/"));
        let values = |list: &[Decoded<u32>]| Vec::from_iter(list.iter().map(|it| *it.value));
        assert_eq!(values(&lists[1]), [20, 3]);
        assert_eq!(values(&lists[2]), [1, 2, 3]);
        assert!(Arc::ptr_eq(&lists[0][2].value, &lists[1][1].value));
    }
}
