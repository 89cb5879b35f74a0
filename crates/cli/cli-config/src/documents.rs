//! Loads config documents from files, directories and standard input.
//!
//! Syntax errors and duplicates are reported before anything is sent. The source text is kept so
//! that later diagnostics can be given a line and column.

mod files;
mod from_file;
mod omissions;
mod positions;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::age;
use control_api::v1;
use proxy_config::{
    DEFAULT_NAMESPACE, Name, Resource, ResourceId, StoredValue, defined_ids, parse_manifests,
    parse_without_files,
};
use proxy_secrets::secret_warning;

use self::files::{Files, STDIN, is_stdin};

/// The `-f` option.
#[derive(Debug, clap::Args)]
pub struct Inputs {
    /// YAML or JSON file, directory (searched recursively for .yaml, .yml and .json files, following
    /// links and skipping hidden files), or `-` for standard input; repeatable
    #[arg(short = 'f', long = "file", value_name = "FILE|DIR|-", required = true)]
    inputs: Vec<PathBuf>,
}

/// The parsed inputs.
#[derive(Debug)]
pub struct Documents {
    pub resources: Vec<Resource>,
    /// Warnings about files that contributed nothing.
    pub(crate) omissions: Vec<DiagnosticLine>,
    /// The resources that only a skipped file defines, each with that file.
    pub(crate) skipped: BTreeMap<ResourceId, PathBuf>,
    /// The name and text of each input.
    texts: Vec<(String, String)>,
}

impl Documents {
    /// Fails if a skipped file defines a resource that `is_pruned`.
    pub(crate) fn check_pruning(
        &self,
        is_pruned: impl Fn(&ResourceId) -> bool,
    ) -> Result<(), CommandError> {
        let lost = self.skipped.iter().filter(|(id, _)| is_pruned(id));
        let diagnostics = Vec::from_iter(lost.map(|(id, path)| omissions::skipped_line(path, id)));
        if diagnostics.is_empty() {
            return Ok(());
        }
        let message = "--prune would delete what a skipped file defines; nothing was changed; if \
                       that is intended, move the file out of the directory";
        Err(CommandError {
            diagnostics,
            ..CommandError::new(ErrorKind::Refused, message)
        })
    }

    /// Adds source positions to the diagnostics of `error` that lack one.
    pub(crate) fn locate(&self, mut error: CommandError) -> CommandError {
        positions::add(&mut error.diagnostics, &self.resources, &self.texts);
        error
    }

    /// Adds source positions to the `warnings` of validation, and the warnings that depend on this
    /// machine's clock and files.
    pub(crate) fn complete_warnings(&self, warnings: &mut Vec<DiagnosticLine>) {
        let now = age::unix_seconds(SystemTime::now());
        let expired = self
            .resources
            .iter()
            .filter_map(|it| secret_warning(it, now));
        warnings.extend(expired.map(|it| DiagnosticLine::from_text(it.to_string())));
        positions::add(warnings, &self.resources, &self.texts);
        warnings.extend_from_slice(&self.omissions);
    }
}

impl Inputs {
    /// Inputs that do not come from this option.
    pub fn new(inputs: Vec<PathBuf>) -> Self {
        Self { inputs }
    }

    /// Whether one of the inputs is standard input.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.inputs.iter().any(|path| is_stdin(path))
    }

    /// Reads the name and text of each input.
    pub fn read_texts(&self) -> Result<Vec<(String, String)>, CommandError> {
        Files::find(&self.inputs)?.read()
    }

    /// Reads all documents and rejects duplicates. If `namespace` is given, it replaces the
    /// namespace `default`, whether explicit or implied.
    pub fn load(&self, namespace: Option<&str>) -> Result<Documents, CommandError> {
        self.read(namespace)?.parse(&|_| None, |_| false)
    }

    /// Like [`load`](Self::load), but accepts the output of an import that found nothing to convert.
    pub(crate) fn load_for_validation(
        &self,
        namespace: Option<&str>,
    ) -> Result<Documents, CommandError> {
        let is_empty_import = |text: &str| text.trim() == import::NO_RESOURCES;
        self.read(namespace)?.parse(&|_| None, is_empty_import)
    }

    /// Like [`load`](Self::load), but without the files of Settings, which may be gone already.
    pub(crate) fn load_for_deletion(
        &self,
        namespace: Option<&str>,
    ) -> Result<Documents, CommandError> {
        let sources = Sources {
            skips_files: true,
            ..self.read(namespace)?
        };
        sources.parse(&|_| None, |_| false)
    }

    /// Reads the inputs without parsing them.
    pub(crate) fn read(&self, namespace: Option<&str>) -> Result<Sources, CommandError> {
        let namespace = namespace.map(parse_namespace).transpose()?;
        let files = Files::find(&self.inputs)?;
        let mut texts = files.read()?;
        from_file::retain_manifests(&mut texts);
        Ok(Sources {
            namespace,
            files,
            texts,
            skips_files: false,
        })
    }
}

/// The inputs as text.
pub(crate) struct Sources {
    /// Replaces the namespace `default`.
    namespace: Option<Name>,
    files: Files,
    texts: Vec<(String, String)>,
    /// Whether the files that Settings name in `from_file` stay unread.
    skips_files: bool,
}

impl Sources {
    /// The namespaces of the documents.
    pub(crate) fn namespaces(&self) -> BTreeSet<Arc<str>> {
        let ids = self.texts.iter().flat_map(|(_, text)| defined_ids(text));
        ids.map(|id| resolve(id, self.namespace.as_ref()).name.namespace)
            .collect()
    }

    /// Parses each document, merged into its `stored` resource.
    pub(crate) fn parse(
        self,
        stored: StoredValue<'_>,
        may_be_empty: fn(&str) -> bool,
    ) -> Result<Documents, CommandError> {
        let Self {
            namespace,
            files,
            texts,
            skips_files,
        } = self;
        let sources = texts.iter().map(|(source, text)| (&**source, &**text));
        let resolve = |id| resolve(id, namespace.as_ref());
        let stored = |id: &ResourceId| stored(&resolve(id.clone()));
        let parsed = if skips_files {
            parse_without_files(sources)
        } else {
            parse_manifests(sources, &from_file::read, &stored)
        };
        let mut resources = parsed.map_err(|diagnostics| CommandError::invalid(&diagnostics))?;
        if let Some(namespace) = &namespace {
            for metadata in resources.iter_mut().map(|resource| &mut resource.metadata) {
                if metadata.namespace.as_str() == DEFAULT_NAMESPACE {
                    metadata.namespace = namespace.clone();
                }
            }
        }
        let skipped = omissions::skipped(&files, &resources, resolve);
        let omissions = omissions::warnings(&files, &texts, &skipped);
        // What a failed generator prints, or a jq filter that selects nothing.
        let stdin_is_empty = texts
            .iter()
            .any(|(source, text)| source == STDIN && matches!(text.trim(), "" | "null" | "[]"));
        let is_expected = texts.iter().all(|(_, text)| may_be_empty(text));
        if (resources.is_empty() && !is_expected) || stdin_is_empty {
            let all = texts
                .iter()
                .filter(|(source, _)| !stdin_is_empty || source == STDIN);
            let all = all.map(|(source, _)| &**source);
            return Err(CommandError::failed(format!(
                "no documents found in {}; check the command that generates them",
                all.collect::<Vec<_>>().join(", ")
            )));
        }
        Ok(Documents {
            resources,
            omissions,
            skipped,
            texts,
        })
    }
}

/// The resource as part of a request.
pub(crate) fn document(resource: &Resource) -> v1::Document {
    let source = resource.location.as_ref().map(ToString::to_string);
    v1::Document {
        source: source.unwrap_or_default(),
        json: resource.canonical_json().into(),
    }
}

/// Applies `--namespace`.
fn resolve(mut id: ResourceId, namespace: Option<&Name>) -> ResourceId {
    if let Some(namespace) = namespace.filter(|_| &*id.name.namespace == DEFAULT_NAMESPACE) {
        id.name.namespace = namespace.as_str().into();
    }
    id
}

fn parse_namespace(text: &str) -> Result<Name, CommandError> {
    text.parse()
        .map_err(|error| CommandError::usage(format!("--namespace: {error}")))
}
