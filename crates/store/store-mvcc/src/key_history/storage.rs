//! Takes the key history apart for snapshots and the backend, and rebuilds it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use imbl::ordmap::DiffItem;

use super::{HistoryScope, KeyHistory, KeyVersion};

impl KeyHistory {
    /// Starts a rebuild.
    pub fn new(scopes: Vec<HistoryScope>, last_number: u64) -> Self {
        Self {
            scopes: Arc::new(scopes),
            last_number,
            ..Self::default()
        }
    }

    /// Continues a rebuild. The versions of each key must arrive oldest first.
    pub fn push(&mut self, key: &[u8], version: KeyVersion) {
        self.bytes += version.bytes(key);
        let versions = self.keys.entry(Bytes::copy_from_slice(key)).or_default();
        Arc::make_mut(versions).push(Arc::new(version));
    }

    /// Removes the messages, which members of the previous version would not keep.
    pub(crate) fn drop_messages(&mut self) {
        for (key, versions) in &self.keys.clone() {
            if versions.iter().all(|it| it.message.is_none()) {
                continue;
            }
            let mut list = versions.to_vec();
            for version in list.iter_mut().filter(|it| it.message.is_some()) {
                let bytes = version.bytes(key);
                Arc::make_mut(version).message = None;
                self.bytes -= bytes - version.bytes(key);
            }
            self.keys.insert(key.clone(), Arc::new(list));
        }
    }

    /// The highest number that a version has had.
    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    /// All versions with their keys.
    pub fn versions(&self) -> impl Iterator<Item = (&Bytes, &KeyVersion)> {
        self.keys
            .iter()
            .flat_map(|(key, versions)| versions.iter().map(move |it| (key, &**it)))
    }

    /// The versions that differ from `older`, by number. A dropped one is `None`.
    pub fn delta_since(&self, older: &Self) -> BTreeMap<u64, Option<(Bytes, Arc<KeyVersion>)>> {
        let has = |list: &[Arc<KeyVersion>], version: &Arc<KeyVersion>| {
            list.binary_search_by_key(&version.number, |it| it.number)
                .is_ok_and(|at| list[at] == *version)
        };
        let mut delta = BTreeMap::new();
        for item in older.keys.diff(&self.keys) {
            let (key, old, new): (_, &[_], &[_]) = match item {
                DiffItem::Add(key, new) => (key, &[], new),
                DiffItem::Remove(key, old) => (key, old, &[]),
                DiffItem::Update { old, new } => (new.0, old.1, new.1),
            };
            for version in old.iter().filter(|it| !has(new, it)) {
                delta.entry(version.number).or_insert(None);
            }
            for version in new.iter().filter(|it| !has(old, it)) {
                delta.insert(version.number, Some((key.clone(), version.clone())));
            }
        }
        delta
    }
}
