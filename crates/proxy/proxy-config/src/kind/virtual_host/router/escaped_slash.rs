//! Keeps a virtual host's `escaped_slashes: keep` from opening a way around routes and filters.
//!
//! They see the escaped path, but the upstream may decode it. So a request is accepted only if that
//! would change no decision.

use std::borrow::Cow;
use std::sync::Arc;

use super::VirtualHost;
use crate::kind::filter::authorize::Rule;
use crate::kind::filter::{FilterConfig, FilterKind};
use crate::kind::virtual_host::route::Route;
use crate::matching::RequestView;
use crate::value::path::{EscapedSlashes, PathError, RequestPath, normalize_path};

impl VirtualHost {
    /// Checks a request on a listener with these filters, where its host has `setting`. `route`
    /// returns the first route that matches.
    ///
    /// # Errors
    /// The virtual host keeps escaped slashes, and one in the path could evade a route or filter.
    #[inline(never)]
    pub(crate) fn check_escaped_slashes<'c>(
        setting: Option<EscapedSlashes>,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
        mut route: impl FnMut(&RequestView<'_>) -> Option<&'c Arc<Route>>,
    ) -> Result<(), PathError> {
        if setting != Some(EscapedSlashes::Keep) {
            return Ok(());
        }
        // Only some upstreams take a backslash for a separator. Normalized escapes are in capitals.
        let slashes = request.path.replace("%2F", "/");
        let both = slashes.replace("%5C", "/");
        let mut readings = [&slashes, &both].into_iter();
        let evades = |path: &String| {
            path != request.path && Self::may_evade(listener, request, path, &mut route)
        };
        match readings.any(evades) {
            true => Err(PathError::AmbiguousSlash),
            false => Ok(()),
        }
    }

    fn may_evade<'c>(
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
        decoded: &str,
        mut route: impl FnMut(&RequestView<'_>) -> Option<&'c Arc<Route>>,
    ) -> bool {
        let Some(path) = &normalize_without_dots(decoded) else {
            return true;
        };
        let Some(taken) = route(request) else {
            return false;
        };
        let meant = route(&RequestView { path, ..*request });
        // A rewrite may turn `x..%2F` into `..%2F`.
        let kept = RequestPath::from_normalized(request.path.into());
        let rewritten = taken.rewrite.path.apply(&kept).unwrap_or_default();
        let rewritten = rewritten.replace("%2F", "/").replace("%5C", "/");
        meant.is_none_or(|meant| meant.index != taken.index)
            || normalize_without_dots(&rewritten).is_none()
            || taken.filters.chain(listener).any(|it| match &it.kind {
                FilterKind::Authorize(policy) if !policy.dry_run => {
                    let mut rules = policy.deny.iter().chain(policy.allow.iter().flatten());
                    rules.any(|named| distinguishes(&named.rule, request.path, path))
                }
                FilterKind::RateLimit(limit) if !limit.dry_run => {
                    let mut rules = limit.plans.iter().flat_map(|plan| &plan.rule);
                    rules.any(|rule| distinguishes(rule, request.path, path))
                }
                // Their rules are unknown.
                FilterKind::ExtAuthz(_) | FilterKind::Wasm(_) => true,
                _ => false,
            })
    }
}

/// `None` for a dot segment, which could lead out of the upstream's prefix that belongs to this host.
fn normalize_without_dots(path: &str) -> Option<Cow<'_, str>> {
    let has_dots = path.split('/').any(|it| matches!(it, "." | ".."));
    normalize_path(path, EscapedSlashes::Keep)
        .ok()
        .filter(|_| !has_dots)
}

fn distinguishes(rule: &Rule, one: &str, other: &str) -> bool {
    let condition = rule.request.as_ref().map(|it| &it.path);
    condition.is_some_and(|it| it.matches(one) != it.matches(other))
        || (rule.unless.as_ref()).is_some_and(|it| distinguishes(it, one, other))
}
