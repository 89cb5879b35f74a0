//! Imports another store's data, with its revisions.
//!
//! The data is collected in a second image, the *copy*, which no client reads. Meanwhile the store
//! refuses writes, so its revision stands at some `S`. The cut-over moves the store's own keys into
//! the copy, which then replaces the store in one step.
//!
//! Two histories cannot share revision numbers, so the cut-over compacts to at least `S + 2`: every
//! watcher of the old store, even one that was up to date, is told so. What remains of the history
//! is the source's, without gaps.

mod accounts;
mod copy;

use std::sync::Arc;

use model::RESERVED_PREFIX;

use crate::auth::Caller;
use crate::command::import::{ImportOp, ImportStep};
use crate::command::{Command, Op, PutOp, TxnOp};
use crate::config_history::IMPORT_KEY;
use crate::error::{CommandError, ImportError, RebuildError, printable};
use crate::image::Image;
use crate::image::builder::ImageBuilder;
use crate::image::edit::Edit;
use crate::key_range::{KeyRange, RangeEnd};
use crate::key_value::KeyValue;
use crate::lease::Lease;

/// The first key after those below [`RESERVED_PREFIX`].
const RESERVED_END: &[u8] = b"/skein0";

/// The highest revision or version that is imported, which leaves room to count on.
const COUNTER_MAX: i64 = 1 << 62;

/// An unfinished import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    meta: ImportMeta,
    /// Its lease clock reads 0. Its keys may be attached to leases that it does not have yet, and
    /// its compact revision is in the future while it has no history.
    copy: Image,
}

/// The position of an unfinished import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportMeta {
    /// The session that may continue the import.
    pub session: u64,
    /// The source's cluster id.
    pub source_id: u64,
    /// The source's revision at which the keys were read.
    pub base_revision: i64,
    /// The source's last revision that the copy has completely.
    pub revision: i64,
    /// Whether changes have been applied, so that no more keys are accepted.
    pub is_following: bool,
}

/// The latest import that was finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FinishedImport {
    /// The session that finished it.
    pub session: u64,
    /// The revision of the cut-over.
    pub revision: i64,
}

impl Import {
    /// Rebuilds an import from its position and the contents of [`Import::copy`].
    ///
    /// # Errors
    /// Revisions are missing.
    pub fn rebuild(meta: ImportMeta, copy: ImageBuilder) -> Result<Self, RebuildError> {
        let copy = copy.finish_revisions()?;
        let is_bounded = (1..=COUNTER_MAX).contains(&meta.revision);
        if !is_bounded || !(meta.revision..=meta.revision + 1).contains(&copy.revision()) {
            let revision = meta.revision;
            return Err(RebuildError::Missing { revision });
        }
        Ok(Self { meta, copy })
    }

    /// How far the import is.
    pub fn meta(&self) -> ImportMeta {
        self.meta
    }

    /// What has been imported so far. Its only key below `/skein/` is a hidden one.
    pub fn copy(&self) -> &Image {
        &self.copy
    }

    /// The greatest key in the copy.
    pub fn last_key(&self) -> Option<&[u8]> {
        self.copy.live.last().map(|kv| kv.key())
    }

    fn begin(session: u64, source_id: u64, base_revision: i64) -> Result<Self, ImportError> {
        if !(1..=COUNTER_MAX).contains(&base_revision) {
            return Err(ImportError::invalid("the base revision is out of range"));
        }
        let mut copy = Image::default();
        copy.skip_to(base_revision);
        let meta = ImportMeta {
            session,
            source_id,
            base_revision,
            revision: base_revision,
            is_following: false,
        };
        Ok(Self { meta, copy })
    }
}

impl Image {
    /// The unfinished import, if there is one.
    pub fn import(&self) -> Option<&Import> {
        self.import.as_deref()
    }

    /// The same image with another unfinished import, or none.
    #[must_use]
    pub fn with_import(self, import: Option<Import>) -> Self {
        let import = import.map(Arc::new);
        Self { import, ..self }
    }

    /// The latest cut-over. An image does not continue the history of one from before it.
    pub fn finished_import(&self) -> Option<FinishedImport> {
        let record = self.get(IMPORT_KEY.as_bytes())?;
        Some(FinishedImport {
            session: str::from_utf8(record.value()).ok()?.parse().ok()?,
            revision: record.mod_revision,
        })
    }

    /// Checks that no import holds back `command`.
    ///
    /// # Errors
    /// [`CommandError::Importing`].
    pub fn check_writable(&self, caller: &Caller, command: &Command) -> Result<(), CommandError> {
        let is_allowed = match command {
            _ if self.import.is_none() => true,
            Command::Import(_) | Command::KeepAlive(_) => true,
            Command::SetClusterVersion(op) => !op.downgrade,
            // Skein's own compactions apply to the copy.
            Command::Compact { .. } => *caller == Caller::Internal,
            Command::Put(_)
            | Command::Delete(_)
            | Command::Txn(_)
            | Command::Grant(_)
            | Command::Revoke { .. }
            | Command::Tick(_)
            | Command::Auth(_) => false,
        };
        is_allowed.then_some(()).ok_or(CommandError::Importing)
    }

    /// Checks that no import is about to add keys to `range`. A client would conclude that they do
    /// not exist.
    ///
    /// # Errors
    /// [`CommandError::Importing`].
    pub fn check_readable(&self, range: &KeyRange) -> Result<(), CommandError> {
        let ends_within = || match range.end() {
            RangeEnd::Only => true,
            RangeEnd::Before(end) => &end[..] <= RESERVED_END,
            RangeEnd::Unbounded => false,
        };
        let is_allowed = self.import.is_none() || is_reserved(range.start()) && ends_within();
        is_allowed.then_some(()).ok_or(CommandError::Importing)
    }

    /// Like [`Image::check_readable`], for the compares and ranges of both branches.
    pub(crate) fn check_readable_txn(&self, txn: &TxnOp) -> Result<(), CommandError> {
        if self.import.is_none() {
            return Ok(());
        }
        let mut compares = txn.compares.iter();
        compares.try_for_each(|compare| self.check_readable(&compare.range))?;
        txn.ops().try_for_each(|op| match op {
            Op::Range(range) => self.check_readable(&range.range),
            Op::Txn(inner) => self.check_readable_txn(inner),
            Op::Put(_) | Op::Delete(_) => Ok(()),
        })
    }

    /// Compacts the copy while there is one, and otherwise the store.
    pub(crate) fn compact_newest(&mut self, to: i64) -> Result<(), CommandError> {
        match self.import.as_mut().map(Arc::make_mut) {
            None => self.compact(to),
            // A revision that has arrived only in part needs its previous values.
            Some(Import { meta, .. }) if to > meta.revision => Err(CommandError::FutureRevision {
                revision: meta.revision,
            }),
            Some(import) => import.copy.compact(to),
        }
    }

    /// Applies a step. It works on a clone of the import, so a step that fails changes nothing.
    pub(crate) fn apply_import(&mut self, op: &ImportOp) -> Result<(), ImportError> {
        let session = op.session;
        let current = self.import().filter(|it| it.meta.session == session);
        let current = current.cloned().ok_or(ImportError::SessionEnded);
        let next = match &op.step {
            ImportStep::Abort => None,
            _ if session == 0 => return Err(ImportError::invalid("the session is 0")),
            ImportStep::Begin { .. } | ImportStep::Resume { .. } if current.is_ok() => current.ok(),
            ImportStep::Begin {
                source_id,
                base_revision,
            } => {
                self.check_can_begin()?;
                Some(Import::begin(session, *source_id, *base_revision)?)
            }
            ImportStep::Resume { source_id } => {
                let mut import = self.import().cloned().ok_or(ImportError::SessionEnded)?;
                if import.meta.source_id != *source_id {
                    return Err(ImportError::OtherSource);
                }
                import.meta.session = session;
                Some(import)
            }
            ImportStep::Keys(kvs) => Some(current?.with_keys(kvs)?),
            ImportStep::Changes(changes) => Some(current?.with_changes(changes)?),
            ImportStep::Leases { leases, removed } => {
                Some(current?.with_leases(leases, removed, self)?)
            }
            ImportStep::Accounts { roles, users } => {
                let Import { meta, copy } = current?;
                let copy = copy.with_auth(accounts::collect(roles, users, &self.auth)?);
                Some(Import { meta, copy })
            }
            ImportStep::Finish { revision } => {
                if self.finished_import().map(|it| it.session) != Some(session) || current.is_ok() {
                    *self = self.cut_over(&current?, *revision)?;
                }
                return Ok(());
            }
        };
        self.import = next.map(Arc::new);
        Ok(())
    }

    fn check_can_begin(&self) -> Result<(), ImportError> {
        if !self.rules().allows_imports {
            return Err(ImportError::invalid("the cluster version is too old"));
        }
        // The reserved keys are contiguous, so any other key is before or after all of them.
        let ends = [self.live.values().next(), self.live.last()];
        match ends.into_iter().flatten().find(|kv| !is_reserved(kv.key())) {
            Some(kv) => Err(ImportError::NotEmpty(printable(kv.key()))),
            None => Ok(()),
        }
    }

    /// The image that has both the copy and this store's own keys, leases and users.
    fn cut_over(&self, import: &Import, revision: i64) -> Result<Self, ImportError> {
        let Import { meta, copy } = import;
        if revision != meta.revision || revision != copy.revision() {
            return Err(ImportError::invalid(format!(
                "the copy is not at the end of revision {revision}"
            )));
        }
        if let Some(id) = copy.leases.missing() {
            return Err(ImportError::invalid(format!(
                "keys are attached to lease {id:x}, which was not copied"
            )));
        }
        let mut merged = copy.clone();
        let own_revision = self.revision();
        if revision <= own_revision {
            merged.skip_to(own_revision + 1);
        }
        merged.write_import_record(meta.session.to_string());
        merged.discard_history(merged.compact_revision().max(own_revision + 2));

        // The backend stores a version under its revision and sub-revision, and both stores have
        // used the same revisions. The copy counts sub-revisions upwards, so these count downwards.
        let own_keys = self
            .live
            .values()
            .filter(|kv| kv.key() != IMPORT_KEY.as_bytes());
        for (kv, sub) in own_keys.zip((0..=u32::MAX).rev()) {
            let kv = kv.unpack();
            merged.insert_base(KeyValue { sub, ..kv }.into());
        }
        let clock_ms = self.meta.lease_clock_ms;
        let imported = copy.leases().map(|lease| Lease {
            expires_at_ms: lease.expires_at_ms.saturating_add(clock_ms),
            ..*lease
        });
        for lease in imported.chain(self.leases().copied()) {
            merged.leases.set(lease);
        }
        merged.key_history = self.key_history.after_import();
        merged.auth = self.auth.clone();
        merged.auth.add_all(&copy.auth);
        merged.meta.config_revision = self.meta.config_revision;
        merged.meta.version = self.meta.version;
        merged.meta.lease_clock_ms = clock_ms;
        Ok(merged)
    }

    /// Moves on to `revision`, and discards all history, since it can have no gaps.
    fn skip_to(&mut self, revision: i64) {
        self.discard_history(revision + 1);
        self.meta.revision = revision;
    }

    /// Creates a revision whose only event is hidden from clients.
    fn write_import_record(&mut self, value: String) {
        let mut edit = Edit::begin(self);
        edit.put(&PutOp::new(IMPORT_KEY, value));
        edit.commit();
    }
}

fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(RESERVED_PREFIX.as_bytes())
}
