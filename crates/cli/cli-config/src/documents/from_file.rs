//! Reads the files that Settings name in `from_file`.
//!
//! The author of a manifest may not be the user who runs the command, as when CI prints the diff of
//! a pull request. So a manifest reaches only its own directory, and not `.git` or `.env` in it.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use proxy_config::settings::SETTINGS_BYTES_MAX;
use proxy_config::{parse_documents, parse_manifests};

use super::files::STDIN;

/// The text of the file that `manifest` names as `path`.
pub(super) fn read(manifest: &str, path: &str) -> Result<String, String> {
    let text = locate(manifest, path).and_then(|file| {
        let bytes = fs::read(file).map_err(|error| format!("{error}; check its permissions"))?;
        String::from_utf8(bytes)
            .map_err(|_| "it is not UTF-8 text; put it into a Secret".to_owned())
    });
    text.map_err(|problem| format!("cannot read {path:?}: {problem}"))
}

/// Removes the inputs that are an application's files, such as an `app.yaml` beside its Settings.
pub(super) fn retain_manifests(texts: &mut Vec<(String, String)>) {
    let has_files = |text: &str| text.contains("from_file");
    let named = RefCell::new(HashSet::<PathBuf>::new());
    let sources = texts.iter().filter(|(_, text)| has_files(text));
    let sources = sources.map(|(source, text)| (&**source, &**text));
    // This pass only collects the paths. The next one reports errors.
    let note = |manifest: &str, path: &str| {
        named.borrow_mut().extend(locate(manifest, path).ok());
        Ok(String::new())
    };
    let _ = parse_manifests(sources, &note, &|_| None);
    let named = named.into_inner();
    texts.retain(|(source, text)| {
        let is_named = fs::canonicalize(source).is_ok_and(|it| named.contains(&it));
        // `--prune` would delete the resources of a manifest that was dropped.
        !is_named || has_files(text) || parse_documents(source, text).is_ok()
    });
}

/// The canonical path of the file.
fn locate(manifest: &str, path: &str) -> Result<PathBuf, String> {
    const OUTSIDE: &str = "it is hidden, or outside the manifest's directory; move it there, and \
                           use a relative path without `..`";
    let real = fs::canonicalize(manifest).ok();
    let real = real.filter(|it| manifest != STDIN && it.is_file());
    let Some(root) = real.as_deref().and_then(Path::parent) else {
        return Err("the manifest has no directory; save it, and name it with -f".to_owned());
    };
    if !is_visible(Path::new(path)) {
        return Err(OUTSIDE.to_owned());
    }
    let file = fs::canonicalize(root.join(path))
        .map_err(|error| format!("{error}; use a path relative to {}", root.display()))?;
    if !file.strip_prefix(root).is_ok_and(is_visible) {
        return Err(OUTSIDE.to_owned());
    }
    match fs::metadata(&file) {
        Ok(it) if it.is_file() && it.len() <= SETTINGS_BYTES_MAX as u64 => Ok(file),
        _ => Err(format!(
            "it is not a regular file of at most {} KiB; ship it with the application",
            SETTINGS_BYTES_MAX >> 10
        )),
    }
}

/// Whether `path` leads only downwards, and through no hidden entry.
fn is_visible(path: &Path) -> bool {
    path.components().all(|part| match part {
        Component::Normal(name) => !name.as_encoded_bytes().starts_with(b"."),
        other => other == Component::CurDir,
    })
}
