//! The redirect from `/wiki` to `/wiki/`, on a route that publishes an application below a prefix.
//!
//! If `/wiki` served the application's `/`, a browser would resolve that page's relative URLs
//! outside the prefix.

use crate::policy::redirect::Redirect;
use crate::policy::rewrite::{PathChange, Rewrite};

/// The redirect that adds the final slash to a route's prefix.
#[derive(Debug)]
pub struct AddSlash {
    /// The prefix with its final slash.
    directory: Box<str>,
    pub(crate) redirect: Redirect,
}

impl AddSlash {
    /// `None` unless `rewrite` maps a prefix to a directory, and reverses that in responses.
    pub(crate) fn new(rewrite: &Rewrite) -> Option<Box<Self>> {
        let PathChange::Prefix { from, to } = &rewrite.path else {
            return None;
        };
        let is_reversed = rewrite.response.as_ref()?.reverses_prefix();
        // A browser would read a host after `//` or `/\`.
        let is_path = !from.is_empty() && !from.starts_with("//") && !from.starts_with("/\\");
        (is_reversed && is_path && to.ends_with('/')).then(|| {
            let directory = format!("{from}/");
            Box::new(Self {
                redirect: Redirect::to_path(&directory),
                directory: directory.into(),
            })
        })
    }

    /// The path that this request is redirected to, if it is.
    pub(crate) fn target(&self, method: &str, path: &str) -> Option<&str> {
        let is_bare = self.directory.strip_suffix('/') == Some(path);
        (is_bare && matches!(method, "GET" | "HEAD")).then_some(&*self.directory)
    }
}
