//! A worker's lookups, so that a busy path costs no system call and no thread switch.
//!
//! The cache holds no descriptors. Its contents count against the node's limit in `contents`.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proxy_config::compiled::{Files, Via};

use super::contents::NotHeld;
use super::error::FileError;
use super::node::{FileRequest, NodeFiles, Representation};
use super::revalidation::{Revalidator, Validity};
use super::table::Table;

/// The most lookups that found the path's own file.
const FOUND_MAX: usize = 32_768;
/// The most that found a fallback or nothing. A client can invent any number of these, so they
/// have a limit of their own.
const MISSES_MAX: usize = 4096;
/// A longer name is not cached.
const NAME_BYTES_MAX: usize = 512;
/// At this many requests that were seen once, all of them are forgotten.
const SEEN_MAX: usize = 65_536;
/// How often unused entries are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) type Lookup = Result<Rc<Representation>, FileError>;

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    /// The address of the route's settings. The entry's revalidator keeps it from being reused.
    route: usize,
    pub(super) request: FileRequest,
}

impl Key {
    pub(super) fn new(files: &Arc<Files>, request: FileRequest) -> Self {
        let route = Arc::as_ptr(files).addr();
        Self { route, request }
    }
}

/// What the cache knows about a request.
#[derive(Debug)]
pub(super) enum Cached {
    Valid(Lookup),
    /// It has been seen before, so its lookup is worth keeping.
    Wanted,
    Unwanted,
}

#[derive(Debug)]
pub(super) struct Cache {
    node: Arc<NodeFiles>,
    found: Table<Key, Entry>,
    misses: Table<Key, Entry>,
    /// By route.
    revalidators: HashMap<usize, Rc<Revalidator>>,
    /// The hashes of recent requests without an entry. A scan or a random path gets no further.
    seen: HashSet<u32>,
    hasher: RandomState,
    next_sweep: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    lookup: Lookup,
    validity: Arc<Validity>,
    revalidator: Rc<Revalidator>,
}

impl Cache {
    pub(super) fn new(node: Arc<NodeFiles>) -> Self {
        Self {
            node,
            found: Table::new(FOUND_MAX),
            misses: Table::new(MISSES_MAX),
            revalidators: HashMap::new(),
            seen: HashSet::new(),
            hasher: RandomState::new(),
            next_sweep: None,
        }
    }

    pub(super) fn get(&mut self, key: &Key, now: Instant) -> Cached {
        if let Some(entry) = self.found.get(key).or_else(|| self.misses.get(key)) {
            let is_valid = entry.validity.covers(now);
            entry.revalidator.note_use(&entry.validity, is_valid, now);
            return match is_valid {
                true => Cached::Valid(entry.lookup.clone()),
                false => Cached::Wanted,
            };
        }
        if self.seen.len() >= SEEN_MAX {
            self.seen.clear();
        }
        let is_long = key.request.name.path().map_or(0, <[u8]>::len) > NAME_BYTES_MAX;
        match is_long || self.seen.insert(self.hasher.hash_one(key) as u32) {
            true => Cached::Unwanted,
            false => Cached::Wanted,
        }
    }

    /// Replaces the entry of `key` with a lookup that began after `began`.
    pub(super) fn insert(&mut self, files: &Arc<Files>, key: Key, lookup: Lookup, began: Instant) {
        let found = match lookup.as_ref().map(|file| file.source) {
            Ok(Ok(source)) => Ok(source),
            Ok(Err(reason)) => {
                if reason == NotHeld::Full {
                    self.found.relieve(began);
                }
                return self.remove(&key);
            }
            Err(error) => Err(*error),
        };
        let is_own = found.is_ok_and(|it| files.candidates[it.candidate].via != Via::Fallback);
        // No client can multiply the lookups without a path, such as that of a maintenance page.
        let (table, other) = match is_own || key.request.name.path().is_none() {
            true => (&mut self.found, &mut self.misses),
            false => (&mut self.misses, &mut self.found),
        };
        other.remove(&key);
        let new = || Rc::new(Revalidator::new(self.node.clone(), files.clone(), began));
        let entry = Entry {
            lookup,
            validity: Validity::new(key.request.clone(), found, began),
            revalidator: self
                .revalidators
                .entry(key.route)
                .or_insert_with(new)
                .clone(),
        };
        // A replacement stays in the batches. A new entry joins them with its first use.
        if let Some(entry) = table.insert(key, entry, began) {
            entry.revalidator.note_use(&entry.validity, false, began);
        }
    }

    fn remove(&mut self, key: &Key) {
        self.found.remove(key);
        self.misses.remove(key);
    }

    /// Frees what is no longer requested, without touching the disk.
    pub(super) fn sweep(&mut self, now: Instant) {
        if self.next_sweep <= Some(now) {
            self.next_sweep = Some(now + SWEEP_INTERVAL);
            self.found.age();
            self.misses.age();
            self.revalidators.retain(|_, it| Rc::strong_count(it) > 1);
            self.seen = HashSet::new();
        }
    }
}

#[cfg(test)]
mod tests;
