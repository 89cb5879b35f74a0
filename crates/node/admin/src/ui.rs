//! Serves the dashboard at `/ui` to the clients that may read the status.

use bytes::Bytes;
use dashboard::routes::{self, Route};
use http::{Request, Response};

use crate::access::{Access, Grant};
use crate::pages::AdminSource;

/// Routes a request below `/ui`. `trusts_loopback` is true if nothing but the client's loopback
/// address gives it access, which a web page in a local browser would have too.
pub(crate) fn route<B>(request: &Request<B>, grant: Grant, trusts_loopback: bool) -> Route {
    let uri = request.uri();
    let denied = |reason| Route::Respond(routes::denied(uri.path(), reason));
    let mut route = routes::route(request.method(), uri.path(), uri.query());
    if let Route::Query(query) = &mut route
        && grant.check(Access::Full).is_err()
    {
        query.parameters.extend(Access::restriction(&query.view));
    }
    let required = match &route {
        Route::Query(query) => Access::for_view(&query.view),
        Route::Respond(_) => Access::Status,
    };
    match grant.check(required) {
        Err(reason) => denied(reason),
        Ok(()) if trusts_loopback && !routes::has_local_host(request) => denied(
            "over loopback, the dashboard is served only for an IP address or localhost; use one \
             of them in the URL",
        ),
        Ok(()) => route,
    }
}

/// Builds the response, which for a view means waiting for other nodes.
pub(crate) async fn respond(route: Route, source: &dyn AdminSource) -> Response<Bytes> {
    match route {
        Route::Respond(response) => response,
        // Access to this port implies no permission in the store.
        Route::Query(query) if query.view == routes::KEYS || query.view == routes::STORE => {
            routes::needs_skein_ui()
        }
        Route::Query(query) => routes::view_response(source.view(query).await),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of the response, or `None` for a query.
    fn status(path: &str, host: &str, grant: Grant, trusts_loopback: bool) -> Option<u16> {
        let request = Request::get(path).header("host", host).body(()).unwrap();
        match route(&request, grant, trusts_loopback) {
            Route::Respond(response) => Some(response.status().as_u16()),
            Route::Query(_) => None,
        }
    }

    #[test]
    fn the_dashboard_needs_status_access_and_its_config_full_access() {
        let paths = ["/ui", "/ui/", "/ui/assets/main.js", "/ui/api/config"];
        let statuses = |grant| paths.map(|path| status(path, "127.0.0.1", grant, false));
        for grant in [
            Grant::ByAddress(Access::Metrics),
            Grant::ByIdentity(Access::Health),
            Grant::ByIdentity(Access::Metrics),
        ] {
            assert_eq!(statuses(grant), [Some(403); 4], "{grant:?}");
        }
        let limited = [302, 200, 200, 403].map(Some);
        assert_eq!(statuses(Grant::ByIdentity(Access::Status)), limited);
        let allowed = [Some(302), Some(200), Some(200), None];
        assert_eq!(statuses(Grant::ByIdentity(Access::Full)), allowed);
    }

    #[test]
    fn a_host_name_is_refused_only_where_loopback_is_the_credential() {
        let (path, full) = ("/ui/api/config", Grant::ByAddress(Access::Full));
        assert_eq!(status(path, "rebound.test", full, true), Some(403));
        assert_eq!(status(path, "localhost:9901", full, true), None);
        assert_eq!(status(path, "node.test", full, false), None);
    }
}
