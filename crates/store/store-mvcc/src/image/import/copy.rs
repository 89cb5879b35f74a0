//! Adds the source's keys, events and leases to the copy.
//!
//! Everything is checked against what the copy already has, because reads of earlier revisions rely
//! on unbroken chains of versions. That also reveals most events that an importer has missed.

use super::{COUNTER_MAX, Import, is_reserved, printable};
use crate::command::import::{ImportedChanges, ImportedLease};
use crate::error::ImportError;
use crate::image::Image;
use crate::image::edit::Edit;
use crate::key_value::KeyValue;
use crate::lease::{LEASE_TTL_MAX, Lease};
use crate::stored::SharedKeyValue;

/// The most revisions without events that one step adds to the history. A longer gap ends the
/// history instead.
const EMPTY_REVISIONS_MAX: i64 = 10_000;

/// The seconds that the owner of a lease has to reconnect after the cut-over, unless the TTL is
/// shorter.
const LEASE_GRACE: i64 = 60;

impl Import {
    pub(super) fn with_keys(mut self, kvs: &[KeyValue]) -> Result<Self, ImportError> {
        if self.meta.is_following {
            return Err(ImportError::invalid("keys cannot follow changes"));
        }
        if !kvs.is_sorted_by(|left, right| left.key < right.key) {
            return Err(ImportError::invalid("the keys are not in ascending order"));
        }
        for kv in kvs {
            check_key(&kv.key)?;
            let is_possible = (1..=COUNTER_MAX).contains(&kv.version)
                && (1..=kv.mod_revision).contains(&kv.create_revision)
                && kv.mod_revision <= self.meta.base_revision;
            if !is_possible {
                return Err(key_error(&kv.key, "has impossible revisions"));
            }
            if self.last_key().is_some_and(|last| *kv.key <= *last) {
                continue;
            }
            // etcd does not reveal sub-revisions. Below the history they only have to be unique.
            let sub = u32::try_from(self.copy.len());
            let sub = sub.map_err(|_| ImportError::invalid("there are too many keys"))?;
            self.copy.insert_base(detached(kv, sub));
        }
        Ok(self)
    }

    pub(super) fn with_changes(mut self, changes: &ImportedChanges) -> Result<Self, ImportError> {
        let &ImportedChanges {
            after,
            ref events,
            through,
        } = changes;
        if after > self.meta.revision {
            return Err(ImportError::invalid(format!(
                "the changes follow revision {after}, but the copy is at {}",
                self.meta.revision
            )));
        }
        let is_in_range = |kv: &KeyValue| after < kv.mod_revision && kv.mod_revision <= through + 1;
        let is_ordered = (after..=COUNTER_MAX).contains(&through)
            && events.is_sorted_by_key(|kv| kv.mod_revision)
            && events.iter().all(is_in_range);
        if !is_ordered {
            return Err(ImportError::invalid("the revisions are out of order"));
        }
        let mut empty_left = EMPTY_REVISIONS_MAX;
        for events in events.chunk_by(|left, right| left.mod_revision == right.mod_revision) {
            let revision = events[0].mod_revision;
            if revision > self.meta.revision {
                self.pad_to(revision - 1, &mut empty_left);
                self.add_events(revision, events)?;
            }
        }
        self.pad_to(through, &mut empty_left);
        self.meta.revision = self.meta.revision.max(through);
        self.meta.is_following = true;
        Ok(self)
    }

    /// Passes the revisions in which the source changed only keys that are not imported.
    fn pad_to(&mut self, revision: i64, empty_left: &mut i64) {
        let gap = revision.saturating_sub(self.copy.revision());
        if gap > *empty_left {
            self.copy.skip_to(revision);
            return;
        }
        for _ in 0..gap {
            self.copy.write_import_record(String::new());
            *empty_left -= 1;
        }
    }

    /// Adds a revision, or continues the last one.
    fn add_events(&mut self, revision: i64, events: &[KeyValue]) -> Result<(), ImportError> {
        let is_continued = revision == self.copy.revision();
        let mut edit = match is_continued {
            true => Edit::reopen(&mut self.copy),
            false => Edit::begin(&mut self.copy),
        };
        for kv in events {
            check_key(&kv.key)?;
            let current = edit.get(&kv.key);
            let is_applied = match current {
                Some(current) => current.mod_revision == revision,
                None => kv.is_tombstone(),
            };
            if is_applied && is_continued {
                continue;
            }
            let successor = current.map_or((revision, 1), |current| {
                (current.create_revision, current.version + 1)
            });
            if is_applied || !kv.is_tombstone() && (kv.create_revision, kv.version) != successor {
                let problem = format!("has a change at revision {revision} that follows a gap");
                return Err(key_error(&kv.key, &problem));
            }
            match kv.is_tombstone() {
                true => edit.delete_key(&kv.key),
                false => edit.replace(detached(kv, edit.next_sub())),
            }
        }
        edit.commit();
        Ok(())
    }

    /// `store` has the leases whose ids are taken.
    pub(super) fn with_leases(
        mut self,
        leases: &[ImportedLease],
        removed: &[i64],
        store: &Image,
    ) -> Result<Self, ImportError> {
        for id in removed {
            self.copy.leases.remove(*id);
        }
        for &ImportedLease { id, ttl, remaining } in leases {
            if id == 0 || !(1..=LEASE_TTL_MAX).contains(&ttl) {
                let problem = format!("lease {id:x} has an invalid id or TTL");
                return Err(ImportError::invalid(problem));
            }
            if store.lease(id).is_some() {
                return Err(ImportError::Exists(format!("lease {id:x}")));
            }
            let seconds = remaining.max(LEASE_GRACE).min(ttl);
            self.copy.leases.set(Lease {
                expires_at_ms: seconds.unsigned_abs() * 1_000,
                id,
                ttl,
            });
        }
        Ok(self)
    }
}

/// Copies a key-value, so that the store does not pin the request's buffer.
fn detached(kv: &KeyValue, sub: u32) -> SharedKeyValue {
    KeyValue { sub, ..kv.clone() }.detach()
}

fn check_key(key: &[u8]) -> Result<(), ImportError> {
    match key {
        [] => Err(ImportError::invalid("a key is empty")),
        _ if is_reserved(key) => Err(key_error(key, "is reserved for Skein")),
        _ => Ok(()),
    }
}

fn key_error(key: &[u8], problem: &str) -> ImportError {
    ImportError::invalid(format!("the key `{}` {problem}", printable(key)))
}
