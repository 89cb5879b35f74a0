//! Static files: the `files` field of a route.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::encoding::Encoding;
use crate::value::http::HeaderText;

/// The maximum length of `index` and of `extensions`. Each entry may cost a request a system call.
const CANDIDATES_MAX: usize = 8;
/// Linux's `PATH_MAX` and `NAME_MAX`.
const PATH_BYTES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 255;

/// Serves the files of a directory on each node. It tries the request's path after any `rewrite`,
/// then `extensions`, then `index`, and finally `fallback` or the route's `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FilesSpec {
    /// The absolute path of the directory. It must be at or below a `--files-root` of the node.
    pub root: String,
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
}

impl FilesSpec {
    /// `forwards` means that the route also has `to`.
    pub(crate) fn validate(&self, forwards: bool, at: Validator<'_>) {
        let Self {
            root,
            extensions,
            index,
            fallback,
            precompressed,
            content_types,
        } = self;
        validate_root(root, at.field("root"));
        let index = index.as_deref().unwrap_or_default();
        for (field, names, example) in [
            ("extensions", &**extensions, "html"),
            ("index", index, "index.html"),
        ] {
            let at = at.field(field);
            at.max_entries(names.len(), CANDIDATES_MAX, "remove some");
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

    pub(crate) fn compile(&self, namespace: &Arc<str>) -> Files {
        let Self {
            root,
            extensions,
            index,
            fallback,
            precompressed,
            content_types,
        } = self;
        Files {
            namespace: namespace.clone(),
            root: root.trim_end_matches('/').into(),
            suffixes: extensions.iter().map(|it| format!(".{it}")).collect(),
            index: index.clone().unwrap_or_else(|| vec!["index.html".into()]),
            fallback: fallback.clone(),
            precompressed: precompressed.clone(),
            content_types: (content_types.iter())
                .map(|(extension, value)| (extension.to_ascii_lowercase(), value.as_str().into()))
                .collect(),
        }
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

/// How a route finds the file for a path.
#[derive(Debug, PartialEq, Eq)]
pub struct Files {
    /// That of the resource, which a node may confine to its own directory.
    pub namespace: Arc<str>,
    /// An absolute path without a trailing slash.
    pub root: Arc<str>,
    /// The extensions to try, each with its dot.
    pub suffixes: Vec<String>,
    /// The names to try in a directory.
    pub index: Vec<String>,
    /// A path below `root`, with a leading slash.
    pub fallback: Option<String>,
    /// In order of preference.
    pub precompressed: Vec<Encoding>,
    /// By extension, in lower case.
    pub content_types: BTreeMap<String, String>,
}

impl Files {
    /// The name in a `--files-root` that stands for [`Self::namespace`].
    pub const NAMESPACE_PLACEHOLDER: &str = "{namespace}";

    /// The settings that serve the file at `path` for `/`.
    pub(super) fn single(namespace: &Arc<str>, root: &str, path: &str) -> Self {
        Self {
            namespace: namespace.clone(),
            root: root.trim_end_matches('/').into(),
            suffixes: Vec::new(),
            index: Vec::new(),
            fallback: Some(path.to_owned()),
            precompressed: Vec::new(),
            content_types: BTreeMap::new(),
        }
    }

    /// Whether a file or directory of this name is never served.
    pub fn hides(name: &[u8]) -> bool {
        name.starts_with(b".") && name != b".well-known"
    }

    /// What is tried for `path`, in order.
    pub(crate) fn describe(&self, path: &str) -> String {
        let root = &self.root;
        let (suffixes, slash) = match path.ends_with('/') {
            true => (&[][..], ""),
            false => (&*self.suffixes, "/"),
        };
        let mut tried = Vec::from_iter((!slash.is_empty()).then(|| path.to_owned()));
        tried.extend(suffixes.iter().map(|it| format!("{path}{it}")));
        tried.extend(self.index.iter().map(|it| format!("{path}{slash}{it}")));
        tried.extend(self.fallback.clone().filter(|it| !tried.contains(it)));
        if tried.is_empty() || path.split('/').any(|it| Self::hides(it.as_bytes())) {
            return format!("{self}, which never serves {path}");
        }
        let mut text = format!("serve {} from {root}", tried.join(" or "));
        if !self.precompressed.is_empty() {
            let names = Vec::from_iter(self.precompressed.iter().map(|it| it.as_str()));
            text += &format!(" (precompressed: {})", names.join(", "));
        }
        text
    }
}

impl fmt::Display for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "files from {}", self.root)
    }
}
