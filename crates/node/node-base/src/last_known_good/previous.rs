//! The configs that this node ran before its last-known-good one, for quarantines and pins.
//!
//! Each file undoes one change, so its size is proportional to that change. A file applies only to
//! the revision that it names. A lost file therefore shortens the history, but never falsifies it.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use imbl::OrdMap;
use model::{ConfigRevision, MeshId};
use proxy_config::migration::Edition;
use proxy_config::{ConfigSet, Kind, ResourceId};
use serde::{Deserialize, Serialize};

use super::LastKnownGood;
use super::file::{self, LoadError};

/// The subdirectory of the data directory.
pub(super) const DIRECTORY: &str = "previous-configs";
/// The header of each file; the number is the format version.
const HEADER: &str = "skein previous-config 1 ";
/// How many changes can be undone.
pub(super) const STEPS_MAX: usize = 10;

/// Turns the config of one revision into the config that it replaced.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Undo {
    pub(super) mesh_id: Option<MeshId>,
    pub(super) from: ConfigRevision,
    pub(super) to: ConfigRevision,
    pub(super) replaced_unix: u64,
    /// That of the replaced config. Skein 0.6 saved none, because it never changed.
    #[serde(default)]
    pub(super) first_edition: Option<Edition>,
    /// The changed keys with their previous values; `None` if a key did not exist.
    pub(super) previous: Vec<(String, Option<String>)>,
}

/// One config on this node's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeptConfig {
    pub mesh_id: Option<MeshId>,
    pub revision: ConfigRevision,
    /// When another config took its place; `None` for the last-known-good config.
    pub replaced_unix: Option<u64>,
    /// The edition that the resources are migrated from; `None` for the empty config.
    pub first_edition: Option<Edition>,
    /// The canonical JSON of each resource, by store key.
    pub resources: OrdMap<Arc<str>, Arc<str>>,
}

impl From<LastKnownGood> for KeptConfig {
    fn from(saved: LastKnownGood) -> Self {
        Self {
            mesh_id: saved.mesh_id,
            revision: saved.config_revision,
            replaced_unix: None,
            first_edition: Some(saved.first_edition()),
            resources: saved.resources.into_iter().collect(),
        }
    }
}

/// Loads the last-known-good config and those before it, each once, the most recently active first.
pub fn load(data_dir: &Path) -> Result<Vec<KeptConfig>, LoadError> {
    let Some(newest) = LastKnownGood::load(data_dir)? else {
        return Ok(Vec::new());
    };
    let mut config = KeptConfig::from(newest);
    let mut kept = vec![config.clone()];
    let directory = data_dir.join(DIRECTORY);
    let numbers = numbers(&directory).into_iter().rev();
    for undo in numbers.filter_map(|number| read(&directory, number)) {
        if (undo.mesh_id, undo.from) != (config.mesh_id, config.revision) {
            continue;
        }
        (config.revision, config.replaced_unix) = (undo.to, Some(undo.replaced_unix));
        config.first_edition = undo.first_edition.or(config.first_edition);
        for (key, value) in undo.previous {
            match value {
                Some(value) => config.resources.insert(key.into(), value.into()),
                None => config.resources.remove(key.as_str()),
            };
        }
        if kept.iter().all(|it| it.revision != config.revision) {
            kept.push(config.clone());
        }
    }
    Ok(kept)
}

/// Replaces each value of the previous configs for which `replacement`, given its key, returns one.
///
/// The writer never changes a file, so this can run beside it. At worst it restores one that was
/// just deleted, which then stays until the next start.
pub fn rewrite(
    data_dir: &Path,
    replacement: impl Fn(&str, &str) -> Option<String>,
) -> io::Result<()> {
    let directory = data_dir.join(DIRECTORY);
    for number in numbers(&directory) {
        let Some(mut undo) = read(&directory, number) else {
            continue;
        };
        let mut is_changed = false;
        for (key, value) in &mut undo.previous {
            if let Some(new) = value.as_deref().and_then(|old| replacement(key, old)) {
                (*value, is_changed) = (Some(new), true);
            }
        }
        if is_changed {
            file::save(&path(&directory, number), HEADER, &undo)?;
        }
    }
    Ok(())
}

/// Adds files, and deletes the oldest.
#[derive(Debug)]
pub(super) struct UndoWriter {
    directory: PathBuf,
    /// Oldest first.
    steps: VecDeque<Step>,
}

#[derive(Debug)]
struct Step {
    number: u64,
    /// The Plugins that the file restores.
    plugins: ConfigSet,
}

impl UndoWriter {
    pub(super) fn open(data_dir: &Path) -> Self {
        let directory = data_dir.join(DIRECTORY);
        let step = |number| Step {
            number,
            plugins: read(&directory, number)
                .as_ref()
                .map(plugins)
                .unwrap_or_default(),
        };
        let steps = numbers(&directory).into_iter().map(step).collect();
        Self { directory, steps }
    }

    /// Writes `undo`, and returns its file for the caller to sync.
    pub(super) fn push(&mut self, undo: &Undo) -> io::Result<File> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(&self.directory)?;
        let number = self.steps.back().map_or(1, |it| it.number.wrapping_add(1));
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(path(&self.directory, number))?;
        file.write_all(&file::framed(HEADER, &serde_json::to_vec(undo)?).0)?;
        let plugins = plugins(undo);
        self.steps.push_back(Step { number, plugins });
        let excess = self.steps.len().saturating_sub(STEPS_MAX);
        for step in self.steps.drain(..excess) {
            // The next start finds a file that is left over, and deletes it then.
            let _ = fs::remove_file(path(&self.directory, step.number));
        }
        Ok(file)
    }

    pub(super) fn plugins(&self) -> Vec<ConfigSet> {
        self.steps.iter().map(|it| it.plugins.clone()).collect()
    }
}

fn plugins(undo: &Undo) -> ConfigSet {
    let plugins = undo.previous.iter().filter_map(|(key, value)| {
        let is_plugin = ResourceId::from_key(key)?.kind == Kind::Plugin;
        is_plugin.then_some((key, value.as_ref()?, 0))
    });
    ConfigSet::from_pairs(plugins)
}

fn path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number}.json"))
}

/// The numbers of the files, in ascending order.
fn numbers(directory: &Path) -> Vec<u64> {
    let number = |file: fs::DirEntry| {
        let name = file.file_name();
        name.to_str()?.strip_suffix(".json")?.parse().ok()
    };
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut numbers: Vec<u64> = files.filter_map(number).collect();
    numbers.sort_unstable();
    numbers
}

fn read(directory: &Path, number: u64) -> Option<Undo> {
    file::load(path(directory, number), HEADER).ok().flatten()
}
