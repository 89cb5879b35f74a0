//! Refuses a write that would make a Service's readable document unreadable.
//!
//! The server that receives the write checks it, so two writes in flight can break a document
//! together. A write that passes costs a few lookups for each of its keys. Only a refusal renders
//! the whole document, to prove that it was readable.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lifecycle::block_in_place;
use model::reason::Reason;
use model::{CONFIG_PREFIX, ConfigRevision};
use parking_lot::Mutex;
use store_api::verdict::with_reason;
use store_mvcc::{
    Caller, Command, Image, KeyEvent, KeyPolicy, KeyRange, Machine, Proposal, PutOp,
    SharedKeyValue, printable,
};
use tonic::Status;

use super::shape::{Defect, Document, size_of_key};
use crate::limits::KEY_DOCUMENT_BYTES_MAX;
use crate::write::admission::Admission;

/// Returns the prefix of the keys that a stored config resource reads, given its key and value.
pub(super) type PrefixOf = Box<dyn Fn(&[u8], &[u8]) -> Option<String> + Send + Sync>;

/// Knows the prefixes that Services read.
pub(crate) struct DocumentGuard {
    prefix_of: PrefixOf,
    index: Mutex<Arc<Index>>,
}

/// Derived from one config, when a write first needs it.
#[derive(Default)]
struct Index {
    config_revision: Option<ConfigRevision>,
    /// Each stored Service and its prefix, so that only changed ones are parsed again.
    services: BTreeMap<Bytes, (SharedKeyValue, Option<Bytes>)>,
    homes: BTreeMap<Bytes, Arc<Home>>,
}

/// A prefix that a Service reads, and what earlier checks have found out about it.
#[derive(Default)]
struct Home {
    prefix: Bytes,
    size: Mutex<Option<Size>>,
    /// The key that made it unreadable, which probably still does.
    defective_key: Mutex<Option<Bytes>>,
}

#[derive(Clone, Copy, Default)]
struct Size {
    revision: i64,
    keys: usize,
    bytes: usize,
}

/// What to do about a document of which the caller may read only a part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hidden {
    /// Refuse the write, and name no key that the caller may not read.
    Protect,
    /// Pass the write, because a preview could probe for keys without leaving a trace.
    Skip,
}

impl DocumentGuard {
    pub(crate) fn of(admission: Arc<dyn Admission>) -> Self {
        Self::new(Box::new(move |key, value| {
            admission.keys_prefix(key, value)
        }))
    }

    pub(super) fn new(prefix_of: PrefixOf) -> Self {
        let index = Mutex::default();
        Self { prefix_of, index }
    }

    /// Whether a Service reads any key that starts with `prefix`.
    pub(crate) fn overlaps(&self, image: &Image, prefix: &Bytes) -> bool {
        let index = self.index(image);
        let next = index.homes.range(prefix.clone()..).next();
        next.is_some_and(|(home, _)| home.starts_with(prefix))
            || index.homes_of(prefix).next().is_some()
    }

    /// Whether [`DocumentGuard::check`] could refuse `command`. No delete can break a document.
    pub(crate) fn needs_check(&self, image: &Image, command: &Command) -> bool {
        let index = self.index(image);
        command.any_put(|put| index.homes_of(&put.key).next().is_some())
    }

    /// Checks the branch of `command` that would run. Blocks.
    pub(crate) fn check(
        &self,
        before: &Image,
        caller: &Caller,
        command: &Command,
        hidden: Hidden,
    ) -> Result<(), Status> {
        // The KeyPolicy refuses these even by force, and has the better remedy.
        let breaks_policy = |put: &PutOp| {
            KeyPolicy::holds_json(before.key_policies(), &put.key)
                && !put.ignore_value
                && !key_document::is_lock(&put.key, &put.value, put.lease)
                && key_document::check_json(&put.value).is_err()
        };
        if !self.needs_check(before, command) || command.any_put(breaks_policy) {
            return Ok(());
        }
        let mut trial = Machine::from_image(before.clone());
        trial.apply(&Proposal {
            config_guard: Some(before.config_revision()),
            ..Proposal::internal(command.clone())
        });
        let (after, index) = (trial.image(), self.index(before));
        let changes = after.changes(before.revision() + 1);
        let mut by_home = BTreeMap::<_, (&Home, Vec<&KeyEvent>)>::new();
        for event in changes.into_iter().flat_map(|it| &it.events) {
            for home in index.homes_of(event.kv.key()) {
                let entry = by_home.entry(&home.prefix).or_insert((home, Vec::new()));
                entry.1.push(event);
            }
        }
        let may_read = |range| before.auth().check_read(caller, &range).is_ok();
        for (home, events) in by_home.into_values() {
            let sees_all = may_read(KeyRange::prefix(home.prefix.clone()));
            if (sees_all || hidden == Hidden::Protect)
                && let Some(defect) = home.new_defect(before, &after, &events)
            {
                let is_hidden = matches!(&defect, Defect::Key { key, .. } if !sees_all
                    && !may_read(KeyRange::key(key.clone()))
                    && events.iter().all(|it| it.kv.key() != key));
                return Err(refusal(&home.prefix, (!is_hidden).then_some(&defect)));
            }
        }
        Ok(())
    }

    fn index(&self, image: &Image) -> Arc<Index> {
        let known = Arc::clone(&self.index.lock());
        if known.config_revision == Some(image.config_revision()) {
            return known;
        }
        let index = Arc::new(block_in_place(|| known.updated(image, &self.prefix_of)));
        *self.index.lock() = Arc::clone(&index);
        index
    }
}

fn refusal(prefix: &[u8], defect: Option<&Defect>) -> Status {
    let cause = defect.map_or_else(
        || "it does not fit the other keys; ask an administrator".to_owned(),
        Defect::to_string,
    );
    let message = format!(
        "skein: this write would break the document `{}`, which a Service reads: {cause}, or write \
         anyway with --force (over HTTP, `Skein-Force: true`)",
        printable(prefix)
    );
    with_reason(Reason::BreaksDocument, Status::failed_precondition(message))
}

impl Index {
    fn updated(&self, image: &Image, prefix_of: &PrefixOf) -> Self {
        let mut index = Self {
            config_revision: Some(image.config_revision()),
            ..Self::default()
        };
        let is_service =
            |kv: &&SharedKeyValue| kv.key().rsplit(|byte| *byte == b'/').nth(1) == Some(b"Service");
        for kv in (image.live(&KeyRange::prefix(CONFIG_PREFIX))).filter(is_service) {
            let prefix = match self.services.get(kv.key()) {
                Some((stored, prefix)) if Arc::ptr_eq(stored, kv) => prefix.clone(),
                _ => prefix_of(kv.key(), kv.value()).map(Bytes::from),
            };
            if let Some(prefix) = &prefix {
                let home = self.homes.get(prefix).cloned().unwrap_or_else(|| {
                    let prefix = prefix.clone();
                    Arc::new(Home {
                        prefix,
                        ..Home::default()
                    })
                });
                index.homes.insert(prefix.clone(), home);
            }
            index.services.insert(kv.shared_key(), (kv.clone(), prefix));
        }
        index
    }

    /// Every prefix of a Service ends in `/`.
    fn homes_of(&self, key: &[u8]) -> impl Iterator<Item = &Home> {
        let ends = (1..=key.len()).filter(|end| key[end - 1] == b'/');
        ends.filter_map(|end| self.homes.get(&key[..end]).map(Arc::as_ref))
    }
}

impl Home {
    /// The defect that `events` cause, unless the document was unreadable before them.
    fn new_defect(&self, before: &Image, after: &Image, events: &[&KeyEvent]) -> Option<Defect> {
        let size = self.size(before);
        if size.bytes > KEY_DOCUMENT_BYTES_MAX {
            return None;
        }
        let document = Document::new(before, &self.prefix, None);
        let grown = events.iter().fold(size, |size, event| size.after(event));
        let defect = if grown.bytes > KEY_DOCUMENT_BYTES_MAX {
            Defect::TooLarge
        } else {
            let mut puts = events.iter().filter(|it| !it.kv.is_tombstone());
            puts.find_map(|it| document.defect_at(after, it.kv.key()))?
        };
        self.is_readable(before, &document).then_some(defect)
    }

    fn is_readable(&self, image: &Image, document: &Document) -> bool {
        let known = self.defective_key.lock().clone();
        if known.is_some_and(|key| document.defect_at(image, &key).is_some()) {
            return false;
        }
        let range = KeyRange::prefix(self.prefix.clone());
        let Err(Defect::Key { key, .. }) = document.render(image.live(&range)) else {
            return true;
        };
        *self.defective_key.lock() = Some(key);
        false
    }

    /// Follows the changes since the last call, unless counting the keys again is less work.
    fn size(&self, image: &Image) -> Size {
        let known = *self.size.lock();
        let followed = known.and_then(|known| self.follow(known, image));
        let mut size = followed.unwrap_or_else(|| {
            let range = KeyRange::prefix(self.prefix.clone());
            image.live(&range).fold(Size::default(), Size::with)
        });
        size.revision = image.revision();
        *self.size.lock() = Some(size);
        size
    }

    fn follow(&self, known: Size, image: &Image) -> Option<Size> {
        if image.last_skip() > known.revision || image.revision() < known.revision {
            return None;
        }
        let changes = image.changes_since(known.revision).ok()?;
        let newer = changes.filter(|it| it.revision > known.revision);
        let mut events = newer.flat_map(|it| &it.events);
        let own =
            (events.by_ref().take(known.keys)).filter(|it| it.kv.key().starts_with(&self.prefix));
        let size = own.fold(known, Size::after);
        events.next().is_none().then_some(size)
    }
}

impl Size {
    fn with(mut self, kv: &SharedKeyValue) -> Self {
        self.keys += 1;
        self.bytes += size_of_key(kv);
        self
    }

    fn after(mut self, event: &KeyEvent) -> Self {
        if !event.kv.is_tombstone() {
            self = self.with(&event.kv);
        }
        if let Some(previous) = &event.prev {
            self.keys = self.keys.saturating_sub(1);
            self.bytes = self.bytes.saturating_sub(size_of_key(previous));
        }
        self
    }
}
