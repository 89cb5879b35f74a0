//! Warns of config that an input directory seems to have, but that was not loaded. `--prune` would
//! delete its resources.

use std::collections::{HashSet, VecDeque};
use std::fs;
use std::path::Path;

use cli_base::error::DiagnosticLine;
use proxy_config::{Resource, ResourceId, parse_documents};
use proxy_syntax::tree::INPUT_BYTES_MAX;

use crate::documents::files::{self, Files};

/// The most entries that are examined below each hidden directory, nearest first.
const ENTRIES_MAX: usize = 1_000;
/// Directories that hold copies of earlier files.
const VERSION_CONTROL: [&str; 4] = [".git", ".hg", ".jj", ".svn"];

/// The warnings about a search whose files had `texts`, which define `loaded`.
pub(super) fn warnings(
    files: &Files,
    texts: &[(String, String)],
    loaded: &[Resource],
) -> Vec<DiagnosticLine> {
    let loaded: HashSet<_> = loaded.iter().map(Resource::id).collect();
    let skipped = files.skipped.iter().filter_map(|path| {
        let text = format!(
            "it defines {}, but is skipped, because it is hidden or not a .yaml, .yml or .json \
             file; rename it, or name it with -f",
            first_missing(path, &loaded)?
        );
        Some(warning(path, &text))
    });
    let text = "the directory is empty; if it is a submodule or a mount, its files are missing";
    let directories = files.empty_directories.iter().map(|it| warning(it, text));
    let text = "the file is empty; check the command that generates it, or remove it";
    let blank = texts.iter().filter(|(_, text)| text.trim().is_empty());
    let blank = blank.map(|(name, _)| warning(Path::new(name), text));
    skipped.chain(directories).chain(blank).collect()
}

/// A resource that is defined in or below `path`, and not `loaded`. Backup files and the `..data`
/// of a Kubernetes ConfigMap have none.
fn first_missing(path: &Path, loaded: &HashSet<ResourceId>) -> Option<ResourceId> {
    let mut pending = VecDeque::from([path.to_owned()]);
    for _ in 0..ENTRIES_MAX {
        let path = pending.pop_front()?;
        let Ok(metadata) = fs::metadata(&path) else {
            continue;
        };
        if metadata.is_dir() && !VERSION_CONTROL.iter().any(|it| path.ends_with(it)) {
            pending.extend(files::entries(&path).unwrap_or_default());
            pending.truncate(ENTRIES_MAX);
        } else if metadata.is_file() && metadata.len() <= INPUT_BYTES_MAX as u64 {
            let text = files::read(&path).ok().filter(|text| text.contains("kind"));
            let resources = text.and_then(|text| parse_documents("", &text).ok());
            let mut ids = resources.iter().flatten().map(Resource::id);
            if let Some(id) = ids.find(|id| !loaded.contains(id)) {
                return Some(id);
            }
        }
    }
    None
}

fn warning(path: &Path, text: &str) -> DiagnosticLine {
    DiagnosticLine {
        file: Some(path.display().to_string()),
        ..DiagnosticLine::from_text(format!("{}: {text}", path.display()))
    }
}
