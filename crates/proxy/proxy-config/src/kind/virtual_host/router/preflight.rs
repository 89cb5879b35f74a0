//! Routes a CORS preflight request to the `cors` filter of the request that it announces.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::VirtualHost;
use crate::kind::filter::{FilterConfig, FilterKind};
use crate::kind::virtual_host::route::Route;
use crate::matching::RequestView;
use crate::matching::conditions::Conditions;

impl VirtualHost {
    /// The route that a preflight request takes instead of the one that it matches, if any.
    /// `listener` has the listener's filters.
    pub fn preflight_route(
        &self,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
    ) -> Option<&Arc<Route>> {
        if request.method != "OPTIONS" || !(self.has_cors || listener.iter().any(is_cors)) {
            return None;
        }
        request.headers.value("origin")?;
        let method = request.headers.value("access-control-request-method")?;
        let announced = RequestView {
            method: &method,
            ..*request
        };
        let runs_cors = |route: &&Arc<Route>| route.filters.chain(listener).any(is_cors);
        let by_method = self.route(&announced);
        let route = by_method.filter(runs_cors).or_else(|| {
            // The index cannot be used, because the values of the headers are unknown.
            let names = request.headers.value("access-control-request-headers")?;
            let names: BTreeSet<_> = names
                .split(',')
                .map(|it| it.trim().to_ascii_lowercase())
                .collect();
            let mut earlier = self
                .routes()
                .take(by_method.map_or(usize::MAX, |it| it.index));
            let found = earlier.find(|(conditions, route)| {
                // Browsers cannot make native gRPC calls.
                (!conditions.grpc || self.serves_grpc_web(listener))
                    && may_match(conditions, &announced, &names)
                    && runs_cors(route)
            });
            found.map(|(_, route)| route)
        })?;
        let Some(matched) = self.table.find(request) else {
            return Some(route);
        };
        // A route that asks for such requests keeps them, and no filter is bypassed.
        let is_fallback = matched != route.index && self.table.conditions()[matched].is_path_only();
        let still_runs = |filter| before_cors(route, listener).any(|it| Arc::ptr_eq(it, filter));
        (is_fallback && before_cors(&self.routes[matched], listener).all(still_runs))
            .then_some(route)
    }
}

pub(super) fn has_cors(routes: &[Arc<Route>]) -> bool {
    routes
        .iter()
        .any(|route| route.filters.chain(&[]).any(is_cors))
}

fn is_cors(filter: &Arc<FilterConfig>) -> bool {
    matches!(filter.kind, FilterKind::Cors(_))
}

/// The filters that see a preflight request on this route before it gets a response.
fn before_cors<'a>(
    route: &'a Route,
    listener: &'a [Arc<FilterConfig>],
) -> impl Iterator<Item = &'a Arc<FilterConfig>> {
    route
        .filters
        .chain(listener)
        .take_while(|filter| !is_cors(filter))
}

/// Whether `request` would match with suitable values in the headers `names`.
fn may_match(conditions: &Conditions, request: &RequestView<'_>, names: &BTreeSet<String>) -> bool {
    let Conditions {
        path,
        methods,
        headers,
        query,
        grpc,
        client_ips,
        parts,
    } = conditions;
    (*grpc || !headers.is_empty())
        && (methods.is_empty() || methods.iter().any(|method| **method == *request.method))
        && headers.iter().all(|header| {
            names.contains(&*header.name)
                || header.matches(request.headers.value(&header.name).as_deref())
        })
        && path.matches(request.path)
        && parts.iter().all(|part| part.matches(request))
        && client_ips
            .as_ref()
            .is_none_or(|ranges| request.client.is_some_and(|it| ranges.contains(it)))
        && query
            .iter()
            .all(|parameter| parameter.matches(request.query))
}
