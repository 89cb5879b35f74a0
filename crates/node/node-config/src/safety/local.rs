//! The local administrator's access to the configs in a data directory. It needs no quorum and no
//! port, and works whether or not the node is running.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use imbl::ordmap::DiffItem;
use node_base::last_known_good::file::LoadError;
use node_base::last_known_good::previous::{self, KeptConfig};
use proxy_config::ResourceId;
use serde::Serialize;

use crate::safety::ledger::Ledger;
use crate::safety::pin;
use crate::safety::restrictions::Restrictions;

/// Why a local config cannot be listed or pinned.
#[derive(Debug, thiserror::Error)]
pub enum LocalConfigError {
    /// The directory has no config, or not the requested version.
    #[error("{0}")]
    NotFound(String),
    /// The directory cannot be read or written.
    #[error("{0}; run this command as the node's user or as root")]
    Inaccessible(String),
    /// The last-known-good config is corrupt.
    #[error("{0}")]
    Corrupt(String),
}

/// One config on a node's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LocalVersion {
    /// Its number.
    pub version: u64,
    /// The number of its resources.
    pub resources: usize,
    /// Whether the node runs it, or ran it last.
    pub active: bool,
    /// Whether the node is pinned to it.
    pub pinned: bool,
    /// The failure for which it is quarantined.
    pub quarantined: Option<String>,
    /// When another version took its place.
    pub replaced_unix: Option<u64>,
}

/// A resource that differs between two local configs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LocalChange {
    /// Its kind and name.
    pub resource: String,
    /// `created`, `changed` or `deleted`.
    pub action: &'static str,
}

/// The configs in a data directory, as they were when it was read.
#[derive(Debug)]
pub struct LocalConfigs {
    data_dir: PathBuf,
    /// Not empty. The active config is the first.
    kept: Vec<KeptConfig>,
    restrictions: Restrictions,
}

impl LocalConfigs {
    /// Reads the data directory.
    ///
    /// # Errors
    /// It is unreadable, or has no config.
    pub fn read(data_dir: &Path) -> Result<Self, LocalConfigError> {
        let kept = previous::load(data_dir).map_err(|error| match error {
            LoadError::Read { .. } => LocalConfigError::Inaccessible(error.to_string()),
            LoadError::Corrupt { .. } => LocalConfigError::Corrupt(error.to_string()),
        })?;
        if kept.is_empty() {
            return Err(LocalConfigError::NotFound(format!(
                "{} has no config; specify the data directory of a node that has applied one with \
                 --data-dir",
                data_dir.display()
            )));
        }
        Ok(Self {
            data_dir: data_dir.to_owned(),
            kept,
            restrictions: read_restrictions(data_dir),
        })
    }

    /// The version that the node runs, or ran last.
    pub fn active(&self) -> u64 {
        self.kept[0].revision.0
    }

    /// The versions, newest first.
    pub fn versions(&self) -> Vec<LocalVersion> {
        let describe = |config: &KeptConfig| {
            let quarantine = (self.restrictions).quarantine(config.mesh_id, config.revision);
            LocalVersion {
                version: config.revision.0,
                resources: config.resources.len(),
                active: config.revision.0 == self.active(),
                pinned: self.restrictions.pin == Some(config.revision),
                quarantined: quarantine.map(|it| it.failure.to_string()),
                replaced_unix: config.replaced_unix,
            }
        };
        let mut versions: Vec<_> = self.kept.iter().map(describe).collect();
        versions.retain(|it| it.version > 0);
        versions.sort_by_key(|it| std::cmp::Reverse(it.version));
        versions
    }

    /// The newest version before the pinned or active one that is not quarantined. If the current
    /// config repeats an earlier one, as after a revert, the versions in between are passed over.
    ///
    /// # Errors
    /// There is none.
    pub fn previous(&self) -> Result<u64, LocalConfigError> {
        let pinned = self.restrictions.pin.and_then(|it| self.config(it.0).ok());
        let current = pinned.unwrap_or_else(|| &self.kept[0]);
        let equal = self
            .kept
            .iter()
            .filter(|it| it.resources == current.resources);
        let first = equal.map(|it| it.revision.0).min().unwrap_or(0);
        let earlier = self.kept.iter().filter(|it| {
            (1..first).contains(&it.revision.0)
                && (self.restrictions.quarantine(it.mesh_id, it.revision)).is_none()
        });
        earlier.map(|it| it.revision.0).max().ok_or_else(|| {
            LocalConfigError::NotFound(format!(
                "this node has no config from before version {first}; `skein config history \
                 --local` lists what it has"
            ))
        })
    }

    /// What changes if `version` replaces the active config.
    ///
    /// # Errors
    /// The version is not on disk.
    pub fn changes_to(&self, version: u64) -> Result<Vec<LocalChange>, LocalConfigError> {
        let target = &self.config(version)?.resources;
        let changes = self.kept[0].resources.diff(target).filter_map(|item| {
            let (key, action) = match item {
                DiffItem::Add(key, _) => (key, "created"),
                DiffItem::Update { new: (key, _), .. } => (key, "changed"),
                DiffItem::Remove(key, _) => (key, "deleted"),
            };
            let resource = ResourceId::from_key(key)?.to_string();
            Some(LocalChange { resource, action })
        });
        Ok(changes.collect())
    }

    /// Pins the node to `version`. A running node switches to it within a second.
    ///
    /// # Errors
    /// The version is not on disk, or the pin cannot be written.
    pub fn pin(&self, version: u64) -> Result<(), LocalConfigError> {
        let revision = self.config(version)?.revision;
        pin::save(&self.data_dir, revision).map_err(|error| unwritable(&self.data_dir, &error))
    }

    /// Whether a node is running on the directory.
    pub fn is_node_running(&self) -> bool {
        let is_locked = |dir: File| matches!(dir.try_lock(), Err(TryLockError::WouldBlock));
        File::open(&self.data_dir).is_ok_and(is_locked)
    }

    fn config(&self, version: u64) -> Result<&KeptConfig, LocalConfigError> {
        let found = self.kept.iter().find(|it| it.revision.0 == version);
        found.filter(|_| version > 0).ok_or_else(|| {
            let versions = self.versions();
            let kept: Vec<_> = versions.iter().map(|it| it.version.to_string()).collect();
            LocalConfigError::NotFound(format!(
                "version {version} is not on this node's disk; choose one of {}",
                kept.join(", ")
            ))
        })
    }
}

/// What [`unpin`] has removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Unpinned {
    /// Whether there was a pin.
    pub was_pinned: bool,
    /// The quarantined versions that the node may try again.
    pub retried: Vec<u64>,
}

/// Removes the pin or, if there is none, lifts the quarantines. It needs no readable config.
///
/// # Errors
/// The directory does not exist, or cannot be written.
pub fn unpin(data_dir: &Path) -> Result<Unpinned, LocalConfigError> {
    let was_pinned = pin::remove(data_dir).map_err(|error| unwritable(data_dir, &error))?;
    let quarantines = read_restrictions(data_dir).quarantines;
    let mut retried: Vec<u64> = quarantines.iter().map(|it| it.revision.0).collect();
    // A version that the node has moved past is not held back by its quarantine.
    let active = LocalConfigs::read(data_dir).map_or(0, |configs| configs.active());
    retried.retain(|version| !was_pinned && *version >= active);
    if !retried.is_empty() {
        lift_quarantines(data_dir)?;
    }
    Ok(Unpinned {
        was_pinned,
        retried,
    })
}

/// Makes the node lift its quarantines. If it is not running, its last crash does not count either.
///
/// # Errors
/// The directory does not exist, or cannot be written.
pub fn lift_quarantines(data_dir: &Path) -> Result<(), LocalConfigError> {
    pin::request_retry(data_dir).map_err(|error| unwritable(data_dir, &error))
}

/// The restrictions that the node has, or will have when it starts. It ignores corrupt files too.
fn read_restrictions(data_dir: &Path) -> Restrictions {
    let ledger = Ledger::load(data_dir).ok();
    let ledger = ledger.filter(|_| !pin::is_retry_requested(data_dir));
    let ledger = ledger.unwrap_or_default();
    Restrictions {
        pin: pin::load(data_dir).ok().flatten(),
        mesh_id: ledger.mesh_id,
        quarantines: ledger.quarantines(),
    }
}

fn unwritable(data_dir: &Path, error: &io::Error) -> LocalConfigError {
    let data_dir = data_dir.display();
    match error.kind() {
        io::ErrorKind::NotFound => LocalConfigError::NotFound(format!(
            "{data_dir} does not exist; specify the node's data directory with --data-dir"
        )),
        _ => LocalConfigError::Inaccessible(format!("failed to write to {data_dir}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use model::ConfigRevision;
    use node_base::last_known_good::ConfigWriter;
    use proxy_config::parse_documents;

    use super::*;

    #[test]
    fn a_rollback_passes_over_a_reverted_version() {
        let dir = tempfile::tempdir().unwrap();
        let writer = ConfigWriter::new(dir.path().to_owned());
        for (revision, name) in (1..).zip(["older", "good", "bad", "good"]) {
            let yaml = format!("{{kind: Cluster, name: {name}, endpoints: ['10.0.0.1:1']}}");
            let set = parse_documents("test", &yaml)
                .unwrap()
                .into_iter()
                .collect();
            writer.save(&set, None, ConfigRevision(revision)).unwrap();
        }
        let configs = LocalConfigs::read(dir.path()).unwrap();
        assert_eq!(configs.previous().unwrap(), 1);
        assert_eq!(configs.changes_to(3).unwrap().len(), 2);
        assert!(!configs.is_node_running());
    }
}
