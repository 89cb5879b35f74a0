//! The input of `kv apply` and `kv diff`: directories of files, maps and exports, of which later
//! ones override earlier ones.

mod document;
mod format;
mod refusal;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::escape;
use key_document::{Conversion, check_json, flatten};
use model::is_application_key;
use proxy_syntax::expansion::ExpansionLimit;

use self::document::{Entries, Field, by_reference, merge};
use self::format::Parsed;
use self::refusal::MapError;
use super::interaction::{invalid, unreadable};
use super::plan::{BYTES_MAX, Values};
use crate::kv::listing::refuse_keys;
use crate::kv::transfer::file;

/// An input may be larger than one commit, because only its changes are written.
const INPUT_KEYS_MAX: usize = 200_000;
const INPUT_BYTES_MAX: usize = 256 << 20;

/// Where and how the input is stored.
pub(super) struct Target {
    pub(super) prefix: Bytes,
    /// The prefix of the keys in an export, if it is another one.
    pub(super) export_prefix: Option<Bytes>,
    pub(super) conversion: Conversion,
    /// The flags that select this mesh, for a command that an error suggests.
    pub(super) mesh_flags: String,
}

#[derive(Default)]
pub(super) struct Input {
    pub(super) values: Values,
    /// The files and directories that were skipped.
    pub(super) hidden_files: Vec<String>,
    /// The keys that they stand for.
    pub(super) hidden_keys: Vec<Vec<u8>>,
    pub(super) warnings: Vec<String>,
    /// Whether the first path has any keys, without those of the paths that override it.
    pub(super) has_base: bool,
    pub(super) has_map: bool,
}

impl Input {
    /// Reads each of `paths`, or standard input for `-`.
    pub(super) fn read(paths: &[PathBuf], target: &Target) -> Result<Self, CommandError> {
        if paths.iter().filter(|it| it.as_os_str() == "-").count() > 1 {
            return Err(CommandError::usage("`-f -` can be given only once"));
        }
        let mut reader = Reader::new(target);
        for (index, path) in paths.iter().enumerate() {
            reader.add_path(path)?;
            reader.input.has_base |=
                index == 0 && !(reader.input.values.is_empty() && reader.map.is_empty());
        }
        reader.finish()
    }
}

struct Reader<'a> {
    target: &'a Target,
    input: Input,
    /// The maps since the last directory or export, merged. They become keys only afterwards,
    /// because their names decide which keys those are.
    map: Entries,
    has_export: bool,
    bytes: usize,
    /// Each key of a map repeats the names of the maps around it.
    expansion: ExpansionLimit,
}

impl<'a> Reader<'a> {
    fn new(target: &'a Target) -> Self {
        Self {
            target,
            input: Input::default(),
            map: Vec::new(),
            has_export: false,
            bytes: 0,
            expansion: ExpansionLimit::default(),
        }
    }

    fn add_path(&mut self, path: &Path) -> Result<(), CommandError> {
        if path.as_os_str() == "-" {
            let name = Path::new("standard input");
            return self.add_document(name, &read_limited(name, io::stdin())?);
        }
        if !path.is_dir() {
            return self.add_document(path, &read_file(path)?);
        }
        self.flatten_map()?;
        let root = path.canonicalize().map_err(|it| unreadable(path, &it))?;
        let (target, mut layer) = (self.target, Values::new());
        self.add_directory(&root, path, &target.prefix, &mut layer)?;
        self.add_relative(layer)
    }

    fn finish(mut self) -> Result<Input, CommandError> {
        if self.target.export_prefix.is_some() && !self.has_export {
            return Err(CommandError::usage(
                "--strip-prefix applies only to the output of `kv export`; leave it out",
            ));
        }
        self.flatten_map()?;
        self.input.hidden_files.sort();
        Ok(self.input)
    }

    /// Adds a key to `layer`, which holds those of one directory, export or merged map.
    fn add(&mut self, layer: &mut Values, key: Bytes, value: Bytes) -> Result<(), String> {
        self.bytes += key.len() + value.len();
        if self.input.values.len() + layer.len() == INPUT_KEYS_MAX || self.bytes > INPUT_BYTES_MAX {
            return Err(format!(
                "the input has more than {INPUT_KEYS_MAX} keys or {} MiB; apply longer prefixes \
                 separately",
                INPUT_BYTES_MAX >> 20
            ));
        }
        let problem = if !is_application_key(&key) {
            "is reserved for Skein; use another --prefix, or `skein apply` for config"
        } else if layer.insert(key.clone(), value).is_some() {
            "is given twice; keep one of them"
        } else {
            return Ok(());
        };
        Err(format!("`{}` {problem}", escape::line(&key)))
    }

    /// Adds a file or an exported value, whose bytes are never converted.
    fn add_stored(&mut self, layer: &mut Values, key: Bytes, value: Bytes) -> Result<(), String> {
        if self.target.conversion == Conversion::Json {
            check_json(&value).map_err(|problem| format!("`{}`: {problem}", escape::line(&key)))?;
        }
        self.add(layer, key, value)
    }

    fn add_directory(
        &mut self,
        root: &Path,
        dir: &Path,
        prefix: &[u8],
        layer: &mut Values,
    ) -> Result<(), CommandError> {
        for entry in fs::read_dir(dir).map_err(|it| unreadable(dir, &it))? {
            let entry = entry.map_err(|it| unreadable(dir, &it))?;
            let (name, path) = (entry.file_name(), entry.path());
            let kind = entry.file_type().map_err(|it| unreadable(&path, &it))?;
            let mut key = [prefix, name.as_bytes()].concat();
            if name.as_bytes().starts_with(b".") {
                self.input.hidden_files.push(path.display().to_string());
                self.input.hidden_keys.push(key);
            } else if kind.is_dir() {
                key.push(b'/');
                self.add_directory(root, &path, &key, layer)?;
            } else if kind.is_file() || links_to_input(root, &path) {
                let added = self.add_stored(layer, key.into(), read_file(&path)?.into());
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

    fn add_document(&mut self, path: &Path, bytes: &[u8]) -> Result<(), CommandError> {
        match format::parse(path, bytes, &mut self.input.warnings)? {
            Parsed::Export => self.add_export(path, bytes),
            Parsed::Map(entries) => {
                self.input.has_map = true;
                self.expansion.add_input(bytes.len());
                merge(&mut self.map, entries);
                Ok(())
            }
        }
    }

    fn add_export(&mut self, path: &Path, bytes: &[u8]) -> Result<(), CommandError> {
        self.flatten_map()?;
        self.has_export = true;
        let entries = file::parse(bytes).map_err(|it| invalid(path, &it))?.entries;
        let (target, mut layer) = (self.target, Values::new());
        let old = target.export_prefix.as_ref().unwrap_or(&target.prefix);
        let message = match target.export_prefix {
            Some(_) => "these keys of the export do not start with --strip-prefix",
            None => {
                "these keys of the export do not start with --prefix; to copy them there, pass \
                 their own prefix as --strip-prefix"
            }
        };
        let keys = entries.iter().map(|entry| &entry.key);
        refuse_keys(keys.filter(|key| !key.starts_with(old)), message)?;
        for entry in entries {
            let key = [&target.prefix, &entry.key[old.len()..]].concat();
            let added = self.add_stored(&mut layer, key.into(), entry.value);
            added.map_err(|problem| invalid(path, &problem))?;
        }
        self.input.values.append(&mut layer);
        Ok(())
    }

    fn flatten_map(&mut self) -> Result<(), CommandError> {
        let (target, map) = (self.target, std::mem::take(&mut self.map));
        let (prefix, mut layer) = (&target.prefix, Values::new());
        let mut add = |field: &Field, key: Vec<u8>, value: String| {
            let size = key.len() - prefix.len() + value.len();
            let charged = self.expansion.charge(size);
            let added = charged.and_then(|()| self.add(&mut layer, key.into(), value.into()));
            added.map_err(|problem| MapError::new(field, &problem))
        };
        flatten(by_reference(&map), prefix, target.conversion, &mut add)
            .map_err(|error| error.explain(target))?;
        self.add_relative(layer)
    }

    /// Refuses names that all include the prefix, with which `--prune` would move every key.
    fn add_relative(&mut self, mut layer: Values) -> Result<(), CommandError> {
        let twice = self.target.prefix.repeat(2);
        let is_relative = layer.keys().any(|key| !key.starts_with(&twice));
        if is_relative || twice.is_empty() || layer.is_empty() {
            self.input.values.append(&mut layer);
            return Ok(());
        }
        let message = format!(
            "every key would start with `{}`; names are relative to --prefix, so leave it out of them",
            escape::line(&twice)
        );
        Err(CommandError::new(ErrorKind::Refused, message))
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
