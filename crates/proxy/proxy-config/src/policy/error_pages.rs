//! Error pages: the `error_pages` field of a listener, a virtual host and a route.

pub(crate) mod template;

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::files::{FileScope, Files, validate_file, validate_root};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::status::StatusRange;
use template::{Format, PageTemplate};

/// The maximum length of `error_pages` and of `statuses`.
const ENTRIES_MAX: usize = 64;

/// Replaces the body of error responses. The entry of the most specific level applies, and within
/// a level the one with the narrowest range. Without `html`, `file` or `json`, it keeps the body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ErrorPageSpec {
    /// Statuses from 400 to 599, such as `[404, 502-504]` or `[5xx]`.
    pub statuses: Vec<StatusRange>,
    /// Also replaces the bodies of upstream responses.
    ///
    /// Default: `false`; only those of local replies.
    #[serde(default, skip_serializing_if = "is_default")]
    pub upstream: bool,
    /// An HTML page of at most 64 KiB. It may contain the variables of header values, and
    /// `%LOCAL_REPLY_BODY%`. Their values are escaped.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub html: Option<String>,
    /// A file on each node, in place of `html`. If it cannot be read, the original body is sent.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<ErrorFileSpec>,
    /// A JSON document as text, with the same variables and limit as `html`. It is sent unless
    /// there is also `html` or `file`, and the request's `Accept` prefers HTML.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json: Option<String>,
}

/// A file of at most 1 MiB, which is sent unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ErrorFileSpec {
    /// The absolute path of a directory at or below a `--files-root` of the node.
    pub root: String,
    /// The file's path below `root`, such as `/50x.html`.
    pub path: String,
}

impl ErrorPageSpec {
    pub(crate) fn validate_all(specs: &[Self], at: Validator<'_>) {
        at.max_entries(specs.len(), ENTRIES_MAX, "remove some");
        let mut seen = Vec::new();
        for (index, spec) in specs.iter().take(ENTRIES_MAX).enumerate() {
            spec.validate(at.item(index));
            for range in spec.statuses.iter().take(ENTRIES_MAX) {
                if seen.contains(&range) {
                    at.item(index).field("statuses").reject_duplicate(range);
                }
                seen.push(range);
            }
        }
    }

    fn validate(&self, at: Validator<'_>) {
        let Self {
            statuses,
            upstream: _,
            html,
            file,
            json,
        } = self;
        at.field("statuses")
            .max_entries(statuses.len(), ENTRIES_MAX, "use a range");
        at.field("statuses").reject_if(
            statuses.is_empty() || statuses.iter().any(|it| *it.0.start() < 400),
            "list statuses from 400 to 599, such as [404, 5xx]",
        );
        for (field, text, format) in [("html", html, Format::Html), ("json", json, Format::Json)] {
            if let Some(Err(error)) = text.as_ref().map(|it| PageTemplate::parse(it, format)) {
                at.field(field).reject(error);
            }
        }
        if let Some(ErrorFileSpec { root, path }) = file {
            let at = at.field("file");
            at.reject_if(
                html.is_some(),
                "the entry already has `html`; remove one of them",
            );
            validate_root(root, at.field("root"));
            validate_file(path, at.field("path"));
        }
    }

    pub(crate) fn compile_all(specs: &[Self], scope: &FileScope) -> ErrorPages {
        let pages = specs.iter().map(|it| it.compile(scope));
        ErrorPages((!specs.is_empty()).then(|| Arc::new(pages.collect())))
    }

    fn compile(&self, scope: &FileScope) -> ErrorPage {
        let Self {
            statuses,
            upstream,
            html,
            file,
            json,
        } = self;
        let parse = |text: Option<&str>, format| PageTemplate::parse(text?, format).ok();
        ErrorPage {
            statuses: statuses.clone(),
            upstream: *upstream,
            html: parse(html.as_deref(), Format::Html),
            file: file
                .as_ref()
                .map(|it| Arc::new(Files::single(scope, &it.root, &it.path))),
            json: parse(json.as_deref(), Format::Json),
        }
    }
}

/// The error pages of one level. It is a single pointer, because every route has two.
#[derive(Debug, Clone, Default)]
pub struct ErrorPages(Option<Arc<Vec<ErrorPage>>>);

impl ErrorPages {
    /// The entries, in config order.
    pub fn entries(&self) -> &[ErrorPage] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }

    /// The first entry among those with the narrowest range that contains `status`.
    pub fn find(&self, status: u16) -> Option<&ErrorPage> {
        let matching = self.entries().iter().flat_map(|page| {
            let ranges = page
                .statuses
                .iter()
                .filter(move |it| it.0.contains(&status));
            ranges.map(move |range| (range.0.len(), page))
        });
        matching
            .min_by_key(|(width, _)| *width)
            .map(|(_, page)| page)
    }
}

/// A compiled entry of `error_pages`.
#[derive(Debug)]
pub struct ErrorPage {
    statuses: Vec<StatusRange>,
    /// It also applies to upstream responses.
    pub upstream: bool,
    /// The inline HTML.
    pub html: Option<PageTemplate>,
    /// The page is the `fallback` of these settings.
    pub file: Option<Arc<Files>>,
    /// The inline JSON.
    pub json: Option<PageTemplate>,
}

impl fmt::Display for ErrorPage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let statuses = Vec::from_iter(self.statuses.iter().map(ToString::to_string)).join(", ");
        let path = |it: &Files| format!("{}{}", it.root, it.fallback().unwrap_or_default());
        let mut forms = Vec::from_iter(self.file.as_deref().map(path));
        forms.extend(self.html.as_ref().map(|_| "HTML".to_owned()));
        forms.extend(self.json.as_ref().map(|_| "JSON".to_owned()));
        match (&*forms.join(" or "), self.upstream) {
            ("", _) => write!(f, "{statuses}: none"),
            (forms, false) => write!(f, "{statuses}: {forms}"),
            (forms, true) => write!(f, "{statuses}: {forms}, also for upstream responses"),
        }
    }
}
