//! Static files: the `files` field of a route.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::headers::{HeaderChange, HeaderEditsSpec};
use super::tls::SecretLookup;
use crate::validation::Validator;
use crate::value::encoding::Encoding;
use crate::value::http::HeaderText;

/// The maximum length of `index` and of `extensions`. Each entry may cost a request a system call.
const NAMES_MAX: usize = 8;
const CANDIDATES_MAX: usize = 32;
/// Stands for the request's path in a candidate.
const PATH_PLACEHOLDER: &str = "{path}";
/// Linux's `PATH_MAX` and `NAME_MAX`.
const PATH_BYTES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 255;

/// Serves the files of a directory on each node. The first of the `candidates` that exists
/// responds, and otherwise `fallback` or the route's `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FilesSpec {
    /// The absolute path of the directory. It must be at or below a `--files-root` of the node.
    pub root: String,
    /// The files to try, in order; at most 32.
    ///
    /// Default: the request's path, then `extensions`, then `index`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<CandidateSpec>,
    /// The extensions to try for a path that names no file: with `[html]`, `/about` serves
    /// `about.html`. At most 8.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extensions: Vec<String>,
    /// The files to try for a directory; at most 8. Directories are never listed.
    ///
    /// Default: `[index.html]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<Vec<String>>,
    /// The file below `root` that is served, with status 200, if no other is found.
    ///
    /// Default: none; the request goes to the route's `to`, or else gets a 404.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
    /// The encodings for which `NAME.zst`, `NAME.br` or `NAME.gz` is served in place of `NAME`, in
    /// order of preference.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub precompressed: Vec<Encoding>,
    /// Content types by extension, which take precedence over the built-in ones.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub content_types: BTreeMap<String, HeaderText>,
    /// Whether the built-in content types apply to the extensions that `content_types` lacks.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub builtin_types: Option<bool>,
    /// The content type of a file whose extension has none.
    ///
    /// Default: `application/octet-stream`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_type: Option<HeaderText>,
}

/// A file to try for a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CandidateSpec {
    /// A path below `root`. It may start with `{path}`, the request's path after any `rewrite`, as
    /// in `{path}.html`. `{path}/` matches a directory: the client is redirected to its path with a
    /// final slash, and there gets an `index` file or a 403.
    pub file: String,
    /// Mutations of the response if this file is served. They are applied after all others.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<Box<HeaderEditsSpec>>,
}

impl CandidateSpec {
    fn validate(&self, at: Validator<'_>) {
        let Self { file, headers } = self;
        let example = match file.strip_prefix(PATH_PLACEHOLDER) {
            Some("/") => "/a".to_owned(),
            Some(suffix) => format!("/a{suffix}"),
            None => file.clone(),
        };
        validate_file(&example, at.field("file"));
        at.field("file").reject_if(
            example.contains(PATH_PLACEHOLDER),
            format_args!("{PATH_PLACEHOLDER} must come first; move what precedes it to `root`"),
        );
        if let Some(headers) = headers {
            headers.validate(false, at.field("headers"));
            at.field("headers").reject_if(
                !headers.secrets("headers").is_empty(),
                "a response would reveal the Secret to every client; remove it",
            );
        }
    }

    fn compile(&self, index: &[Candidate], secrets: &dyn SecretLookup) -> Option<Vec<Candidate>> {
        let Self { file, headers } = self;
        let mut all = match file.strip_prefix(PATH_PLACEHOLDER) {
            Some("") => vec![Candidate::new(Via::Path, "")],
            Some("/") => [index, &[Candidate::new(Via::Directory, "/")]].concat(),
            Some(suffix) => vec![Candidate::new(Via::Suffix, suffix)],
            None => vec![Candidate::new(Via::Fallback, file)],
        };
        if let Some(headers) = headers {
            for candidate in &mut all {
                candidate.headers = headers.compile(secrets)?;
            }
        }
        Some(all)
    }
}

impl FilesSpec {
    /// `forwards` means that the route also has `to`.
    pub(crate) fn validate(&self, forwards: bool, at: Validator<'_>) {
        let Self {
            root,
            candidates,
            extensions,
            index,
            fallback,
            precompressed,
            content_types,
            builtin_types: _,
            default_type,
        } = self;
        validate_root(root, at.field("root"));
        at.field("candidates")
            .max_entries(candidates.len(), CANDIDATES_MAX, "remove some");
        for (position, candidate) in candidates.iter().enumerate() {
            candidate.validate(at.field("candidates").item(position));
        }
        at.field("extensions").reject_if(
            !candidates.is_empty() && !extensions.is_empty(),
            "`candidates` lists all files to try; add the extensions there",
        );
        at.field("default_type").reject_if(
            default_type
                .as_ref()
                .is_some_and(|it| !it.as_str().contains('/')),
            "invalid content type; write one such as text/plain",
        );
        let index = index.as_deref().unwrap_or_default();
        for (field, names, example) in [
            ("extensions", &**extensions, "html"),
            ("index", index, "index.html"),
        ] {
            let at = at.field(field);
            at.max_entries(names.len(), NAMES_MAX, "remove some");
            at.unique(names);
            for (position, name) in names.iter().enumerate() {
                at.item(position).reject_if(
                    !is_name(name) || name.starts_with('.'),
                    format_args!("invalid name; write one without a slash or a leading dot, such as {example}"),
                );
            }
        }
        if let Some(fallback) = fallback {
            let at = at.field("fallback");
            validate_file(fallback, at);
            at.reject_if(
                forwards,
                "the route already falls back to `to`; remove one of them",
            );
        }
        at.field("precompressed").unique(precompressed);
        for (extension, value) in content_types {
            at.field("content_types").reject_if(
                !is_name(extension) || extension.contains('.') || !value.as_str().contains('/'),
                format_args!("invalid entry {extension:?}; write an extension without a dot and a type, such as `md: text/plain`"),
            );
        }
    }

    /// `None` if a reference is unresolved.
    pub(crate) fn compile(&self, scope: &FileScope, secrets: &dyn SecretLookup) -> Option<Files> {
        let Self {
            root,
            candidates,
            extensions,
            index,
            fallback,
            precompressed,
            content_types,
            builtin_types,
            default_type,
        } = self;
        let index = index.clone().unwrap_or_else(|| vec!["index.html".into()]);
        let index = Vec::from_iter(
            index
                .iter()
                .map(|it| Candidate::new(Via::Index, &format!("/{it}"))),
        );
        let mut all = Vec::new();
        for candidate in candidates {
            all.extend(candidate.compile(&index, secrets)?);
        }
        if candidates.is_empty() {
            all.push(Candidate::new(Via::Path, ""));
            all.extend(
                extensions
                    .iter()
                    .map(|it| Candidate::new(Via::Suffix, &format!(".{it}"))),
            );
            all.extend(index);
        }
        all.extend(fallback.iter().map(|it| Candidate::new(Via::Fallback, it)));
        Some(Files {
            scope: scope.clone(),
            root: root.trim_end_matches('/').into(),
            candidates: all,
            is_listed: !candidates.is_empty(),
            precompressed: precompressed.clone(),
            content_types: (content_types.iter())
                .map(|(extension, value)| (extension.to_ascii_lowercase(), value.as_str().into()))
                .collect(),
            builtin_types: builtin_types.unwrap_or(true),
            default_type: default_type.as_ref().map(|it| it.as_str().into()),
        })
    }
}

/// A page of at most 1 MiB, which takes effect on each node that has the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceSpec {
    /// A directory at or below a `--files-root`.
    pub root: String,
    /// The file's path below `root`.
    pub path: String,
    /// The status for GET and HEAD: 200 or 503. Other methods get a 503.
    ///
    /// Default: `503`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
}

impl MaintenanceSpec {
    pub(crate) fn validate(spec: Option<&Self>, at: Validator<'_>) {
        let Some(Self { root, path, status }) = spec else {
            return;
        };
        validate_root(root, at.field("root"));
        validate_file(path, at.field("path"));
        at.field("status").reject_if(
            !matches!(status, None | Some(200 | 503)),
            "invalid status; write 200 or 503",
        );
    }

    pub(crate) fn compile(&self, scope: &FileScope) -> Box<Maintenance> {
        Box::new(Maintenance {
            file: Arc::new(Files::single(scope, &self.root, &self.path)),
            is_success: self.status == Some(200),
        })
    }
}

/// The compiled form of [`MaintenanceSpec`].
#[derive(Debug)]
pub struct Maintenance {
    /// The page is the `fallback` of these settings.
    pub file: Arc<Files>,
    /// GET and HEAD get a 200.
    pub is_success: bool,
}

impl Maintenance {
    /// The largest maintenance or error page. It is held in memory, and delays its response.
    pub const PAGE_BYTES_MAX: u64 = 1 << 20;

    /// The status for a request with this method, given the size of the page if that is known.
    pub fn status(&self, method: &str, size: Option<u64>) -> u16 {
        let has_content = size.is_none_or(|it| (1..=Self::PAGE_BYTES_MAX).contains(&it));
        if self.is_success && has_content && matches!(method, "GET" | "HEAD") {
            200
        } else {
            503
        }
    }
}

impl fmt::Display for Maintenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (root, path) = (&self.file.root, self.file.fallback().unwrap_or_default());
        write!(f, "maintenance: {root}{path}, while that file exists")
    }
}

pub(super) fn validate_root(root: &str, at: Validator<'_>) {
    at.reject_if(
        !is_path(root.strip_suffix('/').unwrap_or(root)),
        "invalid directory; write an absolute path without `.` or `..`, such as /srv/www",
    );
}

pub(super) fn validate_file(path: &str, at: Validator<'_>) {
    at.reject_if(
        !is_path(path) || path.contains('?') || path.split('/').any(|it| Files::hides(it.as_bytes())),
        "invalid file; write its path below `root`, such as /index.html, without a query or a hidden name",
    );
}

fn is_name(text: &str) -> bool {
    !matches!(text, "" | "." | "..")
        && text.len() <= NAME_BYTES_MAX
        && !text.contains(|c: char| c == '/' || c.is_control())
}

fn is_path(text: &str) -> bool {
    let names = text.strip_prefix('/');
    text.len() <= PATH_BYTES_MAX && names.is_some_and(|it| it.split('/').all(is_name))
}

/// How a candidate's name follows from the request's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// It is the path.
    Path,
    /// It is the path with a suffix.
    Suffix,
    /// It is a file in the path's directory, which the client must request with a final slash.
    Index,
    /// It is the path's directory itself, which ends the search.
    Directory,
    /// It is fixed.
    Fallback,
}

/// A file to try.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// What `text` means.
    pub via: Via,
    /// What follows the request's path, or the whole path of a fallback.
    pub text: String,
    /// The last mutations of the response.
    pub headers: Box<[HeaderChange]>,
}

impl Candidate {
    fn new(via: Via, text: &str) -> Self {
        Self {
            via,
            text: text.to_owned(),
            headers: Box::default(),
        }
    }

    /// The path below the root, if this applies to the request. Both paths start with a slash.
    /// `path` is `None` if it may name no file.
    pub fn name(&self, path: Option<&[u8]>) -> Option<Vec<u8>> {
        let text = self.text.as_bytes();
        if self.via == Via::Fallback {
            return Some(text.to_vec());
        }
        match path?.strip_suffix(b"/") {
            Some(directory) => text.starts_with(b"/").then(|| [directory, text].concat()),
            None => Some([path?, text].concat()),
        }
    }
}

/// Where a resource may read files, within the directories that a node allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileScope {
    /// That of the resource, which a node may confine to its own directory.
    pub namespace: Arc<str>,
    /// Whether a symbolic link may end outside the root.
    pub links_leave_root: bool,
}

/// How a route finds the file for a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// What confines the root and its links.
    pub scope: FileScope,
    /// An absolute path without a trailing slash.
    pub root: Arc<str>,
    /// In order.
    pub candidates: Vec<Candidate>,
    /// The config lists the candidates, so one that exists keeps any method from the upstream.
    pub is_listed: bool,
    /// In order of preference.
    pub precompressed: Vec<Encoding>,
    /// By extension, in lower case.
    pub content_types: BTreeMap<String, String>,
    /// Whether the built-in content types follow `content_types`.
    pub builtin_types: bool,
    /// The content type of all other files.
    pub default_type: Option<String>,
}

impl Files {
    /// The name in a `--files-root` that stands for [`FileScope::namespace`].
    pub const NAMESPACE_PLACEHOLDER: &str = "{namespace}";

    /// The settings that serve the file at `path` for `/`.
    pub(super) fn single(scope: &FileScope, root: &str, path: &str) -> Self {
        Self {
            scope: scope.clone(),
            root: root.trim_end_matches('/').into(),
            candidates: vec![Candidate::new(Via::Fallback, path)],
            is_listed: false,
            precompressed: Vec::new(),
            content_types: BTreeMap::new(),
            builtin_types: true,
            default_type: None,
        }
    }

    /// The path of the last candidate, if it is fixed.
    pub fn fallback(&self) -> Option<&str> {
        let last = self.candidates.last()?;
        (last.via == Via::Fallback).then_some(last.text.as_str())
    }

    /// Whether a file or directory of this name is never served.
    pub fn hides(name: &[u8]) -> bool {
        name.starts_with(b".") && name != b".well-known" && name != b".pnpm"
    }

    /// What is tried for `path`, in order.
    pub(crate) fn describe(&self, path: &str) -> String {
        let root = &self.root;
        let is_hidden = path.split('/').any(|it| Self::hides(it.as_bytes()));
        let (visible, mut tried) = ((!is_hidden).then_some(path.as_bytes()), Vec::new());
        for candidate in &self.candidates {
            let Some(name) = candidate.name(visible) else {
                continue;
            };
            let name = String::from_utf8_lossy(&name);
            let entry = match candidate.via {
                Via::Directory => format!("a 403 for the directory {name}"),
                _ if candidate.headers.is_empty() => name.into_owned(),
                _ => format!("{name} (with its own headers)"),
            };
            if !tried.contains(&entry) {
                tried.push(entry);
            }
        }
        if tried.is_empty() {
            return format!("{self}, which never serves {path}");
        }
        let mut text = format!("serve {} from {root}", tried.join(" or "));
        if !self.precompressed.is_empty() {
            let names = Vec::from_iter(self.precompressed.iter().map(|it| it.as_str()));
            text += &format!(" (precompressed: {})", names.join(", "));
        }
        if let Some(default_type) = &self.default_type {
            text += &format!(" (default type: {default_type})");
        }
        text
    }
}

impl fmt::Display for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "files from {}", self.root)
    }
}
