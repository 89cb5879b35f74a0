//! Parses the paths of a connection's calls, which mostly repeat.

use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::PathAndQuery;

/// A longer path is not kept, because no limit accounts for its memory.
const PATH_BYTES_MAX: usize = 128;

/// The URI of the previous call.
#[derive(Default)]
pub(super) struct UriCache(Option<PathAndQuery>);

impl UriCache {
    /// `None` if `path` is invalid.
    #[inline]
    pub(super) fn parse(&mut self, path: String) -> Option<Uri> {
        if let Some(previous) = self.0.as_ref().filter(|it| it.as_str() == path) {
            return Some(previous.clone().into());
        }
        let is_kept = path.len() <= PATH_BYTES_MAX && path.starts_with('/');
        let uri = Uri::try_from(path).ok()?;
        if is_kept {
            self.0 = uri.path_and_query().cloned();
        }
        Some(uri)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_does_not_depend_on_earlier_paths() {
        let long = "/a".repeat(PATH_BYTES_MAX);
        let paths = [
            "/a/B", "/a/b", "/a/B?c", "/a/B?", "/", "*", "", "/a b", &long,
        ];
        let mut cache = UriCache::default();
        for path in paths
            .iter()
            .flat_map(|it| paths.map(|next| [*it, next]))
            .flatten()
        {
            let parsed = cache.parse(path.to_owned());
            assert_eq!(parsed, Uri::try_from(path).ok(), "{path}");
            assert!(cache.0.as_ref().is_none_or(|it| it.as_str() != long));
        }
    }
}
