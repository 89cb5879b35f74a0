//! Removes versions from the key history. The leader plans that, because it has the clock and the
//! quota, and every member applies the plan.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use model::SERVICE_KEYS_PREFIX;

use super::{Content, HistoryScope, KeyHistory, Versions};
use crate::command::keys::{KeysOp, Moment};
use crate::key_range::KeyRange;

impl KeyHistory {
    /// Plans to drop the versions of a scope that were replaced by `time_ms`, if there are any.
    pub fn plan_expiry(&self, scope: &HistoryScope, time_ms: u64) -> Option<KeysOp> {
        let moments = || self.replacements(&scope.prefix).map(|(moment, _)| moment);
        // One leader's slow clock must not expire the changes before its own.
        let first_kept = moments().filter(|it| it.time_ms > time_ms).min();
        let through = moments()
            .filter(|it| first_kept.is_none_or(|kept| *it < kept))
            .max()?;
        Some(KeysOp::Trim {
            prefix: scope.prefix.clone(),
            through,
        })
    }

    /// Plans to free `bytes`, or as many as it has, from the oldest versions of the largest scope.
    pub fn plan_shrinking(&self, mut bytes: u64) -> Option<KeysOp> {
        let size = |scope: &&HistoryScope| {
            self.replacements(&scope.prefix)
                .map(|(_, freed)| freed)
                .sum::<u64>()
        };
        let prefix = self.scopes.iter().max_by_key(size)?.prefix.clone();
        let mut replacements = Vec::from_iter(self.replacements(&prefix));
        replacements.sort_unstable();
        let enough = replacements.iter().find(|(_, freed)| {
            bytes = bytes.saturating_sub(*freed);
            bytes == 0
        });
        let (through, _) = *enough.or_else(|| replacements.last())?;
        Some(KeysOp::Trim { prefix, through })
    }

    /// Plans to drop a retired scope, or to merge it into the outer one if that loses nothing.
    pub fn plan_drop(&self, scope: &HistoryScope) -> Option<KeysOp> {
        let is_free = self
            .outer(&scope.prefix)
            .is_none_or(|outer| outer.start == scope.start);
        (is_free && scope.retired_at_ms.is_some()).then(|| KeysOp::DropScope(scope.prefix.clone()))
    }

    /// What still holds after an import, which replaces all keys but the services'.
    pub(crate) fn after_import(&self) -> Self {
        let mut kept = self.clone();
        for scope in self
            .scopes
            .iter()
            .filter(|it| !it.prefix.starts_with(SERVICE_KEYS_PREFIX.as_bytes()))
        {
            kept.remove_scope(&scope.prefix);
        }
        kept
    }

    pub(crate) fn apply(&mut self, op: &KeysOp) {
        match op {
            KeysOp::Expect(_) => {}
            KeysOp::Erase { key, revisions } => self.erase(key, revisions),
            KeysOp::Trim { prefix, through } => self.trim(prefix, *through),
            KeysOp::DropScope(prefix) => self.drop_scope(prefix),
        }
    }

    fn in_scope(&self, prefix: &Bytes) -> impl Iterator<Item = (&Bytes, &Versions)> {
        let keys = self.range(KeyRange::prefix(prefix.clone()));
        keys.filter(move |(key, _)| {
            self.scope_of(key)
                .is_some_and(|scope| scope.prefix == prefix)
        })
    }

    /// Each change in a scope, with the bytes that a trim through it frees.
    fn replacements(&self, prefix: &Bytes) -> impl Iterator<Item = (Moment, u64)> {
        self.in_scope(prefix).flat_map(|(key, versions)| {
            let successors = versions.iter().skip(1).chain(versions.last());
            successors
                .zip(versions.iter())
                .map(|(next, version)| (next.since, version.bytes(key)))
        })
    }

    fn erase(&mut self, key: &[u8], revisions: &RangeInclusive<i64>) {
        let Some(versions) = self.keys.get_mut(key) else {
            return;
        };
        for version in Arc::make_mut(versions).iter_mut().rev().skip(1) {
            if revisions.contains(&version.since.revision) && version.content.value().is_some() {
                self.bytes -= version.replace_content(Content::Erased);
            }
        }
    }

    fn trim(&mut self, prefix: &Bytes, through: Moment) {
        for (key, versions) in self.clone().in_scope(prefix) {
            let begun = versions
                .iter()
                .take_while(|it| it.since.revision <= through.revision)
                .count();
            let dropped = if begun == versions.len() {
                self.keys.remove(key);
                begun
            } else if begun > 1 {
                self.keys
                    .insert(key.clone(), Arc::new(versions[begun - 1..].to_vec()));
                begun - 1
            } else {
                continue;
            };
            self.bytes -= versions[..dropped]
                .iter()
                .map(|it| it.bytes(key))
                .sum::<u64>();
        }
        if let Some(scope) = Arc::make_mut(&mut self.scopes)
            .iter_mut()
            .find(|it| it.prefix == prefix)
        {
            scope.start = scope.start.max(through);
        }
    }

    fn outer(&self, prefix: &[u8]) -> Option<&HistoryScope> {
        self.scope_of(prefix.split_last()?.1)
    }

    fn drop_scope(&mut self, prefix: &Bytes) {
        if self
            .scopes
            .iter()
            .any(|it| it.prefix == prefix && self.plan_drop(it).is_some())
        {
            self.remove_scope(prefix);
        }
    }

    /// An outer scope takes over the versions.
    fn remove_scope(&mut self, prefix: &Bytes) {
        if self.outer(prefix).is_none() {
            self.trim(
                prefix,
                Moment {
                    revision: i64::MAX,
                    time_ms: 0,
                },
            );
        }
        Arc::make_mut(&mut self.scopes).retain(|scope| scope.prefix != prefix);
        if self.scopes.is_empty() {
            *self = Self::default();
        }
    }
}
