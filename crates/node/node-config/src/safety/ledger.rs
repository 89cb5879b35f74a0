//! The record of the versions that have not passed their probation, and of their failures.
//!
//! It is written before a version is applied, so it survives a crash that the version causes.

use std::io;
use std::path::Path;
use std::time::Duration;

use mesh_report::event::Event;
use mesh_report::report::CRASH_WINDOW;
use model::{ConfigRevision, MeshId};
use node_base::last_known_good::file::{self, LoadError};
use node_base::state::hold::{Failure, Quarantine};
use serde::{Deserialize, Serialize};

/// The file's name in the data directory.
const FILE: &str = "config-probation.json";
/// The file's header; the number is the format version.
const HEADER: &str = "skein config-probation 1 ";
/// The failures after which a version is quarantined.
pub(super) const FAILURES_MAX: u32 = 2;
/// Applies instead if the process died and there is no earlier config. The node would then serve
/// nothing, which takes stronger evidence.
pub(super) const DEATHS_WITHOUT_FALLBACK_MAX: u32 = 5;
/// More than the configs on disk, so that none of those is forgotten.
const VERSIONS_MAX: usize = 32;
const EVENTS_MAX: usize = 8;
/// More than a crash every second leaves within `CRASH_WINDOW`.
const CRASHES_MAX: usize = 1_000;

/// The versions of one mesh that are unproven or quarantined.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger {
    pub(super) mesh_id: Option<MeshId>,
    /// The kernel's boot id when this was written. A reboot is no config's fault.
    pub(super) boot_id: String,
    /// Set from the start of a process until it is asked to stop.
    pub(super) is_running: bool,
    /// The version that a live process has on probation. At a start, that process has died.
    pub(super) on_probation: Option<ConfigRevision>,
    /// The consecutive processes that lost a worker outside a probation.
    #[serde(default)]
    pub(super) worker_restarts: u32,
    /// When the recent processes started whose predecessors were not asked to stop, oldest first.
    #[serde(default)]
    pub(super) crashes_ms: Vec<u64>,
    /// Oldest first.
    versions: Vec<Entry>,
    /// The last failures, oldest first. The restart that follows one would otherwise erase it from
    /// the timeline.
    #[serde(default)]
    pub(super) events: Vec<Event>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    revision: ConfigRevision,
    /// Of the config's content.
    #[serde(default)]
    digest: u64,
    failures: u32,
    /// The failure that led to the quarantine, while that lasts.
    quarantined_for: Option<Failure>,
    retries: u32,
}

impl Ledger {
    pub(super) fn load(data_dir: &Path) -> Result<Self, LoadError> {
        Ok(file::load(data_dir.join(FILE), HEADER)?.unwrap_or_default())
    }

    /// Does not sync, because this delays a config and needs to outlive only the process.
    pub(super) fn save(&self, data_dir: &Path) -> io::Result<()> {
        let (bytes, _) = file::framed(HEADER, &serde_json::to_vec(self)?);
        atomic_file::replace_unsynced(&data_dir.join(FILE), &bytes)
    }

    /// Records the start of a process.
    pub(super) fn start(&mut self, now_ms: u64) {
        // The clock may have been set back.
        let age = |time_ms| now_ms.checked_sub(time_ms).map(Duration::from_millis);
        (self.crashes_ms).retain(|it| age(*it).is_some_and(|age| age < CRASH_WINDOW));
        if self.is_running {
            let excess = (self.crashes_ms.len() + 1).saturating_sub(CRASHES_MAX);
            self.crashes_ms.drain(..excess);
            self.crashes_ms.push(now_ms);
        }
        (self.is_running, self.on_probation) = (true, None);
    }

    /// Puts a revision on probation that is new to this node. If it only repeats the content of a
    /// quarantined one before it, it is quarantined too.
    pub(super) fn begin(&mut self, mesh_id: Option<MeshId>, revision: ConfigRevision, digest: u64) {
        if std::mem::replace(&mut self.mesh_id, mesh_id) != mesh_id {
            self.versions.clear();
        }
        if self.entry(revision).is_none() {
            let last = self.versions.last();
            let repeated = last.filter(|it| it.digest == digest && it.quarantined_for.is_some());
            let entry = Entry {
                revision,
                digest,
                ..repeated.cloned().unwrap_or_default()
            };
            let excess = (self.versions.len() + 1).saturating_sub(VERSIONS_MAX);
            self.versions.drain(..excess);
            self.versions.push(entry);
        }
        if (self.entry(revision)).is_some_and(|it| it.quarantined_for.is_none()) {
            self.on_probation = Some(revision);
        }
    }

    /// Continues the probation of a version that ran before, unless it has passed.
    pub(super) fn resume(&mut self, mesh_id: Option<MeshId>, revision: ConfigRevision) {
        let is_unproven = self.mesh_id == mesh_id && self.entry(revision).is_some();
        self.on_probation = is_unproven.then_some(revision);
    }

    /// Ends the probation successfully. That also clears the versions that led up to this one.
    pub(super) fn pass(&mut self) {
        let Some(passed) = self.on_probation.take() else {
            return;
        };
        let digest = self.entry(passed).map(|it| it.digest);
        self.versions.retain(|it| {
            it.revision > passed || (it.quarantined_for.is_some() && Some(it.digest) != digest)
        });
    }

    /// Counts a failure of the version on probation, and returns whether that quarantines it.
    pub(super) fn fail(&mut self, failure: Failure, failures_max: u32) -> bool {
        let Some(entry) = self.on_probation.and_then(|revision| self.entry(revision)) else {
            return false;
        };
        entry.failures = entry.failures.saturating_add(1);
        if entry.failures < failures_max {
            return false;
        }
        entry.quarantined_for = Some(failure);
        self.on_probation = None;
        true
    }

    pub(super) fn forget_after(&mut self, revision: ConfigRevision) {
        self.versions.retain(|it| it.revision <= revision);
    }

    pub(super) fn forget_if_replaced(&mut self, revision: ConfigRevision, digest: u64) {
        self.versions.retain(|it| {
            it.revision != revision || it.digest == digest || it.quarantined_for.is_none()
        });
    }

    pub(super) fn keep_event(&mut self, event: Event) {
        let excess = (self.events.len() + 1).saturating_sub(EVENTS_MAX);
        self.events.drain(..excess);
        self.events.push(event);
    }

    /// Lifts a quarantine. The failures still count, so one more renews it.
    pub(super) fn lift(&mut self, revision: ConfigRevision) {
        if let Some(entry) = self.entry(revision)
            && entry.quarantined_for.take().is_some()
        {
            entry.retries = entry.retries.saturating_add(1);
        }
    }

    pub(super) fn quarantines(&self) -> Vec<Quarantine> {
        let quarantine = |entry: &Entry| {
            Some(Quarantine {
                revision: entry.revision,
                failure: entry.quarantined_for?,
                retries: entry.retries,
            })
        };
        self.versions.iter().filter_map(quarantine).collect()
    }

    fn entry(&mut self, revision: ConfigRevision) -> Option<&mut Entry> {
        self.versions.iter_mut().find(|it| it.revision == revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESH: Option<MeshId> = Some(MeshId(7));

    fn fail(ledger: &mut Ledger, revision: u64) -> bool {
        ledger.resume(MESH, ConfigRevision(revision));
        ledger.fail(Failure::WorkerHung, FAILURES_MAX)
    }

    fn begun(revisions: impl IntoIterator<Item = u64>) -> Ledger {
        let mut ledger = Ledger::default();
        for revision in revisions {
            ledger.begin(MESH, ConfigRevision(revision), revision);
        }
        ledger
    }

    #[test]
    fn the_fallback_goes_back_through_unproven_versions_only() {
        let mut ledger = begun([1, 2]);
        ledger.pass();
        ledger.begin(MESH, ConfigRevision(3), 3);
        ledger.begin(MESH, ConfigRevision(4), 4);
        let outcomes = [4, 4, 3, 3, 2, 2, 1, 1].map(|revision| fail(&mut ledger, revision));
        let expected = [false, true, false, true, false, false, false, false];
        assert_eq!(outcomes, expected);
        assert_eq!(ledger.quarantines().len(), 2);
    }

    #[test]
    fn a_retried_version_has_one_chance_until_it_passes() {
        let mut ledger = begun([1]);
        assert!(!fail(&mut ledger, 1) && fail(&mut ledger, 1));
        ledger.lift(ConfigRevision(1));
        assert_eq!(ledger.quarantines(), []);
        assert!(fail(&mut ledger, 1));
        assert_eq!(ledger.quarantines()[0].retries, 1);
        ledger.lift(ConfigRevision(1));
        ledger.resume(MESH, ConfigRevision(1));
        ledger.pass();
        assert!(!fail(&mut ledger, 1) && !fail(&mut ledger, 1));
    }

    #[test]
    fn a_new_revision_with_the_same_content_stays_quarantined() {
        let mut ledger = begun([1]);
        assert!(!fail(&mut ledger, 1) && fail(&mut ledger, 1));
        ledger.begin(MESH, ConfigRevision(2), 1);
        assert_eq!((ledger.quarantines().len(), ledger.on_probation), (2, None));
        ledger.lift(ConfigRevision(2));
        ledger.begin(MESH, ConfigRevision(2), 1);
        ledger.pass();
        assert_eq!(ledger.quarantines(), []);
    }

    #[test]
    fn only_recent_starts_without_a_stop_are_crashes() {
        let mut ledger = Ledger::default();
        for now_ms in [1_000, 2_000, 3_000] {
            ledger.start(now_ms);
        }
        ledger.is_running = false;
        ledger.start(4_000);
        assert_eq!(ledger.crashes_ms, [2_000, 3_000]);
        ledger.start(902_000);
        assert_eq!(ledger.crashes_ms, [3_000, 902_000]);
        ledger.start(5_000);
        assert_eq!(ledger.crashes_ms, [3_000, 5_000]);
    }

    #[test]
    fn it_is_bounded_and_starts_over_in_another_mesh() {
        let mut ledger = begun(1..=100);
        assert_eq!(ledger.versions.len(), VERSIONS_MAX);
        assert!(!fail(&mut ledger, 100) && fail(&mut ledger, 100));
        ledger.begin(Some(MeshId(8)), ConfigRevision(100), 100);
        assert_eq!(ledger.quarantines(), []);
    }
}
