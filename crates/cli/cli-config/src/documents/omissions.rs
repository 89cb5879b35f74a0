//! Finds config that an input directory seems to have, but that was not loaded.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use cli_base::error::DiagnosticLine;
use proxy_config::{Resource, ResourceId, defined_ids};
use proxy_syntax::tree::INPUT_BYTES_MAX;

use crate::documents::files::{self, Files};

/// The most entries that are examined below each hidden directory, nearest first.
const ENTRIES_MAX: usize = 1_000;
/// Directories that hold copies of earlier files.
const VERSION_CONTROL: [&str; 4] = [".git", ".hg", ".jj", ".svn"];

/// The resources that are not `loaded`, and that a skipped entry defines. Backup files and the
/// `..data` of a Kubernetes ConfigMap have none. `resolve` applies `--namespace`.
pub(super) fn skipped(
    files: &Files,
    loaded: &[Resource],
    resolve: impl Fn(ResourceId) -> ResourceId,
) -> BTreeMap<ResourceId, PathBuf> {
    let loaded: HashSet<_> = loaded.iter().map(Resource::id).collect();
    let mut all = BTreeMap::new();
    for path in &files.skipped {
        let ids = defined_in(path).into_iter().map(&resolve);
        let missing = ids.filter(|id| !loaded.contains(id));
        all.extend(missing.map(|id| (id, path.clone())));
    }
    all
}

/// The warnings about a search whose files had `texts`.
pub(super) fn warnings(
    files: &Files,
    texts: &[(String, String)],
    skipped: &BTreeMap<ResourceId, PathBuf>,
) -> Vec<DiagnosticLine> {
    let first_ids = BTreeMap::from_iter(skipped.iter().rev().map(|(id, path)| (path, id)));
    let skipped = first_ids
        .into_iter()
        .map(|(path, id)| skipped_line(path, id));
    let text = "the directory is empty; if it is a submodule or a mount, its files are missing";
    let directories = files.empty_directories.iter().map(|it| warning(it, text));
    let text = "the file is empty; check the command that generates it, or remove it";
    let blank = texts.iter().filter(|(_, text)| text.trim().is_empty());
    let blank = blank.map(|(name, _)| warning(Path::new(name), text));
    skipped.chain(directories).chain(blank).collect()
}

/// Reports that `path` defines `id`, and is not read.
pub(crate) fn skipped_line(path: &Path, id: &ResourceId) -> DiagnosticLine {
    let text = format!(
        "it defines {id}, but is skipped, because it is hidden or not a .yaml, .yml or .json file; \
         rename it, or name it with -f"
    );
    warning(path, &text)
}

/// The resources that are defined in or below `path`.
fn defined_in(path: &Path) -> Vec<ResourceId> {
    let (mut pending, mut ids) = (VecDeque::from([path.to_owned()]), Vec::new());
    for _ in 0..ENTRIES_MAX {
        let Some(path) = pending.pop_front() else {
            break;
        };
        let Ok(metadata) = fs::metadata(&path) else {
            continue;
        };
        if metadata.is_dir() && !VERSION_CONTROL.iter().any(|it| path.ends_with(it)) {
            pending.extend(files::entries(&path).unwrap_or_default());
            pending.truncate(ENTRIES_MAX);
        } else if metadata.is_file() && metadata.len() <= INPUT_BYTES_MAX as u64 {
            let text = files::read(&path).ok().filter(|text| text.contains("kind"));
            ids.extend(text.iter().flat_map(|text| defined_ids(text)));
        }
    }
    ids
}

fn warning(path: &Path, text: &str) -> DiagnosticLine {
    DiagnosticLine {
        file: Some(path.display().to_string()),
        ..DiagnosticLine::from_text(format!("{}: {text}", path.display()))
    }
}
