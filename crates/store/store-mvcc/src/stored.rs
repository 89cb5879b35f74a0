//! How an image holds a version of a key: its numbers, key and value in one allocation.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::key_value::{KeyValue, KeyValueId, MILESTONE_INTERVAL};

/// What an allocation needs besides the key and the value. One word stays unused: mimalloc 3 pads a
/// request for its alignment, so one that fills its size class would get a block of the next class.
const OVERHEAD_BYTES: usize = size_of::<StoredKeyValue<[u8; 0]>>() + 3 * size_of::<usize>();

/// A key-value shared by the history, the live keys and readers.
pub type SharedKeyValue = Arc<StoredKeyValue>;

/// A [`KeyValue`] in an image. Versions never point to each other, so dropping a long history does
/// not recurse.
pub struct StoredKeyValue<B: ?Sized = [u8]> {
    /// See [`KeyValue::create_revision`].
    pub create_revision: i64,
    /// See [`KeyValue::mod_revision`].
    pub mod_revision: i64,
    /// See [`KeyValue::version`].
    pub version: i64,
    /// See [`KeyValue::lease`].
    pub lease: i64,
    /// See [`KeyValue::sub`].
    pub sub: u32,
    key_end: u16,
    value_end: u16,
    /// Set if the key and the value together exceed about 2 KiB.
    separate: Option<Box<Separate>>,
    bytes: B,
}

struct Separate {
    key: Bytes,
    value: Bytes,
}

impl StoredKeyValue {
    /// The key; never empty.
    #[inline]
    pub fn key(&self) -> &[u8] {
        match &self.separate {
            None => &self.bytes[..self.key_end.into()],
            Some(separate) => &separate.key,
        }
    }

    /// The value.
    #[inline]
    pub fn value(&self) -> &[u8] {
        match &self.separate {
            None => &self.bytes[self.key_end.into()..self.value_end.into()],
            Some(separate) => &separate.value,
        }
    }

    /// The key without a copy. It may pin up to 2 KiB, so copy a key that outlives its version.
    pub fn shared_key(self: &Arc<Self>) -> Bytes {
        self.unpack().key
    }

    /// The value without a copy.
    pub fn shared_value(self: &Arc<Self>) -> Bytes {
        self.unpack().value
    }

    /// This version as a plain record, which shares the key and the value.
    pub fn unpack(self: &Arc<Self>) -> KeyValue {
        let (key, value) = if let Some(separate) = &self.separate {
            (separate.key.clone(), separate.value.clone())
        } else {
            let mut both = Bytes::from_owner(Packed(Arc::clone(self)));
            (both.split_to(self.key_end.into()), both)
        };
        KeyValue {
            key,
            value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
            sub: self.sub,
        }
    }

    /// Whether this version marks the key as deleted.
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// Whether this has the value and the lease of `previous`.
    pub(crate) fn repeats(&self, previous: &Self) -> bool {
        !self.is_tombstone() && self.lease == previous.lease && self.value() == previous.value()
    }

    /// Whether this version is indexed for historical reads. Tombstones never are.
    pub(crate) fn is_milestone(&self) -> bool {
        self.version > 0 && self.version % MILESTONE_INTERVAL == 0
    }

    /// The version's unique id.
    pub fn id(&self) -> KeyValueId {
        KeyValueId {
            revision: self.mod_revision,
            sub: self.sub,
        }
    }

    /// The memory accounted to this version, which is the same on every node.
    pub fn resident_bytes(&self) -> u64 {
        KeyValue::bytes_of(self.key(), self.value())
    }

    fn fields(&self) -> impl PartialEq + fmt::Debug {
        let numbers = (self.create_revision, self.version, self.lease);
        (self.id(), numbers, self.key(), self.value())
    }
}

impl PartialEq for StoredKeyValue {
    fn eq(&self, other: &Self) -> bool {
        self.fields() == other.fields()
    }
}

impl Eq for StoredKeyValue {}

impl fmt::Debug for StoredKeyValue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fields().fmt(formatter)
    }
}

struct Packed(SharedKeyValue);

impl AsRef<[u8]> for Packed {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes[..self.0.value_end.into()]
    }
}

impl KeyValue {
    /// Copies this version out of a request or a file, whose buffer an image must not pin.
    pub fn detach(&self) -> SharedKeyValue {
        store(self, |large| Bytes::copy_from_slice(large))
    }
}

impl From<KeyValue> for SharedKeyValue {
    /// Keeps the buffers of a large key-value.
    fn from(kv: KeyValue) -> Self {
        store(&kv, Bytes::clone)
    }
}

fn store(kv: &KeyValue, keep: fn(&Bytes) -> Bytes) -> SharedKeyValue {
    // Without unsafe code only an array can follow the header, so each size has its own type.
    macro_rules! pack_into_smallest {
        ($($size:literal)*) => {$({
            const CAPACITY: usize = $size - OVERHEAD_BYTES;
            if kv.key.len() + kv.value.len() <= CAPACITY {
                return allocate::<CAPACITY>(kv, None);
            }
        })*};
    }
    // The allocator rounds up to these size classes anyway.
    pack_into_smallest!(
        80 96 112 128 160 192 224 256 320 384 448 512 640 768 896 1024 1280 1536 1792 2048
    );
    let (key, value) = (keep(&kv.key), keep(&kv.value));
    allocate::<0>(kv, Some(Box::new(Separate { key, value })))
}

fn allocate<const CAPACITY: usize>(
    kv: &KeyValue,
    separate: Option<Box<Separate>>,
) -> SharedKeyValue {
    let (key, value): (&[u8], &[u8]) = match separate {
        None => (&kv.key, &kv.value),
        Some(_) => (&[], &[]),
    };
    let (key_end, value_end) = (key.len(), key.len() + value.len());
    let mut bytes = [0; CAPACITY];
    bytes[..key_end].copy_from_slice(key);
    bytes[key_end..value_end].copy_from_slice(value);
    Arc::new(StoredKeyValue {
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
        sub: kv.sub,
        key_end: key_end as u16,
        value_end: value_end as u16,
        separate,
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_every_size_and_packs_the_small_ones() {
        let source = Bytes::from_iter((1..=251_u8).cycle().take(2_100));
        for length in 1..source.len() {
            for key_end in [1, length.div_ceil(3), length] {
                let original = KeyValue {
                    key: source.slice(..key_end),
                    value: source.slice(key_end..length),
                    create_revision: 1,
                    mod_revision: 2,
                    version: 3,
                    lease: 4,
                    sub: 5,
                };
                let stored = original.detach();
                assert_eq!(stored.unpack(), original);
                assert_eq!(stored.key(), original.key);
                assert_eq!(stored.value(), original.value);
                assert_eq!(stored.separate.is_none(), length <= 1_976);
                assert_eq!(stored, original.into());
                assert!(source.is_unique(), "the source is not pinned");
            }
        }
    }
}
