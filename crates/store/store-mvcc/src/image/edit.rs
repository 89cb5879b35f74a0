//! Applies the puts and deletes of one revision to an image.
//!
//! Key-values change immediately, and the revision on `commit`. An edit without changes creates no
//! revision. Edits cannot fail, because commands are validated first.

mod history;

use std::slice;

use bytes::Bytes;
use model::{ALARM_PREFIX, CONFIG_PREFIX, ConfigRevision};
use smallvec::SmallVec;

use crate::changes::{Changes, KeyEvent};
use crate::command::history::HistoryOp;
use crate::command::response::{DeleteResult, PutResult, RangeResult, Response, TxnResult};
use crate::command::{DeleteOp, Op, PutOp, RangeOp, TxnOp};
use crate::config_history;
use crate::image::{Image, KeyAt, query};
use crate::key_value::{KeyValue, KeyValueId};
use crate::stored::SharedKeyValue;

/// A revision being built.
pub(crate) struct Edit<'a> {
    image: &'a mut Image,
    /// The revision that `commit` creates.
    revision: i64,
    events: SmallVec<KeyEvent, 1>,
    history: Option<&'a HistoryOp>,
    /// The revision makes a version of the config history.
    is_version: bool,
}

impl<'a> Edit<'a> {
    pub(crate) fn begin(image: &'a mut Image) -> Self {
        Self::with_history(image, None)
    }

    /// Begins a revision for a proposal that may be [recorded](Self::record).
    pub(crate) fn with_history(image: &'a mut Image, history: Option<&'a HistoryOp>) -> Self {
        let revision = image.meta.revision + 1;
        Self {
            image,
            revision,
            events: SmallVec::new(),
            history,
            is_version: false,
        }
    }

    /// Continues the newest revision, which must be in the history and must not change config.
    pub(crate) fn reopen(image: &'a mut Image) -> Self {
        let newest = image.history.pop_back();
        let newest = newest.expect("the newest revision is in the history");
        image.resident_bytes -= newest.resident_bytes();
        image.meta.revision -= 1;
        Self {
            events: newest.events.iter().cloned().collect(),
            ..Self::begin(image)
        }
    }

    /// The current version of `key`, which may be from this revision.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&SharedKeyValue> {
        self.image.get(key)
    }

    fn changes_config(&self) -> bool {
        let in_config = |change: &KeyEvent| change.kv.key().starts_with(CONFIG_PREFIX.as_bytes());
        self.is_version || self.events.iter().any(in_config)
    }

    /// Creates the revision, unless nothing changed.
    pub(crate) fn commit(self) {
        if self.events.is_empty() {
            return;
        }
        let config_changed = self.changes_config();
        let changes = Changes {
            revision: self.revision,
            events: self.events.into_iter().collect(),
        };
        self.image.resident_bytes += changes.resident_bytes();
        self.image.history.push_back(changes);
        self.image.meta.revision = self.revision;
        if config_changed {
            let ConfigRevision(count) = self.image.meta.config_revision;
            self.image.meta.config_revision = ConfigRevision(count + 1);
        }
    }

    pub(crate) fn put(&mut self, op: &PutOp) -> PutResult {
        let (id, mut written) = (self.next_id(), None);
        let prev = self.image.live.update(&op.key, |current| {
            let mut kv = successor(current, op.key.clone(), id);
            kv.lease = match current {
                Some(current) if op.ignore_lease => current.lease,
                _ => op.lease,
            };
            let kv = match current {
                Some(current) if op.ignore_value => {
                    let KeyValue { key, value, .. } = current.unpack();
                    KeyValue { key, value, ..kv }.into()
                }
                _ => {
                    kv.value = op.value.clone();
                    kv.detach()
                }
            };
            written.insert(kv).clone()
        });
        self.add_event(written.expect("the tree asks for the version"), prev);
        let event = self.events.last().filter(|_| op.prev_kv);
        PutResult {
            prev: event.and_then(|event| event.prev.clone()),
        }
    }

    pub(crate) fn delete(&mut self, op: &DeleteOp) -> DeleteResult {
        let mut matching: Vec<SharedKeyValue> = self.image.live(&op.range).cloned().collect();
        if self.history.is_some() {
            matching.retain(|kv| !config_history::is_protected(kv.key()));
        }
        for kv in &matching {
            self.delete_key(kv.key());
        }
        let deleted = matching.len();
        DeleteResult {
            deleted,
            prev: if op.prev_kv { matching } else { Vec::new() },
        }
    }

    /// Deletes a key that exists.
    pub(crate) fn delete_key(&mut self, key: &[u8]) {
        let (mod_revision, sub) = (self.revision, self.next_sub());
        self.replace(SharedKeyValue::from(KeyValue {
            key: Bytes::copy_from_slice(key),
            mod_revision,
            sub,
            ..KeyValue::default()
        }));
    }

    pub(crate) fn range(&self, op: &RangeOp) -> RangeResult {
        query::run(self.image, op, &self.events)
    }

    /// Runs the branch of `txn` that `path` selects. `path` has one entry per transaction,
    /// outermost first, in operation order. Stops with `None` once its ranges have returned more than
    /// `budget` bytes.
    pub(crate) fn txn(
        &mut self,
        txn: &TxnOp,
        path: &mut slice::Iter<'_, bool>,
        budget: &mut u64,
    ) -> Option<TxnResult> {
        let succeeded = *path
            .next()
            .expect("the path was planned from this transaction");
        let ops = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            responses.push(match op {
                Op::Range(range) => {
                    let result = self.range(range);
                    *budget = budget
                        .checked_sub(result.kvs.iter().map(|kv| kv.resident_bytes()).sum())?;
                    Response::Range(result)
                }
                Op::Put(put) => Response::Put(self.put(put)),
                Op::Delete(delete) => Response::Delete(self.delete(delete)),
                Op::Txn(inner) => Response::Txn(self.txn(inner, path, budget)?),
            });
        }
        Some(TxnResult {
            succeeded,
            responses,
        })
    }

    /// Makes `kv` the current version of its key. At or below the compact revision, which only
    /// happens in a rebuild, it is not indexed as a tombstone or milestone, because earlier
    /// versions are unreadable.
    pub(crate) fn replace(&mut self, kv: SharedKeyValue) {
        let prev = match kv.is_tombstone() {
            true => self.image.live.remove(kv.key()),
            false => self.image.live.insert(&kv),
        };
        self.add_event(kv, prev);
    }

    /// Updates everything but the live keys, in which `kv` has replaced `prev`.
    fn add_event(&mut self, kv: SharedKeyValue, prev: Option<SharedKeyValue>) {
        let image = &mut *self.image;
        image.resident_bytes += kv.resident_bytes();
        if !kv.is_tombstone() {
            image.live_bytes += kv.resident_bytes();
        }
        if kv.key().starts_with(ALARM_PREFIX.as_bytes()) {
            image.alarm_keys += usize::from(!kv.is_tombstone());
            image.alarm_keys -= usize::from(prev.is_some());
        }
        if self.revision > image.meta.compact_revision {
            if kv.is_tombstone() {
                let created = prev.as_ref().map_or(self.revision, |it| it.create_revision);
                image.tombstones.insert_tombstone(&kv, created);
            } else if kv.is_milestone() {
                image.milestones.insert(KeyAt::of(&kv), kv.clone());
            }
        }
        image.live_bytes -= prev.as_ref().map_or(0, |prev| prev.resident_bytes());
        let old_lease = prev.as_ref().map_or(0, |prev| prev.lease);
        if old_lease != kv.lease {
            if old_lease != 0 {
                image.leases.detach(old_lease, &kv.shared_key());
            }
            if kv.lease != 0 {
                image.leases.attach(kv.lease, kv.key());
            }
        }
        self.events.push(KeyEvent { kv, prev });
    }

    fn next_id(&self) -> KeyValueId {
        KeyValueId {
            revision: self.revision,
            sub: self.next_sub(),
        }
    }

    pub(crate) fn next_sub(&self) -> u32 {
        u32::try_from(self.events.len()).expect("a revision has fewer than 2^32 events")
    }
}

/// The version of `key` that follows `current`, without a value or a lease.
fn successor(current: Option<&SharedKeyValue>, key: Bytes, id: KeyValueId) -> KeyValue {
    let (create_revision, version) = match current {
        Some(kv) => (kv.create_revision, kv.version + 1),
        None => (id.revision, 1),
    };
    KeyValue {
        key,
        create_revision,
        mod_revision: id.revision,
        version,
        sub: id.sub,
        ..KeyValue::default()
    }
}
