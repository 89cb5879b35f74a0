//! The versions of a Service's Settings that have worked on one machine.
//!
//! The node keeps a history on disk. A holder starts with a copy and continues it, so that it can
//! fall back while the node is down.

use serde::{Deserialize, Serialize};

/// A return to an older version than these counts as a new version.
const SEEN_MAX: usize = 64;
/// How many versions are kept with their values.
const WORKED_MAX: usize = 5;

/// How well a version is shown to work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Evidence {
    /// A running command got it and stayed healthy, but may have ignored it.
    Reloaded,
    /// A command started with it and became healthy.
    Started,
    /// No exit is blamed on the version any more, and nothing falls back from it.
    Settled,
}

/// What a command has shown about a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// `None` stands for a Service without Settings.
    pub version: Option<String>,
    /// How well it works.
    pub evidence: Evidence,
}

/// The history, with the content of each version that has worked as a `T`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History<T> {
    /// The versions that were wanted and not withdrawn, oldest first. The last is wanted now.
    seen: Vec<Option<String>>,
    /// What the last change has withdrawn from them.
    #[serde(default)]
    undone: Vec<Option<String>>,
    /// Some of those that were seen, in the same order.
    worked: Vec<(Proof, T)>,
    /// Why a command has left the wanted version for an earlier one.
    pub failure: Option<String>,
    /// The wanted version has failed somewhere in the mesh.
    pub is_stopped: bool,
    /// A command on this machine has run another version while the wanted one was offered, so the
    /// change cannot have finished without this machine.
    #[serde(default)]
    pub was_awaited: bool,
    /// The version to fall back to has failed with the Secret values of the wanted one.
    #[serde(default)]
    pub needs_old_secrets: bool,
}

impl<T> History<T> {
    /// Follows the config. A return to an earlier version withdraws all later ones.
    pub fn want(&mut self, version: Option<&str>) {
        if self.seen.last().is_some_and(|it| it.as_deref() == version) {
            return;
        }
        (self.is_stopped, self.was_awaited, self.needs_old_secrets) = (false, false, false);
        if self.failure.take().is_some() {
            self.worked
                .retain(|it| Some(&it.0.version) != self.seen.last());
        }
        // Deleting Settings that have long been in use is a change like any other.
        if version.is_none() && self.settled().any(|it| self.worked[it].0.version.is_some()) {
            self.worked.retain(|it| it.0.version.is_some());
            self.seen.retain(Option::is_some);
        }
        match self.position(version) {
            Some(index) => self.undone = self.seen.split_off(index + 1),
            None => {
                self.undone.clear();
                self.seen.push(version.map(str::to_owned));
            }
        }
        self.worked.retain(|it| self.seen.contains(&it.0.version));
        self.limit_seen();
    }

    /// Whether a fall-back from the wanted version to `earlier` undoes more than the last change.
    pub fn has_changed_twice_since(&self, earlier: Option<&str>) -> bool {
        self.position(earlier)
            .is_some_and(|it| it + 2 < self.seen.len())
    }

    /// Makes a version that the config never had the first fall-back from the wanted one. It gets
    /// the weakest evidence.
    pub fn insert_fall_back(&mut self, version: String, content: T) {
        let version = Some(version);
        if self.is_withdrawn(version.as_deref()) {
            let index = self.seen.len().saturating_sub(1);
            self.seen.insert(index, version.clone());
        }
        let evidence = Evidence::Reloaded;
        self.record(Proof { version, evidence }, content);
        self.limit_seen();
    }

    /// Gives up a version of [`Self::insert_fall_back`], because it has failed too.
    pub fn remove_fall_back(&mut self, version: Option<&str>) {
        self.worked.retain(|it| it.0.version.as_deref() != version);
        self.needs_old_secrets = true;
    }

    fn limit_seen(&mut self) {
        let unused = self
            .seen
            .iter()
            .position(|it| self.evidence(it.as_deref()).is_none());
        if let Some(index) = unused.filter(|_| self.seen.len() > SEEN_MAX) {
            self.seen.remove(index);
        }
    }

    /// Call it before [`Self::want`] if a rollback has restored `version`. One that this machine has
    /// not seen may be older than all others, so it withdraws them, unless it undoes a rollback.
    pub fn note_rollback(&mut self, version: Option<&str>) {
        if self.is_withdrawn(version) && self.undone.iter().all(|it| it.as_deref() != version) {
            let undone = std::mem::take(&mut self.seen);
            self.want(version);
            self.undone = undone;
        }
    }

    /// Adds evidence, unless the version was withdrawn.
    pub fn record(&mut self, mut proof: Proof, content: T) {
        if self.failure.is_some() && self.seen.last() == Some(&proof.version) {
            proof.evidence = proof.evidence.min(Evidence::Started);
        }
        let version = proof.version.as_deref();
        if self.is_withdrawn(version) || self.evidence(version) >= Some(proof.evidence) {
            return;
        }
        self.worked.retain(|it| it.0.version != proof.version);
        self.worked
            .insert(self.count_before(version), (proof, content));
        // The settled version before the last one is needed if that is rolled back.
        let first = self.settled().nth_back(1).unwrap_or(0);
        self.worked.drain(..first);
        self.limit(WORKED_MAX, |_| 1);
    }

    /// Drops the versions with the least evidence, but not the oldest or the newest,
    /// until their sizes add up to `max` or less.
    pub fn limit(&mut self, max: usize, size: impl Fn(&T) -> usize) {
        while self.worked.len() > 2 && self.worked.iter().map(|it| size(&it.1)).sum::<usize>() > max
        {
            let weakest = (1..self.worked.len() - 1).min_by_key(|it| self.worked[*it].0.evidence);
            self.worked.remove(weakest.unwrap_or(1));
        }
    }

    /// `None` if the version has not worked.
    pub fn evidence(&self, version: Option<&str>) -> Option<Evidence> {
        let found = self
            .worked
            .iter()
            .find(|it| it.0.version.as_deref() == version);
        found.map(|it| it.0.evidence)
    }

    /// The version to fall back to from `version`, unless that has settled.
    pub fn before(&self, version: Option<&str>) -> Option<&T> {
        if self.evidence(version) == Some(Evidence::Settled) {
            return None;
        }
        self.worked[..self.count_before(version)]
            .last()
            .map(|it| &it.1)
    }

    /// Whether the config has gone back past this version.
    pub fn is_withdrawn(&self, version: Option<&str>) -> bool {
        self.position(version).is_none()
    }

    /// Whether it has nothing that a later command could fall back to.
    pub fn is_empty(&self) -> bool {
        self.worked.is_empty() || self.seen == [None]
    }

    /// Converts the contents, and drops the versions for which that fails.
    pub fn filter_map<U>(&self, convert: impl Fn(&T) -> Option<U>) -> History<U> {
        let worked = self
            .worked
            .iter()
            .filter_map(|it| Some((it.0.clone(), convert(&it.1)?)));
        History {
            seen: self.seen.clone(),
            undone: self.undone.clone(),
            worked: worked.collect(),
            failure: self.failure.clone(),
            is_stopped: self.is_stopped,
            was_awaited: self.was_awaited,
            needs_old_secrets: self.needs_old_secrets,
        }
    }

    fn settled(&self) -> impl DoubleEndedIterator<Item = usize> {
        (0..self.worked.len()).filter(|it| self.worked[*it].0.evidence == Evidence::Settled)
    }

    fn position(&self, version: Option<&str>) -> Option<usize> {
        self.seen.iter().position(|it| it.as_deref() == version)
    }

    fn count_before(&self, version: Option<&str>) -> usize {
        let position = self.position(version);
        self.worked
            .partition_point(|it| self.position(it.0.version.as_deref()) < position)
    }
}
