//! What the configured filters of a request leave for each other and for the pipeline.

use std::cell::RefCell;
use std::rc::Rc;

use proxy_config::RequestPath;
use proxy_filters::{BodyChunk, Claims, FilterLog};

use super::target::Target;

/// Exists only for a request that has a configured filter.
#[derive(Debug, Clone, Default)]
pub(crate) struct FilterData {
    pub(crate) claims: Option<Rc<Claims>>,
    /// The host, if a filter has set it.
    pub(crate) host: Option<String>,
    /// The path and query, if a filter has set them.
    pub(crate) path: Option<EditedPath>,
    /// The start of the body, if it was read in advance.
    pub(crate) body_prefix: Option<BodyChunk>,
    /// Shared with body filters and hedged attempts.
    pub(crate) log: Rc<RefCell<FilterLog>>,
}

/// A path and query that a filter has set.
#[derive(Debug, Clone)]
pub(crate) struct EditedPath {
    pub(crate) normalized: String,
    pub(crate) forwarded: String,
    /// Includes the leading `?`.
    pub(crate) query: String,
}

impl FilterData {
    /// Applies the filters' edits to `target`, which is `original` after the route's rewrite. An
    /// edited path replaces the rewritten one, and a rewritten host replaces the edited one.
    pub(crate) fn edit_target<'a>(&'a self, original: &Target<'_>, target: &mut Target<'a>) {
        if let Some(host) = self
            .host
            .as_deref()
            .filter(|_| target.host == original.host)
        {
            (target.host, target.split_host) = (host, None);
        }
        if let Some(path) = &self.path {
            if path.forwarded != original.path.full() {
                target.path = RequestPath::from_normalized(path.forwarded.as_str().into());
            }
            target.query = &path.query;
        }
    }
}
