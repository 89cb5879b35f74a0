//! Removes versions from the key history. The leader plans that, because it has the clock and the
//! quota, and every member applies the plan.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use model::SERVICE_KEYS_PREFIX;

use super::{Content, HistoryScope, KeyHistory, Versions};
use crate::command::keys::{KeysOp, Moment};
use crate::key_range::KeyRange;
use crate::legacy::Rules;

/// The most splits of one policy. Beyond that, the oldest one raises the start of its outer scope.
pub(super) const SPLITS_MAX: usize = 32;

impl KeyHistory {
    /// The moments at which the versions of a scope were replaced, in no particular order.
    pub fn replaced_at(&self, scope: &HistoryScope) -> impl Iterator<Item = Moment> {
        let lists = self.in_scope(&scope.prefix);
        lists.flat_map(|(_, versions)| versions.iter().skip(1).map(|it| it.since))
    }

    /// Plans to drop the versions of a scope that were replaced by `time_ms`, if there are any.
    pub fn plan_expiry(&self, scope: &HistoryScope, time_ms: u64) -> Option<KeysOp> {
        let moments = || self.replaced_at(scope);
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

    pub(crate) fn apply(&mut self, op: &KeysOp, rules: Rules) {
        match op {
            KeysOp::Expect(_) => {}
            KeysOp::Erase { key, revisions } => self.erase(key, revisions),
            KeysOp::Evict {
                prefix,
                through,
                spared,
                keeps_current,
            } if rules.evicts => self.evict(prefix, *through, spared, *keeps_current),
            KeysOp::Trim { prefix, through }
            | KeysOp::Evict {
                prefix, through, ..
            } => self.trim(prefix, *through, rules.evicts),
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

    /// With `keeps_current`, a current value stays, for its author and time.
    fn trim(&mut self, prefix: &Bytes, through: Moment, keeps_current: bool) {
        for (key, versions) in self.clone().in_scope(prefix) {
            self.trim_key(key, versions, through, keeps_current);
        }
        self.raise_start(prefix, through);
    }

    fn trim_key(&mut self, key: &Bytes, versions: &Versions, through: Moment, keeps_current: bool) {
        let begun = versions.partition_point(|it| it.since.revision <= through.revision);
        let is_kept = begun < versions.len()
            || keeps_current && versions[begun - 1].content.value().is_some();
        let (dropped, kept) = versions.split_at(begun.saturating_sub(usize::from(is_kept)));
        self.bytes -= dropped.iter().map(|it| it.bytes(key)).sum::<u64>();
        if kept.is_empty() {
            self.keys.remove(key);
        } else if !dropped.is_empty() {
            self.keys.insert(key.clone(), Arc::new(kept.to_vec()));
        }
    }

    fn raise_start(&mut self, prefix: &Bytes, start: Moment) {
        if let Ok(index) = self.scopes.binary_search_by_key(&prefix, |it| &it.prefix) {
            let scope = &mut Arc::make_mut(&mut self.scopes)[index];
            scope.start = scope.start.max(start);
        }
    }

    /// `prefix` becomes a split, so that the rest of its policy keeps its start.
    fn evict(
        &mut self,
        prefix: &Bytes,
        through: Moment,
        spared: &BTreeSet<Bytes>,
        keeps_current: bool,
    ) {
        let before = self.clone();
        let (Some(owner), Some(scope)) = (before.owner_of(prefix), before.scope_of(prefix)) else {
            return;
        };
        for (key, versions) in before.range(KeyRange::prefix(prefix.clone())) {
            if before.owner_of(key) == Some(owner) && !spared.contains(key) {
                self.trim_key(key, versions, through, keeps_current);
            }
        }
        if let Err(index) = self.scopes.binary_search_by_key(&prefix, |it| &it.prefix) {
            Arc::make_mut(&mut self.scopes).insert(index, scope.split(prefix.clone()));
        }
        self.raise_start(prefix, through);
        for split in before.splits_of(&owner.prefix) {
            if split.prefix.starts_with(prefix) {
                self.raise_start(&split.prefix, through);
            }
        }
        while let Some((split, outer)) = self.next_merge(&owner.prefix) {
            self.raise_start(&outer, split.start);
            Arc::make_mut(&mut self.scopes).retain(|it| it.prefix != split.prefix);
        }
    }

    /// A split that is redundant or too many, and the prefix of the scope that takes its keys.
    fn next_merge(&self, owner: &Bytes) -> Option<(HistoryScope, Bytes)> {
        let is_full = self.splits_of(owner).count() > SPLITS_MAX;
        let splits = self.splits_of(owner);
        let pairs = splits.filter_map(|split| Some((split, self.outer(&split.prefix)?)));
        let (split, outer) = pairs
            .filter(|(split, outer)| is_full || split.start <= outer.start)
            .min_by_key(|(split, outer)| (split.start > outer.start, split.start))?;
        Some((split.clone(), outer.prefix.clone()))
    }

    pub(super) fn splits_of(&self, owner: &Bytes) -> impl Iterator<Item = &HistoryScope> {
        self.scopes.iter().filter(move |scope| {
            scope.prefix != owner
                && self
                    .owner_of(&scope.prefix)
                    .is_some_and(|it| it.prefix == owner)
        })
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
            let end = Moment {
                revision: i64::MAX,
                time_ms: 0,
            };
            self.trim(prefix, end, false);
        }
        Arc::make_mut(&mut self.scopes).retain(|scope| scope.prefix != prefix);
        if self.scopes.is_empty() {
            *self = Self::default();
        }
    }
}

/// Each change of a key, with the bytes that an eviction through it frees.
pub(super) fn replacements(
    key: &[u8],
    versions: &Versions,
    keeps_current: bool,
) -> impl Iterator<Item = (Moment, u64)> {
    let last = (versions.last()).filter(|it| !keeps_current || it.content.value().is_none());
    let successors = versions.iter().skip(1).chain(last);
    successors
        .zip(versions.iter())
        .map(move |(next, version)| (next.since, version.bytes(key)))
}
