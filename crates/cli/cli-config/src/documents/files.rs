//! Finds and reads the files that `-f` names.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use cli_base::error::{CommandError, DiagnosticLine};
use proxy_syntax::tree::INPUT_BYTES_MAX;
use proxy_syntax::{Diagnostic, decode_text};

/// The path that means standard input.
pub(super) const STDIN: &str = "-";

/// Extensions of the files that are loaded from a directory, in any case.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// Maximum depth of the directory search.
const DEPTH_MAX: usize = 16;

/// One byte more than the input limit, which is enough to detect an oversized input.
const READ_BYTES_MAX: u64 = INPUT_BYTES_MAX as u64 + 1;

/// Maximum number of files per command.
const FILES_MAX: usize = 10_000;

/// The result of searching the inputs.
#[derive(Debug, Default)]
pub(super) struct Files {
    /// The files to load, each once, under the first name that led to it.
    paths: Vec<PathBuf>,
    /// Hidden entries, and files with other extensions.
    pub(super) skipped: Vec<PathBuf>,
    pub(super) empty_directories: Vec<PathBuf>,
    /// The canonical paths of `paths`.
    seen: HashSet<PathBuf>,
}

impl Files {
    /// Searches directories in name order, following symbolic links.
    pub(super) fn find(inputs: &[PathBuf]) -> Result<Self, CommandError> {
        if inputs.iter().filter(|path| is_stdin(path)).count() > 1 {
            return Err(CommandError::usage(
                "-f - may be given once: standard input can be read only once",
            ));
        }
        let mut files = Self::default();
        for path in inputs {
            if is_stdin(path) || !path.is_dir() {
                files.add(path.clone());
                continue;
            }
            let mut search = Search {
                root: fs::canonicalize(path).map_err(|error| unreadable(path, &error))?,
                visited: HashSet::new(),
                has_found: false,
                files: &mut files,
            };
            search.directory(path, DEPTH_MAX)?;
            if !search.has_found {
                return Err(failure(path, "contains no .yaml, .yml or .json file"));
            }
        }
        Ok(files)
    }

    /// Reads the name and text of each file.
    pub(super) fn read(&self) -> Result<Vec<(String, String)>, CommandError> {
        let paths = self.paths.iter();
        paths
            .map(|path| Ok((path.display().to_string(), read(path)?)))
            .collect()
    }

    fn add(&mut self, path: PathBuf) {
        // A pipe has no canonical path, and reading reports a missing file.
        let canonical = fs::canonicalize(&path).ok().filter(|_| !is_stdin(&path));
        if canonical.is_none_or(|it| self.seen.insert(it)) {
            self.paths.push(path);
        }
    }
}

/// The search of one input directory. `root` and `visited` are canonical.
struct Search<'a> {
    root: PathBuf,
    visited: HashSet<PathBuf>,
    has_found: bool,
    files: &'a mut Files,
}

impl Search<'_> {
    fn directory(&mut self, path: &Path, depth: usize) -> Result<(), CommandError> {
        let canonical = fs::canonicalize(path).map_err(|error| unreadable(path, &error))?;
        if canonical != self.root && self.root.starts_with(&canonical) {
            // `prod/up -> ..` would bring in `staging/`.
            let problem = "links to a parent of the input directory; link to the files or \
                           directories that belong to the config";
            return Err(failure(path, problem));
        }
        if !self.visited.insert(canonical) {
            return Ok(());
        }
        let entries = entries(path).map_err(|error| unreadable(path, &error))?;
        if entries.is_empty() {
            self.files.empty_directories.push(path.to_owned());
        }
        for entry in entries {
            self.entry(entry, depth)?;
            if self.files.paths.len() > FILES_MAX {
                let problem = format!("contains more than {FILES_MAX} files; apply it in parts");
                return Err(failure(path, &problem));
            }
        }
        Ok(())
    }

    fn entry(&mut self, path: PathBuf, depth: usize) -> Result<(), CommandError> {
        let name = path.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b".") {
            self.files.skipped.push(path);
            return Ok(());
        }
        // Whatever its name, a broken link may have led to a directory of config.
        let metadata = fs::metadata(&path).map_err(|error| unreadable(&path, &error))?;
        let extension = path.extension().unwrap_or_default();
        if metadata.is_dir() {
            let too_deep = || {
                failure(
                    &path,
                    &format!("is nested deeper than {DEPTH_MAX} directories"),
                )
            };
            self.directory(&path, depth.checked_sub(1).ok_or_else(too_deep)?)?;
        } else if EXTENSIONS
            .iter()
            .any(|it| extension.eq_ignore_ascii_case(it))
        {
            self.has_found = true;
            self.files.add(path);
        } else {
            self.files.skipped.push(path);
        }
        Ok(())
    }
}

pub(super) fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == STDIN
}

/// The entries of a directory, in name order.
pub(super) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
    entries.sort();
    Ok(entries)
}

fn failure(path: &Path, problem: &str) -> CommandError {
    CommandError::failed(format!("{} {problem}", path.display()))
}

fn unreadable(path: &Path, error: &io::Error) -> CommandError {
    let link = fs::read_link(path).map(|target| format!(", a link to {}", target.display()));
    let (name, link) = (path.display(), link.unwrap_or_default());
    CommandError::failed(format!("failed to read {name}{link}: {error}"))
}

pub(super) fn read(path: &Path) -> Result<String, CommandError> {
    let mut bytes = Vec::new();
    let result = if is_stdin(path) {
        io::stdin()
            .lock()
            .take(READ_BYTES_MAX)
            .read_to_end(&mut bytes)
    } else {
        File::open(path).and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut bytes))
    };
    result.map_err(|error| unreadable(path, &error))?;
    match decode_text(&path.display().to_string(), &bytes) {
        Ok(text) => Ok(text.into_owned()),
        Err(diagnostics) => Err(invalid_file(&diagnostics, path)),
    }
}

/// Builds an error whose diagnostics name the file even if they have no line.
fn invalid_file(diagnostics: &[Diagnostic], path: &Path) -> CommandError {
    let line = |diagnostic| DiagnosticLine {
        file: Some(path.display().to_string()),
        resource: None,
        ..DiagnosticLine::from(diagnostic)
    };
    CommandError::invalid_lines(diagnostics.iter().map(line).collect())
}
