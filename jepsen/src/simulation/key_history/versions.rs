//! The model of a prefix's history: a list of all versions, which forgets nothing.

use std::collections::BTreeMap;

use anyhow::ensure;
use bytes::Bytes;
use store_api::keyspb::content::State;
use store_api::keyspb::{Change, Content};

/// The policy's `versions`. It is low, so that most keys exceed it.
pub(super) const KEPT: usize = 3;

#[derive(Debug)]
struct Version {
    revision: i64,
    /// `None` for a delete.
    value: Option<Bytes>,
}

/// Each key's versions, newest first.
#[derive(Debug, Default)]
pub(super) struct Versions(BTreeMap<Bytes, Vec<Version>>);

impl Versions {
    /// Deleting a missing key makes no version, and neither does repeating a value.
    pub(super) fn record(&mut self, revision: i64, key: Bytes, value: Option<Bytes>) {
        let versions = self.0.entry(key).or_default();
        if value.as_ref() != versions.first().and_then(|it| it.value.as_ref()) {
            versions.insert(0, Version { revision, value });
        }
    }

    pub(super) fn state_at(&self, revision: i64) -> BTreeMap<Bytes, Bytes> {
        let entries = self.0.iter().filter_map(|(key, versions)| {
            let version = versions.iter().find(|it| it.revision <= revision)?;
            Some((key.clone(), version.value.clone()?))
        });
        entries.collect()
    }

    /// Whether the policy keeps the state of `key` at `revision`.
    pub(super) fn is_kept(&self, key: &Bytes, revision: i64) -> bool {
        let oldest = self.0.get(key).and_then(|versions| versions.get(KEPT));
        oldest.is_none_or(|it| it.revision <= revision)
    }

    /// Each key must have its newest versions, without a gap. Until a compaction, these may be
    /// more than the policy keeps.
    pub(super) fn check(&self, changes: &[Change]) -> anyhow::Result<()> {
        ensure!(
            changes.is_sorted_by_key(|it| (-it.revision, it.key.clone()))
                && changes.iter().all(|it| self.0.contains_key(&it.key)),
            "the history is out of order, or has other keys: {changes:?}"
        );
        for (key, versions) in &self.0 {
            let listed: Vec<_> = changes.iter().filter(|it| it.key == *key).collect();
            let is_right = |index: usize| {
                let change = listed[index];
                let is_cut = index >= KEPT
                    && index + 1 == listed.len()
                    && change
                        .before
                        .as_ref()
                        .is_none_or(|it| it.state() == State::Unknown);
                change.revision == versions[index].revision
                    && change.after == Some(content(versions.get(index)))
                    && (is_cut || change.before == Some(content(versions.get(index + 1))))
                    && (index > KEPT || (change.time_ms > 0 && !change.author.is_empty()))
            };
            let lengths = versions.len().min(KEPT + 1)..=versions.len();
            ensure!(
                lengths.contains(&listed.len()) && (0..listed.len()).all(is_right),
                "{key:?} had {versions:?}, but its history is {listed:?}"
            );
        }
        Ok(())
    }
}

fn content(version: Option<&Version>) -> Content {
    let (state, value) = match version.and_then(|it| it.value.clone()) {
        Some(value) => (State::Value, value),
        None => (State::Absent, Bytes::new()),
    };
    Content {
        state: state.into(),
        value,
    }
}
