//! Converts an image to a stream of key-values, and rebuilds it from one.
//!
//! The stream starts with the *base*: the versions that are older than the history but still
//! readable, in any order. The versions in the history follow, in write order.

use crc32fast::Hasher;
use model::ALARM_PREFIX;

use crate::auth::Auth;
use crate::error::RebuildError;
use crate::image::edit::Edit;
use crate::image::gap::ends_gap;
use crate::image::{Image, ImageMeta};
use crate::lease::Lease;
use crate::stored::SharedKeyValue;

impl Image {
    /// All versions in this image, current and past: the base, then the history in write order.
    /// Equal images produce the same order.
    pub fn key_values(&self) -> impl Iterator<Item = &SharedKeyValue> {
        self.base().chain(self.written())
    }

    /// The versions that are older than the history.
    fn base(&self) -> impl Iterator<Item = &SharedKeyValue> {
        let start = self.meta.history_start();
        let in_base = move |kv: &&SharedKeyValue| kv.mod_revision < start;
        let changes = self.history.iter().flat_map(|changes| &changes.events);
        let replaced = changes.filter_map(|change| change.prev.as_ref());
        self.live.values().chain(replaced).filter(in_base)
    }

    /// Adds a version that is older than the history, of a key that does not exist.
    pub(crate) fn insert_base(&mut self, kv: SharedKeyValue) {
        self.resident_bytes += kv.resident_bytes();
        self.live_bytes += kv.resident_bytes();
        if kv.lease != 0 {
            self.leases.attach(kv.lease, kv.key());
        }
        self.alarm_keys += usize::from(kv.key().starts_with(ALARM_PREFIX.as_bytes()));
        self.live.insert(&kv);
    }

    /// The versions in the history, in write order.
    fn written(&self) -> impl Iterator<Item = &SharedKeyValue> {
        let changes = self.history.iter().flat_map(|changes| &changes.events);
        changes.map(|change| &change.kv)
    }

    /// A checksum of all versions up to `revision`. It is equal on members with the same history,
    /// regardless of later writes. Temporarily allocates a few words per base version.
    pub fn hash(&self, revision: i64) -> u32 {
        self.hash_with(revision, |hasher, kv| hash_bytes(hasher, kv.value()))
    }

    pub(super) fn hash_with(
        &self,
        revision: i64,
        add_value: impl Fn(&mut Hasher, &SharedKeyValue),
    ) -> u32 {
        let is_included = |kv: &&SharedKeyValue| kv.mod_revision <= revision;
        // A version's position in the base changes when a later write replaces it.
        let mut base: Vec<&SharedKeyValue> = self.base().filter(is_included).collect();
        base.sort_by_cached_key(|kv| kv.id());
        let mut hasher = Hasher::new();
        for kv in base.into_iter().chain(self.written().filter(is_included)) {
            for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease] {
                hasher.update(&number.to_le_bytes());
            }
            hash_bytes(&mut hasher, kv.key());
            add_value(&mut hasher, kv);
        }
        hasher.finalize()
    }

    /// This image's copy of `kv`, if that is a current version or in the history.
    pub fn copy_of(&self, kv: &SharedKeyValue) -> Option<&SharedKeyValue> {
        let found = match self.changes(kv.mod_revision) {
            Some(changes) => &changes.events.get(kv.sub as usize)?.kv,
            None => self.get(kv.key())?,
        };
        (found == kv).then_some(found)
    }

    /// The same image with a different auth state.
    #[must_use]
    pub fn with_auth(self, auth: Auth) -> Self {
        Self { auth, ..self }
    }

    /// Rebuilds an image from its metadata, [`Image::key_values`] and [`Image::leases`].
    ///
    /// # Errors
    /// The input does not form an image with this metadata.
    pub fn from_key_values<R: Into<SharedKeyValue>>(
        meta: ImageMeta,
        kvs: impl IntoIterator<Item = R>,
        leases: impl IntoIterator<Item = Lease>,
    ) -> Result<Self, RebuildError> {
        let mut builder = ImageBuilder::new(meta);
        for kv in kvs {
            builder.push(kv)?;
        }
        for lease in leases {
            builder.push_lease(lease)?;
        }
        builder.finish()
    }
}

fn hash_bytes(hasher: &mut Hasher, bytes: &[u8]) {
    hasher.update(&(bytes.len() as u64).to_le_bytes());
    hasher.update(bytes);
}

/// Rebuilds an [`Image`] incrementally from a stream of key-values.
#[derive(Debug)]
pub struct ImageBuilder {
    meta: ImageMeta,
    /// Its revision is the last complete one.
    image: Image,
    /// The key-values of the next revision.
    pending: Vec<SharedKeyValue>,
}

impl ImageBuilder {
    /// Starts an image with this metadata.
    pub fn new(meta: ImageMeta) -> Self {
        let mut image = Image::default();
        image.meta.compact_revision = meta.compact_revision;
        image.meta.revision = meta.history_start() - 1;
        Self {
            meta,
            image,
            pending: Vec::new(),
        }
    }

    /// Adds the next key-value of the stream.
    ///
    /// # Errors
    /// The key-value is out of order, or a revision is missing.
    pub fn push(&mut self, kv: impl Into<SharedKeyValue>) -> Result<(), RebuildError> {
        let kv = kv.into();
        let misplaced = RebuildError::OutOfOrder {
            revision: kv.mod_revision,
            sub: kv.sub,
        };
        if kv.key().is_empty() || kv.mod_revision > self.meta.revision {
            return Err(misplaced);
        }
        if kv.mod_revision < self.meta.history_start() {
            return if self.push_base(kv) {
                Ok(())
            } else {
                Err(misplaced)
            };
        }
        if kv.mod_revision > self.image.meta.revision + 1 {
            self.close_revision();
            if ends_gap(&kv, self.image.meta.revision) {
                self.image.meta.revision = kv.mod_revision - 1;
            }
        }
        if kv.mod_revision > self.image.meta.revision + 1 {
            return Err(RebuildError::Missing {
                revision: self.image.meta.revision + 1,
            });
        }
        let in_place = kv.mod_revision == self.image.meta.revision + 1
            && kv.sub as usize == self.pending.len();
        if !in_place {
            return Err(misplaced);
        }
        self.pending.push(kv);
        Ok(())
    }

    /// Adds a lease. Leases may come in any order, and at any point in the stream.
    ///
    /// # Errors
    /// The id is 0 or a duplicate.
    pub fn push_lease(&mut self, lease: Lease) -> Result<(), RebuildError> {
        let leases = &mut self.image.leases;
        if lease.id == 0 || leases.get(lease.id).is_some() {
            return Err(RebuildError::Lease { id: lease.id });
        }
        leases.set(lease);
        Ok(())
    }

    /// Sets the auth state. The default has no users or roles.
    pub fn set_auth(&mut self, auth: Auth) {
        self.image.auth = auth;
    }

    /// Returns the image.
    ///
    /// # Errors
    /// Revisions or leases are missing.
    pub fn finish(self) -> Result<Image, RebuildError> {
        let mut image = self.finish_revisions()?;
        image.load_policies();
        if image.compact_revision() > image.revision() {
            let revision = image.compact_revision();
            return Err(RebuildError::Missing { revision });
        }
        match image.leases.missing() {
            Some(id) => Err(RebuildError::Lease { id }),
            None => Ok(image),
        }
    }

    /// Like [`Self::finish`], without the checks that the copy of an import need not pass yet.
    pub(crate) fn finish_revisions(mut self) -> Result<Image, RebuildError> {
        self.close_revision();
        if self.image.meta.revision != self.meta.revision {
            return Err(RebuildError::Missing {
                revision: self.image.meta.revision + 1,
            });
        }
        self.image.meta = self.meta;
        Ok(self.image)
    }

    fn push_base(&mut self, kv: SharedKeyValue) -> bool {
        let history_began = !self.pending.is_empty() || !self.image.history.is_empty();
        if history_began || kv.is_tombstone() || self.image.get(kv.key()).is_some() {
            return false;
        }
        self.image.insert_base(kv);
        true
    }

    fn close_revision(&mut self) {
        let mut edit = Edit::begin(&mut self.image);
        self.pending.drain(..).for_each(|kv| edit.replace(kv));
        edit.commit();
    }
}

impl PartialEq for Image {
    /// Compares the metadata, all current and past versions, the leases, the auth state and an
    /// unfinished import.
    fn eq(&self, other: &Self) -> bool {
        self.meta == other.meta
            && self.resident_bytes == other.resident_bytes
            && self.live_bytes == other.live_bytes
            && self.live == other.live
            && self.alarm_keys == other.alarm_keys
            && self.tombstones == other.tombstones
            && self.milestones == other.milestones
            && self.history == other.history
            && self.leases == other.leases
            && self.auth == other.auth
            && self.import == other.import
            && self.key_policies == other.key_policies
            && self.key_history == other.key_history
    }
}

impl Eq for Image {}
