//! The shared key-value store of a plugin.
//!
//! The ABI cannot delete a key, and SDKs treat a failed write as fatal. A plugin with a key per
//! client would therefore fail for good once the store was full, so unused keys are evicted.

use std::collections::HashMap;

use bytes::Bytes;

use crate::abi::Status;

/// The limit for a key and its value together.
const ENTRY_BYTES_MAX: usize = 8 << 20;
/// The limit for each of the two generations.
const GENERATION_BYTES_MAX: usize = 32 << 20;
/// What an entry takes beyond its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A value and its version.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) value: Bytes,
    /// The compare-and-swap value; never 0.
    pub(crate) cas: u32,
}

/// Using a key moves it to `recent`. When that is full, it replaces `older`.
#[derive(Debug, Default)]
pub(crate) struct SharedData {
    recent: HashMap<Box<[u8]>, Entry>,
    recent_bytes: usize,
    older: HashMap<Box<[u8]>, Entry>,
    last_cas: u32,
}

impl SharedData {
    pub(crate) fn get(&mut self, key: &[u8]) -> Option<Entry> {
        if let Some(entry) = self.recent.get(key) {
            return Some(entry.clone());
        }
        let entry = self.older.remove(key)?;
        self.insert(key, entry.clone());
        Some(entry)
    }

    /// A `cas` other than 0 must be that of the current value, if there is one.
    pub(crate) fn set(&mut self, key: &[u8], value: &[u8], cas: u32) -> Result<(), Status> {
        if key.len() + value.len() > ENTRY_BYTES_MAX {
            return Err(Status::InternalFailure);
        }
        if (self.get(key)).is_some_and(|current| cas != 0 && cas != current.cas) {
            return Err(Status::CasMismatch);
        }
        self.last_cas = self.last_cas.checked_add(1).unwrap_or(1);
        let entry = Entry {
            value: Bytes::copy_from_slice(value),
            cas: self.last_cas,
        };
        self.insert(key, entry);
        Ok(())
    }

    fn insert(&mut self, key: &[u8], entry: Entry) {
        let size = |entry: &Entry| key.len() + entry.value.len() + ENTRY_OVERHEAD_BYTES;
        if let Some(replaced) = self.recent.remove(key) {
            self.recent_bytes -= size(&replaced);
        }
        if self.recent_bytes + size(&entry) > GENERATION_BYTES_MAX {
            self.older = std::mem::take(&mut self.recent);
            self.recent_bytes = 0;
        }
        self.recent_bytes += size(&entry);
        self.recent.insert(key.into(), entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_with_an_outdated_cas_is_refused() {
        let mut data = SharedData::default();
        data.set(b"key", b"a", 0).unwrap();
        let cas = data.get(b"key").unwrap().cas;
        data.set(b"key", b"b", cas).unwrap();
        assert_eq!(data.set(b"key", b"c", cas), Err(Status::CasMismatch));
        assert_eq!(data.get(b"key").unwrap().value, "b");
    }

    #[test]
    fn full_store_evicts_only_unused_keys() {
        let mut data = SharedData::default();
        data.set(b"used", b"kept", 0).unwrap();
        let value = vec![0; 4 << 20];
        for key in 0..20 {
            data.set(&[key], &value, 0).unwrap();
            assert_eq!(data.get(b"used").unwrap().value, "kept");
        }
        assert!(data.get(&[0]).is_none());
        assert!(data.get(&[19]).is_some());
    }
}
