//! Plans which versions to drop when the key history exceeds its space.
//!
//! Each step takes the largest policy, finds the part of its prefix that uses most of that, and drops
//! at most the older half of this part. So a flood loses its history before its neighbours do.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::retention::{SPLITS_MAX, replacements};
use super::{KeyHistory, Versions};
use crate::command::keys::KeysOp;
use crate::key_range::KeyRange;
use crate::prefixes::common_prefix;

/// A part's prefix is at most this much longer than its policy's.
const PART_BYTES_MAX: usize = 256;
/// The total length of the keys that one operation spares.
const SPARED_BYTES_MAX: usize = 512 << 10;

/// One step towards a smaller history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shrinking {
    /// What to propose.
    pub op: KeysOp,
    /// The prefix of the policy that loses versions.
    pub policy_prefix: Bytes,
    /// That, or a longer prefix that ends in a slash. No key outside it loses versions.
    pub prefix: Bytes,
}

struct Entry<'a> {
    key: &'a Bytes,
    versions: &'a Versions,
    bytes: u64,
}

impl KeyHistory {
    /// Plans the next step, if the history is larger than `target` bytes. A policy that has no more
    /// than an equal share of those loses nothing.
    pub fn plan_shrinking(&self, target: u64) -> Option<Shrinking> {
        let excess = self.bytes.checked_sub(target).filter(|it| *it > 0)?;
        let owner_of = |key: &[u8]| Some(&self.owner_of(key)?.prefix);
        let mut sizes = BTreeMap::new();
        for (key, versions) in &self.keys {
            *sizes.entry(owner_of(key)?).or_insert(0) += Entry::new(key, versions).bytes;
        }
        let (&owner, size) = sizes.iter().max_by_key(|(_, size)| **size)?;
        self.plan_shrinking_by(owner, excess.min(size - target / sizes.len() as u64))
    }

    /// The size of the history that the policy with the prefix `owner` keeps. It takes a scan.
    pub fn bytes_of(&self, owner: &Bytes) -> u64 {
        self.entries_of(owner).map(|it| it.bytes).sum()
    }

    /// Plans the next step towards dropping `excess` bytes of that history.
    pub fn plan_shrinking_by(&self, owner: &Bytes, excess: u64) -> Option<Shrinking> {
        let mut entries = Vec::from_iter(self.entries_of(owner));
        let prefix = self.part_to_shrink(owner, &entries);
        entries.retain(|it| it.key.starts_with(&prefix));
        let mut bytes = excess.min(total(&entries).div_ceil(2));
        let spared = established_keys(&mut entries, bytes);
        entries.retain(|it| !spared.contains(it.key));
        let changes = |keeps_current| {
            (entries.iter()).flat_map(move |it| replacements(it.key, it.versions, keeps_current))
        };
        // Current values stay, unless they are most of the part, as in a flood of new keys.
        let earlier: u64 = changes(true).map(|(_, freed)| freed).sum();
        let keeps_current = 2 * earlier >= total(&entries);
        if keeps_current {
            bytes = bytes.min(earlier);
        }
        let mut changes = Vec::from_iter(changes(keeps_current));
        changes.sort_unstable();
        let (through, _) = changes.into_iter().find(|(_, freed)| {
            bytes = bytes.saturating_sub(*freed);
            bytes == 0
        })?;
        Some(Shrinking {
            policy_prefix: owner.clone(),
            prefix: prefix.slice(..directory_end(&prefix).max(owner.len())),
            op: KeysOp::Evict {
                prefix,
                through,
                spared,
                keeps_current,
            },
        })
    }

    fn entries_of(&self, owner: &Bytes) -> impl Iterator<Item = Entry<'_>> {
        let keys = self.range(KeyRange::prefix(owner.clone()));
        keys.filter(move |(key, _)| self.owner_of(key).is_some_and(|it| it.prefix == *owner))
            .map(|(key, versions)| Entry::new(key, versions))
    }

    /// Follows the largest branch of the keys' names for as long as it has a third of the bytes.
    fn part_to_shrink(&self, owner: &Bytes, mut entries: &[Entry<'_>]) -> Bytes {
        let mut part: &[u8] = owner;
        while let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            part = common_prefix(first.key, last.key);
            let branches = entries.chunk_by(|a, b| a.key.get(part.len()) == b.key.get(part.len()));
            entries = branches
                .max_by_key(|it| total(it))
                .filter(|it| it.len() < entries.len() && 3 * total(it) >= total(entries))
                .unwrap_or_default();
        }
        part = &part[..part.len().min(owner.len() + PART_BYTES_MAX)];
        // Names that differ from one step to the next must not use up the splits.
        let start = directory_end(part).max(owner.len());
        let name = part[start..].iter().take_while(|it| !it.is_ascii_digit());
        let has_splits_left = self.splits_of(owner).count() < SPLITS_MAX / 2;
        Bytes::copy_from_slice(&part[..start + if has_splits_left { name.count() } else { 0 }])
    }
}

impl<'a> Entry<'a> {
    fn new(key: &'a Bytes, versions: &'a Versions) -> Self {
        Self {
            key,
            versions,
            bytes: versions.iter().map(|it| it.bytes(key)).sum(),
        }
    }
}

fn total(entries: &[Entry<'_>]) -> u64 {
    entries.iter().map(|it| it.bytes).sum()
}

fn directory_end(prefix: &[u8]) -> usize {
    let slash = prefix.iter().rposition(|byte| *byte == b'/');
    slash.map_or(0, |index| index + 1)
}

/// The oldest keys with a small history, up to half of what remains after `dropped` bytes. A flood
/// may share its prefix with other keys, but they were there first.
fn established_keys(entries: &mut [Entry<'_>], dropped: u64) -> BTreeSet<Bytes> {
    let (mut space, mut key_space) = ((total(entries) - dropped) / 2, SPARED_BYTES_MAX);
    let largest = space / 2;
    entries.sort_by_cached_key(|entry| {
        let mut revisions = entry.versions.iter().map(|it| it.since.revision);
        revisions.find(|it| *it > 0)
    });
    let small = entries.iter().filter(|it| it.bytes <= largest);
    let fitting = small.map_while(|entry| {
        space = space.checked_sub(entry.bytes)?;
        key_space = key_space.checked_sub(entry.key.len())?;
        Some(entry.key.clone())
    });
    fitting.collect()
}
