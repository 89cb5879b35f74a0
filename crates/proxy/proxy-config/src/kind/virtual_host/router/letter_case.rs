//! Keeps `/ADMIN` from passing a filter on `/admin`.
//!
//! Routes and rules compare paths exactly, but upstreams such as Express and IIS ignore their case.
//! So a request is forwarded only if no other spelling of its path has a further access check.

use std::borrow::Cow;
use std::sync::Arc;

use super::VirtualHost;
use crate::kind::filter::authorize::Rule;
use crate::kind::filter::{FilterConfig, FilterKind, LOGIN_TYPES};
use crate::kind::virtual_host::route::Route;
use crate::matching::RequestView;
use crate::matching::conditions::{Conditions, PathCondition};
use crate::matching::table::RouteTable;

/// `table` with its paths in lower case; `None` if all `routes` have the same access checks.
pub(super) fn lowercase_table(
    routes: &[Arc<Route>],
    table: &Arc<RouteTable>,
) -> Option<Arc<RouteTable>> {
    let differs = |route: &Arc<Route>| {
        denies(route)
            || !route.filters.skip.is_empty()
            || route.filters.own.iter().any(|it| checks_access(it))
    };
    if !routes.iter().any(differs) {
        return None;
    }
    let all = table.conditions().iter();
    if (all.clone()).all(|it| matches!(lowercase(&it.path), Cow::Borrowed(_))) {
        return Some(table.clone());
    }
    let lowered = all.map(|conditions| Conditions {
        path: lowercase(&conditions.path).into_owned(),
        ..conditions.clone()
    });
    Some(Arc::new(RouteTable::new(lowered.collect())))
}

impl VirtualHost {
    /// Whether a route can cause a 400 for a path that differs only in case from its own.
    ///
    /// Errs towards `true` if an expression makes that hard to decide. Ignores the filters of
    /// listeners, and the paths in `authorize` rules.
    pub fn has_case_guarded_route(&self) -> bool {
        if self.lowercase_table.is_none() {
            return false;
        }
        let forwarding = Vec::from_iter(self.routes().filter(|it| it.1.action.split().is_some()));
        let mut guarded = self.routes().filter(|(conditions, route)| {
            (denies(route) || route.filters.chain(&[]).any(|it| checks_access(it)))
                && depends_on_case(conditions)
        });
        guarded.any(|(protected, meant)| {
            forwarding.iter().any(|(conditions, taken)| {
                meant.index < taken.index
                    && may_share_path(&protected.path, &conditions.path)
                    && protected.path != conditions.path
                    && is_stricter(meant, taken, &[])
            })
        })
    }

    /// Whether a request that takes `route`, on a listener with these filters, would meet a further
    /// access check if the case of its path were ignored.
    #[inline(always)]
    pub(crate) fn evades_by_case(
        &self,
        route: &Route,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
    ) -> bool {
        let is_open =
            self.lowercase_table.is_none() && listener.is_empty() && route.filters.is_empty();
        !is_open
            && route.action.split().is_some()
            && (self.evades_route(route, listener, request)
                || self.evades_filter(route, listener, request))
    }

    #[inline(never)]
    fn evades_route(
        &self,
        taken: &Route,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
    ) -> bool {
        let Some(table) = &self.lowercase_table else {
            return false;
        };
        if Arc::ptr_eq(table, &self.table) && !has_capitals(request.path) {
            return false;
        }
        let path = &request.path.to_ascii_lowercase();
        let lowered = RequestView { path, ..*request };
        let found = table.route(&lowered, self.serves_grpc_web(listener));
        let Some(index) = found.filter(|index| *index < taken.index) else {
            return false;
        };
        // A config with a route for each spelling is written for an upstream that tells them apart.
        if table.conditions()[index].path == table.conditions()[taken.index].path {
            return false;
        }
        is_stricter(&self.routes[index], taken, listener)
    }

    #[inline(never)]
    fn evades_filter(
        &self,
        route: &Route,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
    ) -> bool {
        let spelling = Spelling {
            request,
            routed: &self.table.conditions()[route.index].path,
        };
        route.filters.chain(listener).any(|it| match &it.kind {
            FilterKind::Authorize(policy) if !policy.dry_run => {
                let mut allowed = policy.allow.iter().flatten();
                (policy.deny.iter()).any(|it| spelling.evades_denial(&it.rule))
                    || allowed.any(|it| spelling.evades_exception(&it.rule))
            }
            _ => false,
        })
    }
}

impl Route {
    /// Whether it has an access check of its own that `other`, which serves content, lacks.
    pub(crate) fn checks_more_than(&self, other: &Self) -> bool {
        let is_missed = |filter: &Arc<FilterConfig>| {
            checks_access(filter) && other.filters.chain(&[]).all(|it| it.kind != filter.kind)
        };
        other.action.status().is_none() && (denies(self) || self.filters.own.iter().any(is_missed))
    }
}

/// A request, and the path condition of its route.
struct Spelling<'a> {
    request: &'a RequestView<'a>,
    routed: &'a PathCondition,
}

impl Spelling<'_> {
    /// Whether only the case of the path keeps `rule`, which denies what it matches, from applying.
    fn evades_denial(&self, rule: &Rule) -> bool {
        let path = self.request.path;
        let Some(conditions) = rule.request.as_ref().filter(|it| !it.path.matches(path)) else {
            return (rule.unless.as_ref()).is_some_and(|it| self.evades_exception(it));
        };
        let lowered = lowercase(&conditions.path);
        (has_capitals(path) || matches!(lowered, Cow::Owned(_)))
            && lowered.matches(&path.to_ascii_lowercase())
            && conditions.check_beyond_path(self.request).is_ok()
            // A route for this very spelling shows that the upstream tells the two apart.
            && lowercase(self.routed) != lowered
    }

    /// The same for the exception of a `rule` that allows what it matches.
    fn evades_exception(&self, rule: &Rule) -> bool {
        (rule.request.iter()).all(|it| it.check(self.request).is_ok())
            && (rule.unless.as_ref()).is_some_and(|it| self.evades_denial(it))
    }
}

/// Whether `meant` denies its requests, or has an access check that `taken` lacks.
fn is_stricter(meant: &Route, taken: &Route, listener: &[Arc<FilterConfig>]) -> bool {
    let is_missed = |filter: &Arc<FilterConfig>| {
        checks_access(filter) && (taken.filters.chain(listener)).all(|it| it.kind != filter.kind)
    };
    denies(meant) || meant.filters.chain(listener).any(is_missed)
}

/// Whether a path can fail `conditions` only because of its case.
fn depends_on_case(conditions: &Conditions) -> bool {
    let has_letters = |text: &str| text.bytes().any(|it| it.is_ascii_alphabetic());
    let in_path = match &conditions.path {
        PathCondition::Any => false,
        PathCondition::Prefix(path) | PathCondition::Exact(path) => has_letters(path),
        PathCondition::Template(template) => has_letters(template.as_str()),
        PathCondition::Regex(pattern) => pattern.requires_lowercase(),
    };
    let parts = conditions.parts.iter().filter(|it| it.name == ":path");
    let mut patterns = parts.flat_map(|it| &it.regexes);
    in_path || patterns.any(|it| it.requires_lowercase())
}

/// `false` if no path that `taken` matches is a spelling of one that `protected` matches.
fn may_share_path(protected: &PathCondition, taken: &PathCondition) -> bool {
    if let PathCondition::Exact(path) = taken {
        return lowercase(protected).matches(&path.to_ascii_lowercase());
    }
    let mut pairs = start(protected).bytes().zip(start(taken).bytes());
    pairs.all(|(one, other)| one.eq_ignore_ascii_case(&other))
}

/// The text that every matching path starts with.
fn start(condition: &PathCondition) -> &str {
    match condition {
        PathCondition::Any => "",
        PathCondition::Prefix(path) => path.trim_end_matches('/'),
        PathCondition::Exact(path) => path,
        PathCondition::Template(template) => template.head(),
        PathCondition::Regex(pattern) => pattern.start(),
    }
}

fn denies(route: &Route) -> bool {
    matches!(route.action.status(), Some(401 | 403 | 404 | 503))
}

fn checks_access(filter: &FilterConfig) -> bool {
    match &filter.kind {
        FilterKind::Authorize(policy) => !policy.dry_run,
        FilterKind::Wasm(_) => true,
        other => LOGIN_TYPES.contains(&other.type_name()),
    }
}

fn has_capitals(text: &str) -> bool {
    text.bytes().any(|it| it.is_ascii_uppercase())
}

/// The condition for paths in lower case. An expression states its own rules for case.
fn lowercase(condition: &PathCondition) -> Cow<'_, PathCondition> {
    let lowered = match condition {
        PathCondition::Prefix(path) if has_capitals(path) => {
            Some(PathCondition::Prefix(path.to_ascii_lowercase().into()))
        }
        PathCondition::Exact(path) if has_capitals(path) => {
            Some(PathCondition::Exact(path.to_ascii_lowercase().into()))
        }
        PathCondition::Template(template) if has_capitals(template.as_str()) => {
            let text = template.as_str().to_ascii_lowercase();
            text.parse().ok().map(PathCondition::Template)
        }
        _ => None,
    };
    lowered.map_or(Cow::Borrowed(condition), Cow::Owned)
}
