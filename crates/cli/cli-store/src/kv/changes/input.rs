//! The input of `kv apply` and `kv diff`: a directory of files, a map, or an export.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use cli_base::error::{CommandError, DiagnosticLine};
use cli_base::output::escape;
use key_document::{Encoding, Refusal, Shape, Source, check_json, flatten};
use model::is_application_key;
use proxy_syntax::expansion::ExpansionLimit;
use proxy_syntax::tree::{Entry, Node, Position, Style, SyntaxError, Value};
use proxy_syntax::{Diagnostic, decode_text, only_document};

use super::interaction::{invalid, unreadable};
use super::plan::{BYTES_MAX, Values};
use crate::kv::listing::refuse_keys;
use crate::kv::transfer::file;

/// An input may be larger than one commit, because only its changes are written.
const INPUT_KEYS_MAX: usize = 200_000;
const INPUT_BYTES_MAX: usize = 256 << 20;

#[derive(Default)]
pub(super) struct Input {
    pub(super) values: Values,
    /// The files and directories that were skipped.
    pub(super) hidden_files: Vec<String>,
    /// The keys that they stand for.
    pub(super) hidden_keys: Vec<Vec<u8>>,
    bytes: usize,
    /// Each key of a map repeats the names of the maps around it.
    expansion: ExpansionLimit,
    encoding: Encoding,
}

impl Input {
    /// Reads `path`, or standard input for `-`, as keys below `prefix`.
    pub(super) fn read(
        path: &Path,
        prefix: &[u8],
        encoding: Encoding,
    ) -> Result<Self, CommandError> {
        let mut input = Self {
            encoding,
            ..Self::default()
        };
        if path.as_os_str() == "-" {
            let name = Path::new("standard input");
            input.add_document(name, &read_limited(name, io::stdin())?, prefix)?;
        } else if path.is_dir() {
            let root = path.canonicalize().map_err(|it| unreadable(path, &it))?;
            input.add_directory(&root, path, prefix)?;
            input.hidden_files.sort();
            input.check_relative(path, prefix)?;
        } else {
            input.add_document(path, &read_file(path)?, prefix)?;
        }
        Ok(input)
    }

    fn add(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        self.bytes += key.len() + value.len();
        if self.values.len() == INPUT_KEYS_MAX || self.bytes > INPUT_BYTES_MAX {
            return Err(format!(
                "the input has more than {INPUT_KEYS_MAX} keys or {} MiB; apply longer prefixes \
                 separately",
                INPUT_BYTES_MAX >> 20
            ));
        }
        let problem = if !is_application_key(&key) {
            "is reserved for Skein; use another --prefix, or `skein apply` for config"
        } else if self.values.insert(key.clone(), value).is_some() {
            "is given twice; keep one of them"
        } else {
            return Ok(());
        };
        Err(format!("`{}` {problem}", escape::line(&key)))
    }

    /// Adds a file or an exported value, whose bytes are never converted.
    fn add_stored(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        if self.encoding == Encoding::Json {
            check_json(&value).map_err(|problem| format!("`{}`: {problem}", escape::line(&key)))?;
        }
        self.add(key, value)
    }

    fn add_directory(
        &mut self,
        root: &Path,
        dir: &Path,
        prefix: &[u8],
    ) -> Result<(), CommandError> {
        for entry in fs::read_dir(dir).map_err(|it| unreadable(dir, &it))? {
            let entry = entry.map_err(|it| unreadable(dir, &it))?;
            let (name, path) = (entry.file_name(), entry.path());
            let kind = entry.file_type().map_err(|it| unreadable(&path, &it))?;
            let mut key = [prefix, name.as_bytes()].concat();
            if name.as_bytes().starts_with(b".") {
                self.hidden_files.push(path.display().to_string());
                self.hidden_keys.push(key);
            } else if kind.is_dir() {
                key.push(b'/');
                self.add_directory(root, &path, &key)?;
            } else if kind.is_file() || links_to_input(root, &path) {
                let added = self.add_stored(key.into(), read_file(&path)?.into());
                added.map_err(|problem| invalid(&path, &problem))?;
            } else {
                return Err(invalid(
                    &path,
                    "this is neither a regular file nor a link to another file of the input; \
                     remove it, or replace it with a copy",
                ));
            }
        }
        Ok(())
    }

    fn add_document(
        &mut self,
        path: &Path,
        bytes: &[u8],
        prefix: &[u8],
    ) -> Result<(), CommandError> {
        let source = path.display().to_string();
        let refuse = |diagnostics: Vec<Diagnostic>| CommandError {
            diagnostics: diagnostics.iter().map(DiagnosticLine::from).collect(),
            ..invalid(path, "expected a YAML or JSON map of names to values")
        };
        let text = decode_text(&source, bytes).map_err(refuse)?;
        let Some(document) = only_document(&source, "", &text).map_err(refuse)? else {
            return Ok(());
        };
        if document.field("format").and_then(Node::text) == Some("skein-kv-1") {
            for entry in file::parse(bytes).map_err(|it| invalid(path, &it))?.entries {
                self.add_stored(entry.key, entry.value)
                    .map_err(|it| invalid(path, &it))?;
            }
            let outside = self.values.keys().filter(|key| !key.starts_with(prefix));
            return refuse_keys(
                outside,
                "these keys of the export do not start with --prefix",
            );
        }
        let Value::Map(entries) = &document.value else {
            return Err(refuse(Vec::new()));
        };
        self.expansion.add_input(text.len());
        self.add_map(entries, prefix).map_err(|error| {
            let location = error.position.in_file(source.as_str().into());
            refuse(vec![Diagnostic::new("", "", &error.text).at(location)])
        })?;
        self.check_relative(path, prefix)
    }

    fn add_map(&mut self, entries: &[Entry], prefix: &[u8]) -> Result<(), SyntaxError> {
        let encoding = self.encoding;
        let mut add = |field: Field<'_>, key: Vec<u8>, value: String| {
            let size = key.len() - prefix.len() + value.len();
            let charged = self.expansion.charge(size);
            let added = charged.and_then(|()| self.add(key.into(), value.into()));
            added.map_err(|problem| MapError(SyntaxError::new(problem, field.position)))
        };
        flatten(fields(entries), prefix, encoding, &mut add).map_err(|error| error.0)
    }

    /// Refuses names that all include the prefix, with which `--prune` would move every key.
    fn check_relative(&self, path: &Path, prefix: &[u8]) -> Result<(), CommandError> {
        let twice = prefix.repeat(2);
        let is_relative = self.values.keys().any(|key| !key.starts_with(&twice));
        if is_relative || prefix.is_empty() || self.values.is_empty() {
            return Ok(());
        }
        let problem = format!(
            "every key would start with `{}`; names are relative to --prefix, so leave it out of them",
            escape::line(&twice)
        );
        Err(invalid(path, &problem))
    }
}

/// A node, and the position of its name if it has one.
#[derive(Clone, Copy)]
struct Field<'a> {
    node: &'a Node,
    position: Position,
}

fn fields(entries: &[Entry]) -> Vec<(&str, Field<'_>)> {
    Vec::from_iter(entries.iter().map(|entry| {
        let (node, position) = (&entry.node, entry.position);
        (&*entry.key, Field { node, position })
    }))
}

impl<'a> Source<'a> for Field<'a> {
    fn shape(self) -> Shape<'a, Self> {
        match &self.node.value {
            // The parser reports a missing value as `~`.
            Value::Scalar(text, Style::Plain) if matches!(&**text, "" | "~") => Shape::Missing,
            Value::Scalar(text, Style::Plain | Style::Bare) => Shape::Plain(text),
            Value::Scalar(text, Style::Quoted) => Shape::Quoted(text),
            Value::List(items) => {
                Shape::List(items.iter().map(|node| Field { node, ..self }).collect())
            }
            Value::Map(entries) => Shape::Map(fields(entries)),
        }
    }
}

struct MapError(SyntaxError);

impl From<Refusal<Field<'_>>> for MapError {
    fn from(refusal: Refusal<Field<'_>>) -> Self {
        let text = format!("`{}` {}", escape::line(&refusal.key), refusal.problem);
        Self(SyntaxError::new(text, refusal.node.position))
    }
}

/// A link in an unreviewed branch must not put other files of the machine, or `.git/config`, into a
/// diff or the store.
fn links_to_input(root: &Path, link: &Path) -> bool {
    let is_visible = |path: &Path| path.iter().all(|name| !name.as_bytes().starts_with(b"."));
    link.canonicalize()
        .is_ok_and(|target| target.is_file() && target.strip_prefix(root).is_ok_and(is_visible))
}

fn read_file(path: &Path) -> Result<Vec<u8>, CommandError> {
    read_limited(path, File::open(path).map_err(|it| unreadable(path, &it))?)
}

fn read_limited(path: &Path, reader: impl Read) -> Result<Vec<u8>, CommandError> {
    let mut bytes = Vec::new();
    let read = reader.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    if read.map_err(|it| unreadable(path, &it))? > BYTES_MAX {
        let problem = format!("it is larger than {} MiB; split it", BYTES_MAX >> 20);
        return Err(invalid(path, &problem));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
